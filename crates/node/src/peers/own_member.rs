//! What a member tells the nodes that follow it, and does for them.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_api::tail::{CellSettings, MaintainRequest, MaintainResponse, StoreLoad};
use tailwater_consensus::Consensus;
use tailwater_eventlog::{LocalSource, StoreHash};
use tailwater_fanout::{Fanout, MemberSource};
use tailwater_mirror::Mirror;
use tailwater_model::{FreshnessReport, MemberId, Position, Revision, Source};
use tailwater_plane::route_health::RouteVerdict;
use tailwater_plane::{ConsensusStatus, Plane as _, ProposeError, Request};
use tailwater_report::health::Health;
use tailwater_report::rejected::Known;
use tailwater_service::snapshot::Snapshots;
use tailwater_state::{Authenticated, Shown};
use tailwater_transport::{
    Answering, ClusterReport, HashFailed, LoginChecker, Maintainer, Neighbors, NodeReport, OldPeers, OwnNode, Peers,
    SnapshotMessages, SourceView,
};

use crate::host::describe::node_load;
use crate::host::freshness::MemberAge;
use crate::peers::closed_links::ClosedLinks;
use crate::peers::no_source::NoSource;
use crate::peers::snapshots;
use crate::settings::Inheritance;

/// A member, as other nodes see it. Its peer port opens before the cell has a history, so three parts come later.
pub(crate) struct OwnMember {
    pub(super) announced: NodeReport,
    pub(super) first_peer_urls: Vec<String>,
    pub(super) quota_bytes: u64,
    pub(super) consensus: Consensus,
    pub(super) mirror: Mirror,
    pub(super) peers: Peers,
    pub(super) snapshots: Snapshots,
    pub(super) rejected: Known,
    pub(super) age: MemberAge,
    pub(super) closed_links: ClosedLinks,
    pub(super) health: Health,
    pub(super) inheritance: Arc<Inheritance>,
    /// When this member noticed that it has no leader.
    pub(super) leaderless_since: Mutex<Option<Instant>>,
    pub(super) source: Arc<OnceLock<LocalSource>>,
    pub(super) fanout: Arc<OnceLock<Fanout>>,
    pub(super) handlers: OnceLock<Handlers>,
}

/// Serves the requests that need a running write plane.
pub(crate) struct Handlers {
    pub(crate) logins: LoginChecker,
    pub(crate) jwts: LoginChecker,
    pub(crate) maintainer: Maintainer,
}

impl OwnMember {
    /// # Panics
    /// Panics if called twice.
    pub(crate) fn serve_with(&self, handlers: Handlers) {
        assert!(self.handlers.set(handlers).is_ok(), "the handlers are set only once");
    }

    /// Describes this node, without listing the nodes that read its tail.
    pub(crate) fn describe(&self) -> ClusterReport {
        let status = self.consensus.status();
        let source = self.source.get();
        let (freshness, is_stuck) = self.age.for_clients();
        let node = NodeReport {
            reached: source.map(|source| source.tail.end()).unwrap_or_default(),
            path: vec![self.announced.id.0],
            core_age: freshness.age.unwrap_or(NodeReport::UNKNOWN_AGE),
            ready: source.is_some() && !is_stuck,
            closed_links: self.closed_links.get(),
            problems: self.health.current().problems(),
            format_level: status.format_level,
            mirror: self.mirror.describe(),
            load: node_load(self.fanout.get()),
            ..self.announced.clone()
        };
        let leader = (status.leader != MemberId(0)).then_some(status.leader);
        ClusterReport {
            node,
            readers: Vec::new(),
            members: self.peers.directory().members(),
            leader,
            term: status.term,
            turned_away: self.rejected.nodes(),
            cells: self.consensus.table().borrow().clone(),
            first_peer_urls: self.first_peer_urls.clone(),
        }
    }
}

impl OwnNode for OwnMember {
    fn source(&self) -> Arc<dyn Source> {
        match self.source.get().filter(|_| !self.consensus.mirror().borrow().state.awaits_first_copy()) {
            Some(source) => Arc::new(MemberSource::new(source.clone(), self.fanout.get().cloned())),
            None => Arc::new(NoSource),
        }
    }

    /// The age is zero while this member knows of a leader. Otherwise it is the time since it noticed that it had none.
    fn source_view(&self) -> SourceView {
        let own = self.consensus.member_id();
        let ConsensusStatus { leader, disk_bytes, disk_bytes_in_use, .. } = self.consensus.status();
        let store_bytes = (disk_bytes, disk_bytes_in_use);
        let mut since = self.leaderless_since.lock();
        if leader == MemberId(0) {
            let age = since.get_or_insert_with(Instant::now).elapsed();
            return SourceView { path: vec![own.0], age, store_bytes };
        }
        *since = None;
        let path = if leader == own { vec![own.0] } else { vec![leader.0, own.0] };
        SourceView { path, age: Duration::ZERO, store_bytes }
    }

    fn freshness(&self) -> Option<FreshnessReport> {
        Some(self.age.for_readers())
    }

    fn quota_bytes(&self) -> Option<u64> {
        Some(self.quota_bytes)
    }

    fn description(&self) -> Option<ClusterReport> {
        Some(self.describe())
    }

    fn settings(&self, known: &[u64]) -> Option<CellSettings> {
        let has_auth = self.source.get().map(|source| source.tail.has_auth());
        self.inheritance.note_own(self.announced.id, self.peers.directory(), has_auth);
        Some(self.inheritance.report(known))
    }

    fn neighbors(&self) -> Option<&Neighbors> {
        Some(&self.inheritance.neighbors)
    }

    fn store(&self) -> Option<StoreLoad> {
        Some(self.consensus.store_load())
    }

    fn window(&self) -> Option<Duration> {
        self.fanout.get().map(Fanout::window_reach)
    }

    fn route(&self) -> Option<RouteVerdict> {
        None
    }

    fn old_peers(&self) -> Option<&OldPeers> {
        Some(self.peers.old_peers())
    }

    fn barrier(&self) -> Answering<Position, ProposeError> {
        let consensus = self.consensus.clone();
        Some(Box::pin(async move { consensus.ask_leader(Request::Barrier).await.and_then(Position::try_from) }))
    }

    fn hash(&self, _: Revision) -> Answering<StoreHash, HashFailed> {
        None
    }

    fn snapshot(&self) -> Answering<SnapshotMessages> {
        Some(Box::pin(std::future::ready(snapshots::for_node(self.snapshots.open(None)))))
    }

    fn maintain(&self, request: MaintainRequest) -> Answering<MaintainResponse> {
        Some((self.handlers.get()?.maintainer)(request))
    }

    fn check_login(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>> {
        Some((self.handlers.get()?.logins)(at, shown))
    }

    fn check_jwt(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>> {
        Some((self.handlers.get()?.jwts)(at, shown))
    }
}
