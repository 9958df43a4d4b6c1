//! `tailwater cells`: sets up and shows the table of cells. The command holds no state, and every step is safe to
//! repeat, so it can be interrupted and run again.

mod checks;
mod overrides;

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tailwater_api::cells::{Add, Cell, Init, Join, SteerRequest, SteerResponse, Table, steer_request::Change};
use tokio::time::{Instant, sleep};

use super::endpoints::Endpoints;
use crate::flags::{AddFlags, CellsCommand, CellsFlags, ClusterFlags, refuse};
use crate::status::{CellStatus, json};
use crate::survey::render_cells;

const STEER: &str = "/tailwater.cells.v1.Cells/Steer";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new cell may take to hear that it was added.
const ADDED_WITHIN: Duration = Duration::from_secs(30);
const NO_TABLE: &str = "this cluster is a single cell; `tailwater cells init` lets it have more";
const EARLIER_TABLE: &str = "the cell was added to a table that the home has lost; copy its keys with `tailwater \
                             make-mirror`, or restore all cells together";
const ONLY_JOINED: &str = "the new cell has joined, and serves the home's keys instead of its own until it is added; \
                           remove this cause and run the command again";

/// Runs the command.
pub(crate) fn run(flags: &CellsFlags) -> ExitCode {
    let printed = match &flags.command {
        None => overrides::render(flags.servers.as_deref().unwrap_or_default(), &flags.cell),
        Some(command) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let printed = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(steer(command)));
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
            let mut cluster = connect(cluster, &cluster.endpoints)?;
            ask(&mut cluster, Some(Change::Init(Init { name: name.clone(), ..Init::default() }))).await?;
            Ok(render_cells(&await_ready(&mut cluster, name, 0).await?))
        }
        CellsCommand::Add(flags) => add(flags).await,
        CellsCommand::Show { write_out, cluster } => {
            let cells = show(&mut connect(cluster, &cluster.endpoints)?).await?;
            ensure!(!cells.is_empty(), NO_TABLE);
            Ok(if write_out == "json" { json(&cells) + "\n" } else { render_cells(&cells) })
        }
    }
}

/// After the checks, the new cell stops taking writes, so that it has no other keys when the home gives it the ranges.
async fn add(flags: &AddFlags) -> anyhow::Result<String> {
    let spans = flags.spans.spans();
    ensure!(!spans.is_empty(), "name the cell's keys with --prefix or --range");
    let (mut cluster, mut cell) =
        (connect(&flags.cluster, &flags.cluster.endpoints)?, connect(&flags.cluster, &flags.cell)?);
    let SteerResponse { table, revision, cells, .. } = ask(&mut cluster, None).await?;
    let table = table.context(NO_TABLE)?;
    let mut new = Cell { name: flags.name.clone(), spans: spans.clone(), ..Cell::default() };
    let found = ask(&mut cell, None).await?;
    let alone = found.own.filter(|_| found.table.is_none()).map(|own| own.cluster_id);
    if checks::is_new(&table, &new, alone)? {
        checks::ranges_are_empty(&mut cluster, &spans).await?;
        checks::quotas_stay(&mut cluster, &spans).await?;
    }
    if alone.is_some() {
        checks::leased_keys_stay(&mut cluster, &mut cell, cells.first().map_or(0, |home| home.compacted)).await?;
        checks::users_stay(&mut cluster, &mut cell).await?;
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
    (new.cluster_id, new.peer_urls) = (own.cluster_id, own.peer_urls);
    let added = ask(&mut cluster, Some(Change::Add(Add { cell: Some(new), revision: joined.revision }))).await;
    let added = if was_added { added? } else { added.context(ONLY_JOINED)? };
    let slot = added.table.iter().flat_map(|table| &table.cells).position(|cell| cell.cluster_id == own.cluster_id);
    Ok(render_cells(&await_ready(&mut cluster, &flags.name, slot.unwrap_or(table.cells.len())).await?))
}

/// Waits until the cell in `slot` answers as a part of the cluster. Returns all cells.
async fn await_ready(cluster: &mut Endpoints, name: &str, slot: usize) -> anyhow::Result<Vec<CellStatus>> {
    let deadline = Instant::now() + ADDED_WITHIN;
    loop {
        let cells = show(cluster).await?;
        if cells.get(slot).is_some_and(|cell| cell.state == "ready") {
            return Ok(cells);
        }
        if Instant::now() > deadline {
            bail!(
                "the cell {name} is in the table, but doesn't answer; all cells must reach each other's peer and client URLs"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn show(cluster: &mut Endpoints) -> anyhow::Result<Vec<CellStatus>> {
    let SteerResponse { table, cells, .. } = ask(cluster, None).await?;
    let known = table.unwrap_or_default().cells;
    let told = |slot| cells.get(slot).filter(|told: &&tailwater_api::cells::ConsultResponse| told.revision > 0);
    Ok(known.iter().enumerate().map(|(slot, cell)| CellStatus::from(cell).told(told(slot))).collect())
}

async fn ask(cluster: &mut Endpoints, change: Option<Change>) -> anyhow::Result<SteerResponse> {
    cluster.ask(STEER, &SteerRequest { change }).await
}

fn connect(flags: &ClusterFlags, endpoints: &str) -> anyhow::Result<Endpoints> {
    Endpoints::new(endpoints, &flags.connect, "every node must run a release that has cells")
}
