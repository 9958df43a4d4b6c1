//! Decides which cluster `--upstream` refers to.
//!
//! The flag may mistakenly list nodes from two clusters. If both clusters respond, the flag is rejected. If one of them
//! is down, a diskless node can't know which cluster it was following before it restarted. The rule is therefore
//! stateless: a cluster is followed only if more than half of the addresses belong to it, which can't be true of two
//! clusters at once. If exactly half belong to it, the last address must be among them.
//!
//! An address belongs to the cluster that its node reports. If the node doesn't respond, the address belongs to the
//! cluster that lists it as a current member, a connected relay, or an initial member. So one running member is enough
//! for a fanout that lists all members, and the list still works after some members have been replaced.
//!
//! Ties are broken by the last address rather than the first, because relays are listed before members. Relays know all
//! members, but members forget a relay that is down. This way, a fanout that lists a relay and then a member can start
//! if either is running.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tailwater_config::urls::authority;
use tailwater_model::Member;
use tailwater_transport::{ClusterReport, NodeReport};

use super::LocalUrls;

/// A node's description, or the reason it couldn't be fetched.
pub(crate) type Answer = Result<ClusterReport, String>;

/// Resolved socket addresses, keyed by host and port. Different names may refer to the same node.
pub(crate) type Places = BTreeMap<String, Vec<SocketAddr>>;

/// The conclusion drawn from all upstream responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No upstream responded.
    Silent,
    /// A cluster responded, but too few of the upstream addresses are known to belong to it.
    Doubtful(Found),
    /// This is the cluster to follow.
    Clear(Found),
}

/// A cluster found through the upstreams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) cluster_id: u64,
    /// All upstreams, with those that are ready first.
    pub(crate) urls: Vec<String>,
    /// The descriptions from the upstreams that belong to the cluster, by URL.
    pub(crate) reports: BTreeMap<String, ClusterReport>,
    pub(crate) members: Vec<Member>,
    pub(crate) local_urls: LocalUrls,
    /// Peer URLs of the initial members, as recorded by the cluster's nodes.
    pub(crate) first_peer_urls: Vec<String>,
    /// Upstreams that are not known to belong to the cluster.
    pub(crate) unknown: Vec<String>,
    /// Whether every upstream has confirmed that it belongs to the cluster.
    pub(crate) is_complete: bool,
}

/// The upstreams that responded belong to two different clusters.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "--upstream: {} is part of cluster {:x}, but {} is part of cluster {:x}; all addresses must belong to the same \
     cluster. Stop the wrong cluster, or remove its addresses",
    .0.0, .0.1, .1.0, .1.1
)]
pub(crate) struct TwoClusters((String, u64), (String, u64));

/// Decides which cluster to follow. `answers` must be in the same order as `urls`.
///
/// # Errors
/// Fails if the responses come from two different clusters.
pub(crate) fn judge(urls: &[String], answers: &[Answer], places: &Places) -> Result<Verdict, TwoClusters> {
    let described = || urls.iter().zip(answers).filter_map(|(url, answer)| Some((url, answer.as_ref().ok()?)));
    let sure = || described().filter(|(_, description)| is_sure(&description.node));
    let Some((url, first)) = sure().next().or_else(|| described().next()) else { return Ok(Verdict::Silent) };
    let cluster_id = first.node.cluster_id;
    if let Some((other, description)) = sure().find(|(_, description)| description.node.cluster_id != cluster_id) {
        return Err(TwoClusters((url.clone(), cluster_id), (other.clone(), description.node.cluster_id)));
    }

    let is_own = |answer: &Answer| answer.as_ref().is_ok_and(|answer| answer.node.cluster_id == cluster_id);
    let own = || answers.iter().filter(|answer| is_own(answer));
    let known: BTreeSet<&String> = own().flat_map(known).collect();
    let belongs: Vec<bool> = urls
        .iter()
        .zip(answers)
        .map(|(url, answer)| is_own(answer) || known.iter().any(|known| is_same(known, url, places)))
        .collect();
    let count = belongs.iter().filter(|belongs| **belongs).count();
    let is_clear = 2 * count > urls.len() || (2 * count == urls.len() && belongs.last() == Some(&true));

    let first_peer_urls: BTreeSet<_> = own().flatten().flat_map(|own| own.first_peer_urls.clone()).collect();
    let members =
        own().flatten().map(|own| own.members.clone()).find(|members| !members.is_empty()).unwrap_or_default();
    let own_reports = described().filter(|(_, report)| report.node.cluster_id == cluster_id);
    let found = Found {
        cluster_id,
        urls: ready_first(urls, answers),
        reports: own_reports.map(|(url, report)| (url.clone(), report.clone())).collect(),
        members,
        local_urls: LocalUrls::default(),
        first_peer_urls: first_peer_urls.into_iter().collect(),
        unknown: urls.iter().zip(&belongs).filter(|(_, belongs)| !**belongs).map(|(url, _)| url.clone()).collect(),
        is_complete: answers.iter().all(is_own),
    };
    Ok(if is_clear { Verdict::Clear(found) } else { Verdict::Doubtful(found) })
}

/// Returns the current and former peer URLs that a node reports for its cluster.
pub(crate) fn known(answer: &Answer) -> impl Iterator<Item = &String> {
    answer.iter().flat_map(|answer| {
        let members = answer.members.iter().flat_map(|member| &member.peer_urls);
        let nodes = answer.readers.iter().chain([&answer.node]).flat_map(|node| &node.peer_urls);
        members.chain(nodes).chain(&answer.first_peer_urls)
    })
}

/// The host and port of a URL.
pub(crate) fn place(url: &str) -> String {
    authority(url).map_or(url, |(_, authority)| authority).to_ascii_lowercase()
}

/// Whether a node's cluster ID is reliable. After a restore with a new ID, relays keep reporting the old ID for a
/// while, but they are not ready during that time.
fn is_sure(node: &NodeReport) -> bool {
    node.ready || node.is_member()
}

fn is_same(one: &str, other: &str, places: &Places) -> bool {
    let one = place(one);
    let other = place(other);
    let known = |place| places.get(place).into_iter().flatten();
    one == other || known(&one).any(|address| known(&other).any(|other| other == address))
}

/// Sorts the upstreams for queries that any of them can answer: ready nodes first, and unresponsive ones last. Ties
/// keep their original order.
fn ready_first(urls: &[String], answers: &[Answer]) -> Vec<String> {
    let rank = |answer: &Answer| answer.as_ref().map_or(2, |answer| u8::from(!answer.node.ready));
    let mut ranked: Vec<_> = urls.iter().zip(answers).map(|(url, answer)| (rank(answer), url)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, url)| url.clone()).collect()
}

#[cfg(test)]
mod tests;
