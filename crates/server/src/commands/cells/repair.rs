//! The commands that replace, remove and locate cells. A leader checks and does the work.

use std::io::Write as _;

use anyhow::{Context as _, ensure};
use tailwater_api::cells::{Cell, RepairRequest, RepairResponse, repair_request::Action};
use tailwater_ctl::without_controls;

use super::await_cells;
use crate::commands::endpoints::Endpoints;
use crate::flags::{ClusterFlags, ConnectFlags, RepairFlags};
use crate::status::CellStatus;
use crate::survey::render_cells;

pub(super) const REPAIR: &str = "/tailwater.cells.v1.Repairs/Repair";
const UPGRADE: &str = "all nodes must run a release that has this command";

/// Returns the clusters at `urls`, each under its name.
pub(super) async fn named(names: &[String], urls: &[String], flags: &RepairFlags) -> anyhow::Result<Vec<Cell>> {
    ensure!(names.len() == urls.len(), "give one --cell for each name; commas separate the URLs of one cell");
    let mut cells = Vec::new();
    for (name, urls) in names.iter().zip(urls) {
        cells.push(Cell { name: name.clone(), ..identify(urls, &flags.cluster.connect).await? });
    }
    Ok(cells)
}

async fn identify(urls: &str, connect: &ConnectFlags) -> anyhow::Result<Cell> {
    own_cell(&mut Endpoints::new(urls, connect, UPGRADE)?).await
}

pub(super) async fn own_cell(node: &mut Endpoints) -> anyhow::Result<Cell> {
    let answer: RepairResponse = node.ask(REPAIR, &RepairRequest::default()).await?;
    answer.own.context("the node didn't name its cell")
}

pub(super) async fn assemble(all: &[String], dry_run: bool, connect: &ConnectFlags) -> anyhow::Result<String> {
    let mut cells = Vec::new();
    for urls in all {
        let cell = identify(urls, connect).await?;
        ensure!(!cell.name.is_empty(), "{urls} wasn't restored with --cell");
        cells.push(cell);
    }
    let cluster = ClusterFlags { endpoints: all[0].clone(), connect: connect.clone() };
    run(Action::Assemble, cells, false, &RepairFlags { dry_run, cluster }).await
}

/// Prints the plan and carries it out. Returns the text to print at the end.
pub(super) async fn run(
    action: Action,
    cells: Vec<Cell>,
    accept_loss: bool,
    flags: &RepairFlags,
) -> anyhow::Result<String> {
    let mut cluster = Endpoints::new(&flags.cluster.endpoints, &flags.cluster.connect, UPGRADE)?;
    let mut request = RepairRequest { action: action.into(), cells, accept_loss, dry_run: true, ..Default::default() };
    let RepairResponse { plan, is_lossy, .. } = cluster.ask(REPAIR, &request).await?;
    if plan.is_empty() {
        return Ok("Nothing to do.\n".into());
    }
    plan.iter().try_for_each(|line| writeln!(std::io::stdout(), "{}", without_controls(line, &[])))?;
    if flags.dry_run {
        return Ok("Nothing was changed.\n".into());
    }
    ensure!(accept_loss || !is_lossy, "nothing was changed; add --accept-loss to go on");
    let asked = if action == Action::Remove {
        tokio::time::timeout(std::time::Duration::from_secs(2), own_cell(&mut cluster)).await.ok().and_then(Result::ok)
    } else {
        None
    };
    writeln!(std::io::stdout(), "Applying this plan. If that is interrupted, run the command again.")?;
    request.dry_run = false;
    cluster.ask::<RepairResponse>(REPAIR, &request).await.context("this may be half done, and is safe to repeat")?;
    // The nodes of a removed cell show no table.
    if request.cells.first().is_none_or(|cell| asked.is_some_and(|asked| asked.name == cell.name)) {
        return Ok("Done.\n".into());
    }
    let is_done = |shown: &[CellStatus]| {
        let is_done = |cell: &Cell| {
            shown
                .iter()
                .find(|it| it.name == cell.name)
                .map_or(action == Action::Remove, |it| action != Action::Remove && it.serves())
        };
        request.cells.iter().all(is_done)
    };
    Ok(render_cells(&await_cells(&mut cluster, is_done).await?))
}
