//! `tailwater status`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use futures_util::future::join_all;
use tailwater_config::flags::host_names;
use tailwater_ctl::Connection;
use tailwater_model::KeyRange;
use tailwater_report::cluster_status::{Asking, ClusterStatus, Door, ListedNode, NOSPACE, ask_all, cells, table};
use tailwater_report::status::{self, CellStatus};
use tailwater_tls::ClientTls;
use tailwater_transport::{FetchError, LinkConfig, fetch_text};
use tokio::time::Instant;

use crate::commands::connection::flags::ClusterFlags;
use crate::commands::connection::{self, Purpose};
use crate::commands::print::refuse;

/// Per-node and overall timeouts.
const PATIENCE: Duration = Duration::from_secs(3);
const PATIENCE_IN_ALL: Duration = Duration::from_secs(60);
/// How long other commands wait for the cluster status when they only need it for hints in their output.
const PATIENCE_FOR_HINTS: Duration = Duration::from_secs(2);
/// Maximum number of nodes to query. Larger clusters must be queried in parts.
const NODES_MAX: usize = 4096;
/// Skips the `non_learner` check, because learners are shown with their own state.
const READYZ: &str = "/readyz?exclude=non_learner";

/// Flags of `tailwater status`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StatusFlags {
    /// Host names, separated by commas; a node at an IP address may have a certificate for one of them, or for the host of an endpoint
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = host_names)]
    pub(crate) replica_server_names: Vec<String>,
    /// Wait up to this long for a leader, and for every listed node to answer and be ready; otherwise exit with an error
    #[arg(long, value_name = "DURATION", value_parser = tailwater_text::duration::parse_with_days)]
    pub(crate) wait: Option<Duration>,
    /// "table" or "json"
    #[arg(short = 'w', long, default_value = "table", value_parser = ["table", "json"])]
    pub(crate) write_out: String,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
}

/// Runs the command.
#[expect(clippy::print_stdout, reason = "a command for a terminal")]
pub(crate) fn run(flags: &StatusFlags) -> ExitCode {
    let running = async {
        let (cluster_status, asking) = wait(flags).await?;
        match flags.write_out.as_str() {
            "json" => println!("{}", status::json(&cluster_status)),
            _ => print!("{}", table::render_with_cells(&cluster_status, &other_cells(&cluster_status, &asking).await)),
        }
        flags.wait.and(cluster_status.unready()).map_or(Ok(()), |reason| Err(anyhow::Error::msg(reason)))
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(Box::pin(running))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => refuse(&format!("{error:#}")),
    }
}

