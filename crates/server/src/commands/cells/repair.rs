//! The commands that replace, remove and locate cells. A cell's leader checks each request and carries it out.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use tailwater_api::cells::{Cell, RepairRequest, RepairResponse, repair_request::Action};
use tailwater_ctl::Connection;
use tailwater_report::cluster_status::table::render_cells;
use tailwater_report::status::{CellStatus, Status};
use tailwater_text::without_controls;
use tailwater_tls::ClientTls;
use tailwater_transport::{LinkConfig, fetch_text};

use super::await_cells;
use crate::commands::cells::flags::RepairFlags;
use crate::commands::connection::flags::{ClusterFlags, ConnectFlags};
use crate::commands::connection::{self, Purpose};
use crate::commands::endpoints::{AskError, Endpoints};

pub(super) const REPAIR: &str = "/tailwater.cells.v1.Repairs/Repair";
const UPGRADE: &str = "all nodes must run a release that supports this command";
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster to repair.
pub(super) struct Repair {
    connection: Connection,
    dry_run: bool,
}

pub(super) async fn own_cell(node: &mut Endpoints) -> anyhow::Result<Cell> {
    let answer: RepairResponse = node.ask(REPAIR, &RepairRequest::default()).await?;
    answer.own.context("the node didn't report its cell")
}

/// Tells the cluster at `connection` that `cells` will call its peer port. A failure shows at their first call, and only
/// if that port is guarded, and doesn't know them yet.
pub(super) async fn introduce(connection: &Connection, cells: &[Cell]) {
    let request = RepairRequest { action: Action::Expect.into(), cells: cells.to_vec(), ..Default::default() };
    let mut node = Endpoints::new(connection, UPGRADE);
    tokio::time::timeout(STATUS_TIMEOUT, node.ask::<RepairResponse>(REPAIR, &request)).await.ok();
}

pub(super) async fn assemble(
    all: &[String],
    accept_loss: bool,
    dry_run: bool,
    connect: &ConnectFlags,
) -> anyhow::Result<String> {
    let repair = Repair::open(&RepairFlags { dry_run, cluster: ClusterFlags::at(&all[0], connect) }).await?;
    let mut cells = Vec::new();
    for urls in all {
        let cell = own_cell(&mut Endpoints::new(&repair.connection.at(urls), UPGRADE)).await?;
        ensure!(!cell.name.is_empty(), "{urls} wasn't restored with --cell");
        cells.push(cell);
    }
    for urls in all {
        introduce(&repair.connection.at(urls), &cells).await;
    }
    repair.run(Action::Assemble, cells, accept_loss).await
}

/// Returns a cluster's ID and peer URLs. A restored cell has the users from its backup, so it may reject the current
/// credentials. Its status page provides the same data without a login. Permission for the repair itself is checked by
/// the running cells.
async fn identify(connection: &Connection) -> anyhow::Result<Cell> {
    let refused = match own_cell(&mut Endpoints::new(connection, UPGRADE)).await {
        Err(error) if AskError::is_about_login(&error) => error,
        identified => return identified,
    };
    let Some(Status { node, members, .. }) = status_pages(connection).await.into_iter().next() else {
        return Err(refused);
    };
    let peer_urls = members.into_iter().flat_map(|member| member.peer_urls).collect();
    Ok(Cell { cluster_id: u64::from_str_radix(&node.cluster_id, 16)?, peer_urls, ..Cell::default() })
}

/// Returns the status of each endpoint that responds.
pub(super) async fn status_pages(connection: &Connection) -> Vec<Status> {
    let link = LinkConfig::for_client_urls(ClientTls::new(connection.tls()));
    let fetch =
        async |url: String| serde_json::from_str(&fetch_text(&url, "/status", STATUS_TIMEOUT, &link).await.ok()?).ok();
    join_all(connection.urls().into_iter().map(fetch)).await.into_iter().flatten().collect()
}

impl Repair {
    pub(super) async fn open(flags: &RepairFlags) -> anyhow::Result<Self> {
        Ok(Self { connection: connection::open(&flags.cluster, Purpose::Change).await?, dry_run: flags.dry_run })
    }

    /// Identifies the cluster at each of `urls`, and pairs it with the corresponding entry of `names`. Also
    /// [introduces](introduce) the present cells to it.
    pub(super) async fn named(&self, names: &[String], urls: &[String]) -> anyhow::Result<Vec<Cell>> {
        ensure!(
            names.len() == urls.len(),
            "specify one --cell for each cell name, and separate the URLs of one cell with commas"
        );
        let mut cluster = Endpoints::new(&self.connection, UPGRADE);
        let shown = tokio::time::timeout(STATUS_TIMEOUT, super::ask(&mut cluster, None)).await;
        let callers = shown.ok().and_then(|shown| shown.ok()?.table).unwrap_or_default().cells;
        let mut cells = Vec::new();
        for (name, urls) in names.iter().zip(urls) {
            cells.push(Cell { name: name.clone(), ..identify(&self.connection.at(urls)).await? });
            introduce(&self.connection.at(urls), &callers).await;
        }
        Ok(cells)
    }

    /// Prints the plan and carries it out. Returns the text to print at the end.
    pub(super) async fn run(&self, action: Action, cells: Vec<Cell>, accept_loss: bool) -> anyhow::Result<String> {
        let mut cluster = Endpoints::new(&self.connection, UPGRADE);
        let mut request =
            RepairRequest { action: action.into(), cells, accept_loss, dry_run: true, ..Default::default() };
        let RepairResponse { plan, is_lossy, .. } = cluster.ask(REPAIR, &request).await?;
        if plan.is_empty() {
            return Ok("Nothing to do.\n".into());
        }
        plan.iter().try_for_each(|line| writeln!(std::io::stdout(), "{}", without_controls(line, &[])))?;
        if self.dry_run {
            return Ok("Nothing was changed.\n".into());
        }
        ensure!(
            accept_loss || !is_lossy,
            "nothing was changed, because this plan may lose data; add --accept-loss to continue"
        );
        let asked = if action == Action::Remove {
            tokio::time::timeout(Duration::from_secs(2), own_cell(&mut cluster)).await.ok().and_then(Result::ok)
        } else {
            None
        };
        writeln!(std::io::stdout(), "Applying this plan. If that is interrupted, run the command again.")?;
        request.dry_run = false;
        cluster
            .ask::<RepairResponse>(REPAIR, &request)
            .await
            .context("the plan may be partly applied; it is safe to run the command again")?;
        // The nodes of a removed cell don't report a table of cells.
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
}
