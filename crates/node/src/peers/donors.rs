//! Finds the nodes from which a new fanout can copy the state, including relays that `--upstream` doesn't name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_config::Config;
use tailwater_transport::{ClusterReport, Sources, UpstreamPolicy, fetch_report};

use crate::upstream::Found;

/// Timeout for fetching a node's description. A slower node is too far away or too busy to copy from.
const TIMEOUT: Duration = Duration::from_millis(500);
const RELAYS_MAX: usize = 16;

/// Returns the candidates as equals, which spreads the load of new fanouts. Returns none if the source of the tail is
/// as good as any.
pub(crate) async fn find(config: &Config, found: &Found) -> Sources {
    let preferred = config.upstream.iter().filter_map(|url| found.reports.get(url)).find(|it| it.node.ready);
    if config.upstream_policy == UpstreamPolicy::Strict || !preferred.is_some_and(|it| it.node.is_member()) {
        return Sources::default();
    }
    let mut reports = other_relays(config, found).await;
    if reports.is_empty() && (config.upstream_policy == UpstreamPolicy::Equal || config.upstream.len() == 1) {
        return Sources::default();
    }
    reports.extend(found.reports.clone());
    // Most readers only follow the tail, so their number doesn't say how busy a node is with copies.
    for report in reports.values_mut() {
        report.readers.clear();
    }
    Sources::new(reports.keys().cloned().collect(), UpstreamPolicy::Equal, reports)
}

/// Returns the relays that follow a member or an upstream, but aren't upstreams themselves.
async fn other_relays(config: &Config, found: &Found) -> BTreeMap<String, ClusterReport> {
    let is_upstream = |id| found.reports.values().any(|report| report.node.id == id);
    // Ask the other members too, because a relay is known only to the member that it follows.
    let others = found.members.iter().filter(|member| !is_upstream(member.id));
    let others = others.filter_map(|member| member.peer_urls.first()).filter(|url| !config.upstream.contains(url));
    let others = ask(config, found, others).await;
    let readers = found.reports.values().chain(others.values()).flat_map(|report| &report.readers);
    let relays = readers.filter(|reader| !is_upstream(reader.id)).filter_map(|reader| reader.peer_urls.first());
    ask(config, found, relays.collect::<BTreeSet<_>>().into_iter().take(RELAYS_MAX)).await
}

/// Returns the descriptions of the nodes that answer in time.
async fn ask<'a>(
    config: &Config,
    found: &Found,
    urls: impl IntoIterator<Item = &'a String>,
) -> BTreeMap<String, ClusterReport> {
    let link = config.link();
    let one = async |url: &String| {
        let it = tokio::time::timeout(TIMEOUT, fetch_report(url, found.cluster_id, TIMEOUT, &link)).await.ok()?.ok()?;
        Some((url.clone(), it))
    };
    join_all(urls.into_iter().map(one)).await.into_iter().flatten().collect()
}