/// Polls the cluster status until everything is ready or `--wait` expires.
async fn wait(flags: &StatusFlags) -> anyhow::Result<(ClusterStatus, Asking)> {
    let began = Instant::now();
    let mut connection = connection::open(&flags.cluster, Purpose::Look).await?;
    loop {
        let asking = asking(&flags.replica_server_names, &connection);
        let listed_node = cluster_status(&connection, &asking).await;
        if flags.wait.is_none_or(|wait| began.elapsed() >= wait)
            || listed_node.as_ref().is_ok_and(|it| it.unready().is_none())
        {
            return Ok((listed_node?, asking));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        // Reopen the connection, because we can only tell whether the environment variables are needed once the cluster
        // responds.
        if listed_node.is_err() && connection.login().is_none() {
            connection = connection::open(&flags.cluster, Purpose::Look).await?;
        }
    }
}

fn asking(server_names: &[String], connection: &Connection) -> Asking {
    // Accept the endpoints' host names in other nodes' certificates. This trusts no additional nodes, because any node
    // whose certificate has such a name could have answered at the endpoint itself.
    let hosts = connection.urls().into_iter().filter_map(|url| Some(url.parse::<http::Uri>().ok()?.host()?.to_owned()));
    let names = hosts.filter(|host| host.parse::<std::net::Ipv4Addr>().is_err() && !host.starts_with('['));
    let names = names.chain(server_names.iter().cloned()).collect();
    let link = LinkConfig::for_client_urls(ClientTls::new(connection.tls()).with_server_names(names));
    Asking {
        clients: link.clone(),
        peers: link,
        prefers_peers: false,
        patience: PATIENCE,
        patience_in_all: PATIENCE_IN_ALL,
        nodes_max: NODES_MAX,
    }
}

/// Queries the endpoints, and every node that they report.
///
/// # Errors
/// Fails if none of the endpoints responds.
async fn cluster_status(connection: &Connection, asking: &Asking) -> anyhow::Result<ClusterStatus> {
    let cluster_status = ask(connection.urls().into_iter().map(|url| vec![Door::Client(url)]).collect(), asking).await;
    if cluster_status.nodes.iter().any(|listed_node| listed_node.answered) {
        return Ok(cluster_status);
    }
    let reasons: Vec<_> = cluster_status.errors.iter().map(ToString::to_string).collect();
    bail!(
        "no endpoint responded; {}. A node that runs has the runbook at /ui/runbook; see --help for other copies",
        reasons.join("; ")
    )
}

/// Like [`ask_all`], but a node counts as ready only if its `/readyz` also says so.
async fn ask(doors: Vec<Vec<Door>>, asking: &Asking) -> ClusterStatus {
    let mut cluster_status = ask_all(doors, None, Vec::new(), asking).await;
    let probe = async |ListedNode { node, answered, .. }: &ListedNode| {
        let url = cluster_status.client_url_of(node).filter(|_| *answered && node.ready)?;
        // The node may have responded at another URL, so only an explicit refusal counts as not ready.
        refusal(fetch_text(url, READYZ, asking.patience, &asking.clients).await)
    };
    let refusals = join_all(cluster_status.nodes.iter().map(probe)).await;
    for (listed_node, refusal) in cluster_status.nodes.iter_mut().zip(refusals) {
        if let Some(reason) = refusal {
            listed_node.note_failed_probe(reason);
        }
    }
    if cluster_status.reports_nospace() {
        cluster_status.warnings.push(NOSPACE.into());
    }
    cluster_status
}

/// Returns the reason for which a probe has failed.
fn refusal(answer: Result<String, FetchError>) -> Option<String> {
    let Err(FetchError::Answer { reason, .. }) = answer else { return None };
    let (_, text) = reason.strip_prefix("503")?.split_once(": ")?;
    Some(text.trim_start_matches("[-]").to_owned())
}

/// Returns the name and status of each cell that `cluster_status` doesn't cover.
async fn other_cells(cluster_status: &ClusterStatus, asking: &Asking) -> Vec<(String, ClusterStatus)> {
    let ask_cell = async |cell: &CellStatus| {
        (cell.name.clone(), cells::status_of(cell, async |doors| ask(doors, asking).await).await)
    };
    join_all(cluster_status.other_cells().map(ask_cell)).await
}

/// Returns the names of the unresponsive members in `cell`, provided that at least one of its nodes responds.
pub(crate) async fn silent_members(connection: &Connection, cell: &CellStatus) -> Vec<String> {
    let nodes = ask_cell_briefly(cell, connection).await.nodes;
    let silent = nodes.into_iter().filter(|it| it.is_member && !it.answered).map(|it| it.node);
    // A member that has never started has no name yet.
    silent.map(|node| if node.name.is_empty() { node.peer_urls.join(",") } else { node.name }).collect()
}

/// Returns a warning if some of `cell`'s fanouts don't hold all of `ranges`.
pub(crate) async fn fanouts_without(connection: &Connection, cell: &CellStatus, ranges: &[KeyRange]) -> Option<String> {
    ask_cell_briefly(cell, connection).await.fanouts_without(ranges)
}

async fn ask_cell_briefly(cell: &CellStatus, connection: &Connection) -> ClusterStatus {
    cells::status_of(cell, async |doors| ask_briefly(doors, connection).await).await
}

async fn ask_briefly(doors: Vec<Vec<Door>>, connection: &Connection) -> ClusterStatus {
    ask_all(doors, None, Vec::new(), &Asking { patience_in_all: PATIENCE_FOR_HINTS, ..asking(&[], connection) }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn endpoints_that_do_not_answer_are_named() {
        let connection = Connection::new(&["--endpoints=127.0.0.1:1".into()], false).expect("a URL");
        let error =
            cluster_status(&connection, &asking(&[], &connection)).await.expect_err("nobody is there").to_string();
        assert!(error.starts_with("no endpoint responded; http://127.0.0.1:1: "), "{error}");
        assert_eq!(error.matches("127.0.0.1:1").count(), 1, "{error}");
    }
}
