//! Discovers the replicas that calls can be forwarded to, for a gateway or a fanout that holds only
//! some keys. Discovery walks from node to node: each node describes itself and the nodes that follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tailwater_gateway::{ExpectedCell, Forwarder, ReplicaInfo};
use tailwater_model::{ForwardingSecret, Term};
use tailwater_plane::settling::KnownLog;
use tailwater_report::rejected::is_quarantined;
use tailwater_transport::{ClusterReport, DescribeClient, NodeReport, OldPeers, TooOld};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::host::freshness::is_led;
use crate::upstream::{LocalUrls, Upstream};

/// Calls are no longer sent to a replica that has appeared stale for this many consecutive rounds. This leaves enough
/// time for all nodes to learn of a new leader after an election.
const STALE_ROUNDS: u32 = 3;
/// Maximum number of nodes queried in one round.
const NODES_MAX: usize = 256;

/// Interval between discovery rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Minimum interval between warnings that no node answers.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the replica list of `forwarder` up to date, starting from `upstream`. The forwarder's connections run on
/// `clients`. After each round, `on_answer` receives the description from the node with the newest term, or `None` if
/// no node has responded.
pub(crate) async fn keep(
    forwarder: &Forwarder,
    (upstream, cluster_id): (&Upstream, u64),
    clients: &Handle,
    on_answer: impl Fn(Option<ClusterReport>),
    on_change: impl Fn(bool),
) {
    // With default settings, this timeout keeps an unresponsive node from delaying the next round.
    let timeout = upstream.link.connect_timeout * 9 / 10;
    let old_peers = upstream.link.old_peers.clone();
    let (upstream, client) = (upstream.urls.clone(), DescribeClient::new(&upstream.link));
    let mut discovery = Discovery {
        upstream,
        client,
        timeout,
        cluster_id,
        members: BTreeSet::new(),
        local_urls: LocalUrls::default(),
        old_peers,
        warned: None,
    };
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut was_ready = false;
    let mut stale_rounds = BTreeMap::new();
    loop {
        tokio::select! {
            _ = rounds.tick() => {}
            () = forwarder.awaits_discovery() => tokio::time::sleep(ROUND / 10).await,
        }
        if let Some(mut seen) = discovery.round().await {
            let leader = seen.newest.as_ref().and_then(|(_, described)| described.leader);
            let log = seen.newest.as_ref().map(|(_, described)| known_log(described));
            let mut expected = seen.expected();
            on_answer(seen.newest.take().map(|(_, described)| described));
            let replicas = seen.replicas(&mut stale_rounds);
            expected.replicas = replicas.iter().map(|(info, _)| info.clone()).collect();
            forwarder.expect(expected);
            forwarder.probe_and_update(replicas, clients).await;
            forwarder.set_log(log);
            forwarder.set_leader(leader.map(|leader| leader.0));
        } else {
            on_answer(None);
            // The known replicas may still be serving on their client URLs.
            forwarder.probe_again(clients);
        }
        let is_ready = forwarder.is_ready();
        if is_ready != was_ready {
            was_ready = is_ready;
            on_change(is_ready);
        }
    }
}

/// State that is kept between rounds.
#[derive(Debug)]
struct Discovery {
    /// The URLs from `--upstream`, queried in every round.
    upstream: Vec<String>,
    client: DescribeClient,
    /// Timeout for each step of a query to a node.
    timeout: Duration,
    /// The members' peer URLs, so that the cluster can still be found if all upstreams are gone.
    members: BTreeSet<String>,
    local_urls: LocalUrls,
    old_peers: OldPeers,
    /// The expected cluster ID. Nodes of other clusters reject the queries.
    cluster_id: u64,
    /// The time of the last warning that no node is responding. Cleared by any response.
    warned: Option<Instant>,
}

/// The responses from one round.
#[derive(Debug, Default)]
struct Seen {
    /// Nodes that described themselves, by ID.
    described: BTreeMap<u64, NodeReport>,
    /// Downstream nodes, as described by their sources, keyed by ID.
    followers: BTreeMap<u64, NodeReport>,
    members: BTreeSet<String>,
    /// The nodes that are ready or follow a ready node. Each value indicates whether that ready node knows of a leader.
    fed: BTreeMap<u64, bool>,
    /// Whether any node reports that the cell has a leader.
    is_led: bool,
    /// The best description of the cluster, and its rank.
    newest: Option<(Rank, ClusterReport)>,
}

/// Ranks a node's description: whether the node takes part in the cluster, its term, and whether it knows the leader.
type Rank = (bool, Term, bool);

