//! Chooses the nodes from which a new fanout copies the state: relays if there are any, and otherwise members other
//! than the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::SliceRandom as _;
use tailwater_model::Scope;
use tailwater_transport::{ClusterReport, fetch_report};

use crate::config::Config;
use crate::peers::upstream::Found;

/// Timeout for fetching a node's description. A slower node is too far away or too busy to copy from.
const TIMEOUT: Duration = Duration::from_millis(500);
const RELAYS_MAX: usize = 16;

/// Returns peer URLs in random order, to spread the load of new fanouts. Returns an empty list if the preferred
/// upstream is an equally good source.
pub(crate) async fn choose(config: &Config, found: &Found) -> Vec<String> {
    let upstreams = ask(config, found, &found.urls).await;
    if !upstreams.first().is_some_and(|(_, first)| is_member(first)) {
        return Vec::new();
    }
    // Ask the other members too, because a relay is known only to the member that it follows.
    let others = found.members.iter().filter(|member| upstreams.iter().all(|(_, it)| it.node.id != member.id));
    let others = ask(
        config,
        found,
        others.filter_map(|member| member.peer_urls.first()).filter(|url| !found.urls.contains(url)),
    )
    .await;
    let readers = upstreams.iter().chain(&others).flat_map(|(_, it)| &it.readers);
    let relays: BTreeSet<_> = readers.filter_map(|reader| reader.peer_urls.first()).collect();
    let mut donors = ask(config, found, relays.into_iter().take(RELAYS_MAX)).await;
    if donors.is_empty() {
        donors.extend(upstreams.into_iter().filter(|(_, it)| it.leader != Some(it.node.id)));
    }
    let mut urls: Vec<String> = donors.into_iter().map(|(url, _)| url).collect();
    urls.shuffle(&mut rand::rng());
    if urls.first() == found.urls.first() { Vec::new() } else { urls }
}

/// Returns the nodes that are ready and hold this fanout's keys.
async fn ask<'a>(
    config: &Config,
    found: &Found,
    urls: impl IntoIterator<Item = &'a String>,
) -> Vec<(String, ClusterReport)> {
    let link = config.link();
    let one = async |url: &String| {
        let it = tokio::time::timeout(TIMEOUT, fetch_report(url, found.cluster_id, TIMEOUT, &link)).await.ok()?.ok()?;
        let is_fit = it.node.ready && it.leader.is_some() && Scope::new(&it.node.ranges).covers_all(&config.ranges);
        is_fit.then(|| (url.clone(), it))
    };
    join_all(urls.into_iter().map(one)).await.into_iter().flatten().collect()
}

fn is_member(described: &ClusterReport) -> bool {
    described.node.roles.iter().any(|role| role == "consensus")
}
