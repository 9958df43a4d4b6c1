//! The write plane of a node without a replica. It routes requests through the node's upstream to the leader.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::write::{RequestId, command::Command};
use tailwater_fanout::Fanout;
use tailwater_model::{Member, MemberId, Term};
use tailwater_plane::settling::{KnownLog, Settled};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, Reply, Request, Response};
use tailwater_report::rounds::next_round;
use tailwater_state::Applied;
use tailwater_transport::{Directory, Followed, RemoteSource, Router};

use crate::upstream::LocalUrls;

/// Interval for checking whether the source has changed. It can be long because a new source nearly always reports the
/// leader, which is noticed immediately.
const PERIOD: Duration = Duration::from_secs(1);
/// The shorter interval that applies while the leader or the source is unknown.
const SEARCH_PERIOD: Duration = Duration::from_millis(50);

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

    fn handles_ids(&self) -> bool {
        self.router.handles_ids()
    }

    fn passes_ids(&self) -> bool {
        self.router.passes_ids()
    }

    fn known_log(&self) -> Option<KnownLog> {
        self.router.known_log()
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        self.router.settle(id)
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    /// Returns the state visible on this node. The store size comes from a member, because API servers and their alerts
    /// rely on it.
    fn status(&self) -> ConsensusStatus {
        let snapshot = self.fanout.snapshot();
        let (disk_bytes, disk_bytes_in_use) = self.remote.source_view().unwrap_or_default().store_bytes;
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
    let leader = snapshot.leader.unwrap_or(MemberId(0));
    KnownLog { history: snapshot.cursor.history, leader, term: snapshot.term, position: snapshot.cursor.position }
}

/// Keeps the routers' target up to date. While this node follows a member, the target is the leader. While it follows a
/// relay, the target is that relay, because the members may be on an unreachable network. Reads may go through a
/// member that this node follows. Runs until dropped.
pub(crate) struct RouteKeeper {
    pub(crate) router: Router,
    pub(crate) clients_router: Router,
    pub(crate) directory: Arc<Directory>,
    pub(crate) fanout: Fanout,
    pub(crate) remote: Arc<RemoteSource>,
    /// The members at the time the cluster was discovered.
    pub(crate) members: Vec<Member>,
    pub(crate) local_urls: LocalUrls,
}

/// Where requests go.
#[derive(PartialEq, Eq)]
struct Route {
    members: Vec<Member>,
    /// The relay that this node follows, with its URL from `--upstream`.
    relay: Option<Member>,
    /// The member that this node follows.
    member: Option<MemberId>,
    /// The relay or the leader; 0 if unknown.
    target: MemberId,
    term: Term,
}

impl RouteKeeper {
    pub(crate) async fn run(&self) {
        let mut known: Option<Route> = None;
        let mut changes = self.fanout.changes();
        loop {
            let source = self.remote.followed();
            let route = self.route(source.as_ref());
            let is_found = source.is_some() && route.target != MemberId(0);
            // Update only when something has changed, because the router may have newer information than the tail.
            if known.as_ref() != Some(&route) {
                let has_same_leader = is_found && known.is_some_and(|known| known.term == route.term);
                self.apply(&route, has_same_leader && source.is_some_and(|source| source.is_move));
                known = Some(route);
            }
            tokio::select! {
                () = next_round(if is_found { PERIOD } else { SEARCH_PERIOD }) => {}
                _ = changes.changed() => {}
            }
        }
    }

    fn route(&self, source: Option<&Followed>) -> Route {
        let snapshot = self.fanout.snapshot();
        let mut members = if snapshot.members.is_empty() { self.members.clone() } else { snapshot.members.clone() };
        self.local_urls.replace_in(&mut members);
        let relay = source.filter(|source| members.iter().all(|member| member.id != source.id)).map(|relay| Member {
            id: relay.id,
            name: relay.name.clone(),
            peer_urls: vec![relay.url.clone()],
            ..Default::default()
        });
        let target = relay.as_ref().map(|relay| relay.id).or(snapshot.leader).unwrap_or(MemberId(0));
        let member = source.filter(|_| relay.is_none()).map(|source| source.id);
        Route { members, relay, member, target, term: snapshot.term }
    }

    /// `old_route_works` says that the calls under way can finish where they are.
    fn apply(&self, route: &Route, old_route_works: bool) {
        self.directory.set_members(&route.members.iter().chain(&route.relay).cloned().collect::<Vec<_>>());
        self.remote.set_fallbacks(route.members.iter().flat_map(|member| member.peer_urls.clone()).collect());
        for router in [&self.router, &self.clients_router] {
            if old_route_works {
                router.redirect(route.target)
            } else {
                router.set_leader(route.target)
            }
            router.read_through(route.member, route.target);
        }
    }
}
