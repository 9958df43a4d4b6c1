//! Which other nodes could take over this node's clients, and whether they are ready.

use std::time::Duration;

use tailwater_config::Config;
use tailwater_report::health::Condition;
use tailwater_report::status::{Node, Status};
use tailwater_transport::{Neighbors, TextClient};

/// The conditions under which a node serves none of its clients, although another one might.
pub(crate) const CUT_OFF: [Condition; 10] = [
    Condition::Quarantined,
    Condition::NoTail,
    Condition::Stuck,
    Condition::Transfer,
    Condition::EmptyCluster,
    Condition::LostWrites,
    Condition::Stranger,
    Condition::OtherCluster,
    Condition::NoReplica,
    Condition::NoCell,
];
/// Timeout for each step of a question to a neighbor.
const PATIENCE: Duration = Duration::from_millis(700);

/// Returns an empty list of neighbors for this node.
pub(crate) fn neighbors_of(config: &Config) -> Neighbors {
    match config.first_client_url.as_ref().filter(|_| config.roles.serves_clients()) {
        Some(url) => Neighbors::of(&group_of(config), url.clone()),
        None => Neighbors::default(),
    }
}

/// Returns a text that this node has in common with those that can replace it.
pub(crate) fn group_of(config: &Config) -> String {
    let range = |range: &tailwater_model::KeyRange| {
        let (start, end) = range.to_etcd();
        format!("{}..{}", start.escape_ascii(), end.escape_ascii())
    };
    let ranges: Vec<_> = config.ranges.iter().map(range).collect();
    let roles = config.roles.names().join(",");
    // A node knows only a few of its group, and those without the flag must not take their places.
    let flag = if config.advertises_tier { "advertised " } else { "" };
    format!("{flag}{roles} {} {} {}", config.is_relay(), config.rebalance_tier, ranges.join(","))
}

/// Returns the node that answers at `url`.
///
/// # Errors
/// Fails unless it is ready and belongs to this cluster. The message begins with the URL.
pub(crate) async fn ask_if_ready(client: &TextClient, url: &str, cluster_id: u64) -> Result<Node, String> {
    let text = client.fetch(url, "/status", PATIENCE).await.map_err(|error| error.to_string());
    let text = text.inspect_err(|error| tracing::debug!(url, %error, "a neighbor doesn't answer"))?;
    let node = serde_json::from_str::<Status>(&text).map_err(|_| format!("{url}: not a Tailwater node"))?.node;
    let is_cut_off = node.problems.iter().any(|problem| CUT_OFF.iter().any(|it| it.row().kind == problem.kind));
    if node.parsed_cluster_id() != Some(cluster_id) {
        Err(format!("{url}: a node of another cluster"))
    } else if !node.ready || is_cut_off {
        Err(format!("{url}: not ready"))
    } else {
        Ok(node)
    }
}