impl Discovery {
    /// Queries every node it can discover. Returns `None` if none of them responds.
    async fn round(&mut self) -> Option<Seen> {
        let mut seen = Seen::default();
        let mut asked = BTreeSet::new();
        let mut reasons = BTreeMap::new();
        let mut next: Vec<String> = self.upstream.iter().chain(&self.members).cloned().collect();
        while !next.is_empty() {
            let mut answers = JoinSet::new();
            for url in next.drain(..) {
                if asked.len() < NODES_MAX && asked.insert(url.clone()) {
                    let cluster_id = self.cluster_id;
                    let client = self.client.clone();
                    let timeout = self.timeout;
                    answers.spawn(async move {
                        let answer = client.report(&url, cluster_id, timeout).await;
                        (url, answer)
                    });
                }
            }
            while let Some(answered) = answers.join_next().await {
                match answered {
                    Ok((url, Ok(mut described))) => {
                        if let Err(refusal) = leave_out_old(&mut described, &self.old_peers) {
                            reasons.insert(url, refusal.to_string());
                            continue;
                        }
                        if self.upstream.contains(&url) {
                            self.local_urls.note(&url, &described, &self.client).await;
                        }
                        self.local_urls.replace_in(&mut described.members);
                        next.extend(seen.add(described));
                    }
                    Ok((url, Err(error))) => {
                        tracing::debug!(url, %error, "can't fetch a node's description");
                        reasons.insert(url, error.to_string());
                    }
                    Err(_) => {}
                }
            }
        }
        if seen.described.is_empty() {
            if self.warned.is_none_or(|warned| warned.elapsed() >= WARN_INTERVAL) {
                self.warned = Some(Instant::now());
                tracing::warn!(?reasons, "no node is responding on its peer URL, so no replicas can be discovered");
            }
            return None;
        }
        self.warned = None;
        if !seen.members.is_empty() {
            self.members = std::mem::take(&mut seen.members);
        }
        Some(seen)
    }
}

impl Seen {
    /// Records a response and returns the peer URLs in it.
    fn add(&mut self, described: ClusterReport) -> Vec<String> {
        let mut own = described.turned_away.iter().filter(|rejection| rejection.id == described.node.id);
        let is_excluded = own.any(|rejection| is_quarantined(&rejection.kind, rejection.other_goes_on));
        let rank = (!is_excluded, described.term, described.leader.is_some());
        if self.newest.as_ref().is_none_or(|(known, _)| rank > *known) {
            self.newest = Some((rank, described.clone()));
        }
        self.is_led |= is_led(&described);
        if described.node.ready {
            for node in described.readers.iter().chain([&described.node]) {
                *self.fed.entry(node.id.0).or_default() |= described.leader.is_some();
            }
        }
        let ClusterReport { node, readers, members, .. } = described;
        let mut urls = Vec::new();
        for member in members {
            urls.extend(member.peer_urls.iter().cloned());
            self.members.extend(member.peer_urls);
        }
        for reader in readers {
            urls.extend(reader.peer_urls.iter().cloned());
            self.followers.insert(reader.id.0, reader);
        }
        // A quarantined member rejects every call.
        self.described.insert(node.id.0, NodeReport { ready: node.ready && !is_excluded, ..node });
        urls
    }

    /// Returns what identifies the cell, without its replicas.
    fn expected(&self) -> ExpectedCell {
        let mut expected = ExpectedCell::default();
        expected.histories = self.described.values().map(|node| node.reached.history).collect();
        let nodes = self.followers.iter().chain(&self.described);
        expected.client_urls = nodes.map(|(id, node)| (*id, node.client_urls.clone())).collect();
        expected
    }

    /// Returns the nodes that serve clients from a local store. A node without a peer URL can't be queried, so its
    /// description comes from the node that it follows. Such a node counts as ready, because a node follows the tail
    /// only after loading its state.
    ///
    /// A node appears stale if its source is not ready, or if it doesn't know of a leader while other nodes do.
    /// `stale_rounds` counts such rounds for each ID.
    fn replicas(self, stale_rounds: &mut BTreeMap<u64, u32>) -> Vec<(ReplicaInfo, ForwardingSecret)> {
        let mut followers = self.followers;
        followers.retain(|id, follower| !self.described.contains_key(id) && follower.peer_urls.is_empty());
        let told = followers.into_values().map(|node| NodeReport { ready: true, ..node });
        let mut nodes: Vec<_> = self.described.into_values().chain(told).collect();
        nodes.sort_by_key(|node| node.id);
        let before = std::mem::take(stale_rounds);
        for node in &mut nodes {
            if self.fed.get(&node.id.0).is_none_or(|has_leader| self.is_led && !has_leader) {
                let rounds = before.get(&node.id.0).map_or(1, |rounds| rounds + 1);
                stale_rounds.insert(node.id.0, rounds);
                node.ready &= rounds < STALE_ROUNDS;
            }
        }
        nodes.into_iter().filter_map(replica).collect()
    }
}

