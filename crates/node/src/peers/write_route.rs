//! The write plane of a node without a replica. It routes requests through the node's upstream to the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_api::write::command::Command;
use tailwater_consensus::plane::settling::{KnownLog, Settler};
use tailwater_consensus::plane::{Plane, Proposal, Request, Response};
use tailwater_consensus::{Applied, ConsensusStatus, Reply};
use tailwater_fanout::Fanout;
use tailwater_model::{Member, MemberId, Term};
use tailwater_transport::{Directory, LinkConfig, RemoteSource, Router, fetch_report};

use crate::peers::upstream::LocalUrls;
use crate::rounds::next_round;

/// Interval for checking whether the source has changed. It can be long because a new source nearly always reports the
/// leader, which is noticed immediately.
const PERIOD: Duration = Duration::from_secs(1);
/// The shorter interval that applies while the leader or the relay is unknown.
const SEARCH_PERIOD: Duration = Duration::from_millis(50);
/// Delay between attempts to find the URL of the relay that this node follows.
const SEARCH_PAUSE: Duration = Duration::from_millis(500);
/// Timeout for fetching a node's description.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A write plane that sends requests through the router and takes its status from the local store.
pub(crate) struct TierPlane {
    pub(crate) router: Router,
    pub(crate) fanout: Fanout,
    pub(crate) remote: Arc<RemoteSource>,
}

impl Plane for TierPlane {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        self.router.propose(proposal)
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        self.router.ask_leader(request)
    }

    fn settler(&self) -> Option<&dyn Settler> {
        self.router.settler()
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    /// Returns the state visible on this node. The store size comes from a member, because API servers and their alerts
    /// rely on it.
    fn status(&self) -> ConsensusStatus {
        let snapshot = self.fanout.snapshot();
        let (disk_bytes, disk_bytes_in_use) = self.remote.core_word().unwrap_or_default().store_bytes;
        ConsensusStatus {
            leader: snapshot.leader.unwrap_or(MemberId(0)),
            term: snapshot.term,
            committed: snapshot.cursor.position.0,
            applied: snapshot.cursor.position,
            disk_bytes,
            disk_bytes_in_use,
            is_learner: false,
            format_level: 0,
        }
    }
}

pub(crate) fn known_log(fanout: &Fanout) -> KnownLog {
    let snapshot = fanout.peek();
    KnownLog { history: snapshot.cursor.history, term: snapshot.term, position: snapshot.cursor.position }
}

/// Keeps the routers' target up to date. While this node follows a member, the target is the leader. While it follows a
/// relay, the target is that relay, because the members may be on an unreachable network. Runs until dropped.
pub(crate) struct RouteKeeper {
    pub(crate) router: Router,
    pub(crate) clients_router: Router,
    pub(crate) directory: Arc<Directory>,
    pub(crate) fanout: Fanout,
    pub(crate) remote: Arc<RemoteSource>,
    pub(crate) upstream: Vec<String>,
    pub(crate) link: LinkConfig,
    /// The members at the time the cluster was discovered.
    pub(crate) members: Vec<Member>,
    pub(crate) local_urls: LocalUrls,
}

impl RouteKeeper {
    pub(crate) async fn run(&self) {
        let mut known: Option<(Vec<Member>, MemberId, Term)> = None;
        let mut relay: Option<Member> = None;
        let mut searched: Option<Instant> = None;
        let mut changes = self.fanout.changes();
        loop {
            let snapshot = self.fanout.snapshot();
            let mut members = if snapshot.members.is_empty() { self.members.clone() } else { snapshot.members.clone() };
            self.local_urls.replace_in(&mut members);
            let source = self.source();
            let is_member = source.is_none_or(|source| members.iter().any(|member| member.id == source));
            let mut leader = snapshot.leader.unwrap_or(MemberId(0));
            if let Some(source) = source.filter(|_| !is_member) {
                let is_known = relay.as_ref().is_some_and(|relay| relay.id == source);
                if !is_known && searched.is_none_or(|searched| searched.elapsed() >= SEARCH_PAUSE) {
                    searched = Some(Instant::now());
                    relay = self.find(source).await.or(relay);
                }
                if let Some(relay) = &relay {
                    members.push(relay.clone());
                    leader = relay.id;
                }
            }
            let is_found = source.is_some() && leader != MemberId(0) && (is_member || source == Some(leader));
            // Update only when something has changed, because the router may have newer information than the tail.
            let now = (members, leader, snapshot.term);
            if known.as_ref() != Some(&now) {
                self.directory.set_members(&now.0);
                self.remote.set_fallbacks(now.0.iter().flat_map(|member| member.peer_urls.clone()).collect());
                self.router.set_leader(leader);
                self.clients_router.set_leader(leader);
                known = Some(now);
            }
            tokio::select! {
                () = next_round(if is_found { PERIOD } else { SEARCH_PERIOD }) => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// Returns the node that this node currently follows.
    fn source(&self) -> Option<MemberId> {
        // The last entry of the path is this node itself.
        self.remote.core_word()?.path.iter().rev().nth(1).copied().map(MemberId)
    }

    /// Finds the upstream with this ID, and returns it with its URL from `--upstream`.
    async fn find(&self, id: MemberId) -> Option<Member> {
        for url in &self.upstream {
            let described = fetch_report(url, self.directory.cluster_id(), DESCRIBE_TIMEOUT, &self.link).await;
            if let Ok(described) = described
                && described.node.id == id
            {
                return Some(Member {
                    id,
                    name: described.node.name,
                    peer_urls: vec![url.clone()],
                    ..Default::default()
                });
            }
        }
        None
    }
}
