//! `tailwater cells`: sets up, shows, changes and repairs the table of cells. The command holds no state, and every
//! step is safe to repeat, so it can be interrupted and run again.

mod checks;
pub(crate) mod flags;
pub(crate) mod layout;
mod moving;
mod overrides;
mod repair;
mod show;

use std::io::Write as _;
use std::process::ExitCode;
use std::slice::from_ref;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tailwater_api::cells::repair_request::Action;
use tailwater_api::cells::{Add, Cell, Init, Join, SteerRequest, SteerResponse, Table, steer_request::Change};
use tailwater_ctl::Connection;
use tailwater_report::cluster_status::table::render_cells;
use tailwater_report::status::CellStatus;
use tokio::time::{Instant, sleep};

use self::repair::Repair;
use super::connection::{self, Purpose};
use super::endpoints::Endpoints;
use crate::commands::cells::flags::{AddFlags, CellsCommand, CellsFlags};
use crate::commands::print::refuse;

/// The notice printed after restoring one cell of a multi-cell cluster.
pub(crate) const AWAITS_PLACE: &str = "serves no keys until `tailwater cells replace` or `assemble` puts it in place";
const STEER: &str = "/tailwater.cells.v1.Cells/Steer";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new cell may take to learn that it was added.
const ADDED_WITHIN: Duration = Duration::from_secs(30);
const NO_TABLE: &str = "this cluster is a single cell; run `tailwater cells init` before adding more";
const EARLIER_TABLE: &str =
    "the cell was added to a table that the home cell has lost; run `tailwater cells show` at the cell";
const ONLY_JOINED: &str = "the new cell has joined, and serves the home's keys instead of its own until it is added; \
                           fix the following error and run the command again, or run `tailwater cells leave` at the \
                           new cell";

/// Runs the command.
pub(crate) fn run(flags: &CellsFlags) -> ExitCode {
    let printed = match &flags.command {
        None => overrides::render(flags.servers.as_deref().unwrap_or_default(), &flags.cell),
        Some(command) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let printed =
                runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(Box::pin(steer(command))));
            printed.map_err(|error| format!("{error:#}"))
        }
    };
    match printed.and_then(|text| std::io::stdout().write_all(text.as_bytes()).map_err(|error| error.to_string())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => refuse(&reason),
    }
}

/// Returns the text to print.
async fn steer(command: &CellsCommand) -> anyhow::Result<String> {
    match command {
        CellsCommand::Init { name, cluster } => {
            let mut cluster = connect(&connection::open(cluster, Purpose::Change).await?);
            ask(&mut cluster, Some(Change::Init(Init { name: name.clone(), ..Init::default() }))).await?;
            Ok(render_cells(&await_cells(&mut cluster, |cells| cells.first().is_some_and(CellStatus::serves)).await?))
        }
        CellsCommand::Add(flags) => add(flags).await,
        CellsCommand::Move(flags) => moving::run(flags).await,
        CellsCommand::Order { order, repair } => {
            let action = if order == "per-node" { Action::OrderPerNode } else { Action::OrderRealTime };
            Repair::open(repair).await?.run(action, Vec::new(), false).await
        }
        CellsCommand::Show { write_out, cluster } => {
            show::run(&connection::open(cluster, Purpose::Read).await?, write_out).await
        }
        CellsCommand::Replace { names, cell, accept_loss, repair } => {
            let repair = Repair::open(repair).await?;
            repair.run(Action::Replace, repair.named(names, cell).await?, *accept_loss).await
        }
        CellsCommand::Assemble { cell, accept_loss, dry_run, connect } => {
            repair::assemble(cell, *accept_loss, *dry_run, connect).await
        }
        CellsCommand::Remove { name, accept_loss, repair } => {
            let cell = Cell { name: name.clone(), ..Cell::default() };
            Repair::open(repair).await?.run(Action::Remove, vec![cell], *accept_loss).await
        }
        CellsCommand::Locate { name, cell, repair } => {
            let repair = Repair::open(repair).await?;
            repair.run(Action::Locate, repair.named(from_ref(name), from_ref(cell)).await?, false).await
        }
        CellsCommand::Leave(repair) => Repair::open(repair).await?.run(Action::Leave, Vec::new(), false).await,
        CellsCommand::Upgrade(repair) => Repair::open(repair).await?.run(Action::Upgrade, Vec::new(), false).await,
    }
}