/// Removes the readers whose release is too old, so that they get no calls. Fails if the node itself is too old.
fn leave_out_old(described: &mut ClusterReport, old_peers: &OldPeers) -> Result<(), TooOld> {
    old_peers.check(&described.node.name, &described.node.version)?;
    described.readers.retain(|reader| old_peers.check(&reader.name, &reader.version).is_ok());
    Ok(())
}

fn known_log(described: &ClusterReport) -> KnownLog {
    let (reached, leader) = (described.node.reached, described.leader.unwrap_or_default());
    KnownLog { history: reached.history, leader, term: described.term, position: reached.position }
}

fn replica(node: NodeReport) -> Option<(ReplicaInfo, ForwardingSecret)> {
    let has = |role: &str| node.roles.iter().any(|own| own == role);
    if !has("fanout") || !has("gateway") {
        return None;
    }
    let info = ReplicaInfo {
        id: node.id.0,
        url: node.client_urls.first()?.clone(),
        is_member: has("consensus"),
        is_ready: node.ready,
        streams: node.load.streams,
        ranges: node.ranges,
    };
    Some((info, node.forwarding_secret))
}

#[cfg(test)]
mod tests {
    use tailwater_model::{Member, MemberId};
    use tailwater_transport::RejectedNode;

    use super::*;

    fn node(id: u64, roles: &[&str], peer_urls: &[&str], ready: bool) -> NodeReport {
        NodeReport {
            id: MemberId(id),
            roles: roles.iter().map(|&role| role.to_owned()).collect(),
            client_urls: vec![format!("http://c:{id}")],
            peer_urls: peer_urls.iter().map(|&url| url.to_owned()).collect(),
            ready,
            ..Default::default()
        }
    }

    #[test]
    fn nodes_that_are_too_old_are_left_out() {
        let of = |id, version: &str| NodeReport { version: version.into(), ..node(id, &["fanout"], &[], true) };
        let readers = vec![of(2, "0.5.0"), of(3, "0.6.0")];
        let mut described = ClusterReport { node: of(1, "0.6.0"), readers, ..Default::default() };
        assert_eq!(leave_out_old(&mut described, &OldPeers::default()), Ok(()));
        assert_eq!(described.readers, [of(3, "0.6.0")]);
        described.node = of(1, "0.5.0");
        assert!(leave_out_old(&mut described, &OldPeers::default()).is_err());
    }

    #[test]
    fn a_quarantined_member_gets_no_calls() {
        let mut seen = Seen::default();
        let (id, kind) = (MemberId(1), tailwater_report::rejected::OTHER_DATA.to_owned());
        let rejection = RejectedNode { id, kind, other_goes_on: true, ..Default::default() };
        for own in [1, 2] {
            let node = node(own, &["consensus", "fanout", "gateway"], &[], true);
            seen.add(ClusterReport { node, turned_away: vec![rejection.clone()], ..Default::default() });
        }
        let found: Vec<_> =
            seen.replicas(&mut BTreeMap::new()).into_iter().map(|(found, _)| (found.id, found.is_ready)).collect();
        assert_eq!(found, [(1, false), (2, true)]);
    }

    #[test]
    fn the_cluster_is_described_by_the_node_that_knows_the_newest_term() {
        let mut seen = Seen::default();
        for (id, term, leader) in [(1, 4, None), (2, 5, Some(MemberId(2))), (3, 5, None)] {
            let node = node(id, &["consensus"], &[], true);
            seen.add(ClusterReport { node, term: Term(term), leader, ..Default::default() });
        }
        assert_eq!(seen.newest.expect("somebody answered").1.node.id, MemberId(2));
    }

    #[test]
    fn replicas_are_found_directly_or_through_their_source() {
        let all = ["consensus", "fanout", "gateway"];
        let fanout = ["fanout", "gateway"];
        let mut seen = Seen::default();
        let member = Member { peer_urls: vec!["http://p:9".into()], ..Default::default() };
        let urls = seen.add(ClusterReport {
            node: node(1, &all, &["http://p:1"], true),
            readers: vec![
                node(2, &fanout, &["http://p:2"], false),
                node(3, &fanout, &[], false),
                node(4, &["gateway"], &[], false),
                node(5, &fanout, &["http://p:5"], false),
            ],
            members: vec![member],
            ..Default::default()
        });
        assert_eq!(urls, ["http://p:9", "http://p:2", "http://p:5"]);
        seen.add(ClusterReport { node: node(2, &fanout, &["http://p:2"], false), ..Default::default() });
        seen.add(ClusterReport { node: node(9, &["consensus"], &["http://p:9"], true), ..Default::default() });
        let found: Vec<_> = seen
            .replicas(&mut BTreeMap::new())
            .into_iter()
            .map(|(found, _)| (found.id, found.is_member, found.is_ready))
            .collect();
        // Node 5 has a peer URL but did not respond, so it is down or unreachable.
        assert_eq!(found, [(1, true, true), (2, false, false), (3, false, true)]);
    }
}