/// Adds a cell. After the checks, the new cell stops accepting writes, so that it can't gain other keys before the home
/// cell assigns its ranges.
async fn add(flags: &AddFlags) -> anyhow::Result<String> {
    flags.spans.warn();
    let mut spans = flags.spans.spans();
    let connection = connection::open(&flags.cluster, Purpose::Change).await?;
    let mut cluster = connect(&connection);
    let mut cell = connect(&connection.at(&flags.cell));
    let SteerResponse { table, revision, cells, .. } = ask(&mut cluster, None).await?;
    let table = table.context(NO_TABLE)?;
    // The Helm chart repeats this command at each upgrade, so it must succeed after a move too.
    if let Some(current) = checks::ranges_after_moves(&table, &flags.name, &spans) {
        tailwater_ctl::complain("warning: keys have moved between cells, so the cell keeps the ranges that it has now");
        spans = current;
    }
    let mut new = Cell { name: flags.name.clone(), spans: spans.clone(), ..Cell::default() };
    let found = ask(&mut cell, None).await?;
    checks::urls_fit(&connection.at(&flags.cell)).await?;
    checks::has_no_other_name(&table, &mut cell, &flags.name).await?;
    // A cell that has left its cluster becomes a home cell with no other cells.
    let is_alone = |own: &Cell| {
        found
            .table
            .as_ref()
            .is_none_or(|it| it.id != table.id && it.cells.iter().map(|it| it.cluster_id).eq([own.cluster_id]))
    };
    let own = found.own.clone().filter(is_alone);
    let alone = own.as_ref().map(|own| own.cluster_id);
    if checks::is_new(&table, &new, alone)? {
        checks::ranges_are_empty(&mut cluster, &spans).await?;
        checks::quotas_stay(&mut cluster, &spans).await?;
    }
    if let Some(own) = own {
        repair::introduce(&connection.at(&flags.cell), &table.cells).await;
        checks::links_work(&mut cluster, Cell { name: flags.name.clone(), spans: spans.clone(), ..own }).await?;
        checks::leased_keys_stay(&mut cluster, &mut cell, cells.first().map_or(0, |home| home.compacted)).await?;
        checks::users_stay(&mut cluster, &mut cell).await?;
    }
    if flags.dry_run {
        let keys =
            if spans.is_empty() { "no keys yet".into() } else { format!("the keys {}", CellStatus::from(&new).keys()) };
        return Ok(format!("The cell {} gets {keys}.\nNothing was changed.\n", flags.name));
    }
    let revision = cells.iter().map(|told| told.revision).fold(revision, i64::max);
    let joined =
        ask(&mut cell, Some(Change::Join(Join { home: table.cells.first().cloned(), spans, revision }))).await?;
    let own = joined.own.unwrap_or_default();
    let is_in =
        |table: Option<Table>| table.is_some_and(|it| it.cells.iter().any(|it| it.cluster_id == own.cluster_id));
    // Joining has no effect on a cell that was added before.
    let was_added = is_in(joined.table);
    ensure!(!was_added || is_in(ask(&mut cluster, None).await?.table), EARLIER_TABLE);
    new.cluster_id = own.cluster_id;
    new.peer_urls = own.peer_urls;
    let added = ask(&mut cluster, Some(Change::Add(Add { cell: Some(new), revision: joined.revision }))).await;
    if was_added {
        added?
    } else {
        added.context(ONLY_JOINED)?
    };
    let is_added = |cells: &[CellStatus]| cells.iter().any(|cell| cell.name == flags.name && cell.serves());
    Ok(render_cells(&await_cells(&mut cluster, is_added).await?))
}

/// Waits until the cells reflect a change to the table, and returns their status.
async fn await_cells(
    cluster: &mut Endpoints,
    is_done: impl Fn(&[CellStatus]) -> bool,
) -> anyhow::Result<Vec<CellStatus>> {
    let deadline = Instant::now() + ADDED_WITHIN;
    loop {
        // A node may not yet report that its cell is attached.
        match ask(cluster, None).await.map(|shown| statuses(&shown)) {
            Ok(cells) if is_done(&cells) => return Ok(cells),
            cells if Instant::now() > deadline => {
                std::io::stdout().write_all(
                    render_cells(
                        &cells
                            .context("the table of cells was updated, but the status of the cells could not be read")?,
                    )
                    .as_bytes(),
                )?;
                bail!(
                    "the table of cells was updated, but a cell isn't ready; check that all cells can reach each \
                     other's peer and client URLs"
                );
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

fn statuses(shown: &SteerResponse) -> Vec<CellStatus> {
    let told: Vec<_> = shown.cells.iter().cloned().map(Some).collect();
    shown.table.as_ref().map(|table| CellStatus::of_all(table, &told)).unwrap_or_default()
}

async fn ask(cluster: &mut Endpoints, change: Option<Change>) -> anyhow::Result<SteerResponse> {
    cluster.ask(STEER, &SteerRequest { change }).await
}

fn connect(connection: &Connection) -> Endpoints {
    Endpoints::new(connection, "every node must run a release that supports cells")
}
