//! The services that a fanout offers to nodes that follow it: streaming its tail, and forwarding requests to the
//! leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tailwater_api::tail::{CellSettings, MaintainRequest, MaintainResponse, StoreLoad};
use tailwater_eventlog::StoreHash;
use tailwater_fanout::Fanout;
use tailwater_model::{FreshnessReport, MemberId, Position, Revision, Source};
use tailwater_plane::ProposeError;
use tailwater_plane::route_health::RouteVerdict;
use tailwater_report::health::Health;
use tailwater_report::rejected::Known;
use tailwater_state::{Authenticated, Shown};
use tailwater_transport::{
    Answering, ClusterReport, Greeter, Guard, HashFailed, LinkWorkers, LoginChecker, Neighbors, NodeReport, OldPeers,
    OwnNode, PeerPort, PortInfo, RemoteSource, Router, SnapshotMessages, SourceView, TailService, TailServiceConfig,
    WriteService, WriteServiceConfig,
};
use tokio::runtime::Handle;

use crate::host::Bound;
use crate::host::describe::node_load;
use crate::peers::peer_server::PeerServer;
use crate::peers::{hashes, maintenance, snapshots};
use crate::settings::Inheritance;

/// The limit is high because a relay sends from memory, and any fanout it rejects falls back to a member.
const TRANSFERS_MAX: usize = 32;

/// A fanout, as other nodes see it. It passes their requests on to the members.
pub(crate) struct OwnRelay {
    pub(crate) announced: NodeReport,
    /// The peer URLs of the cluster's initial members, as reported by this fanout's upstreams.
    pub(crate) first_peer_urls: Vec<String>,
    pub(crate) fanout: Fanout,
    pub(crate) remote: Arc<RemoteSource>,
    /// Whether this fanout currently serves clients.
    pub(crate) is_ready: Arc<AtomicBool>,
    /// The list of rejected nodes. This fanout appears in it for a while after discarding its state.
    pub(crate) rejected: Known,
    pub(crate) health: Health,
    pub(crate) inheritance: Arc<Inheritance>,
    pub(crate) tasks: maintenance::Sender,
    pub(crate) snapshots: snapshots::Elsewhere,
    pub(crate) logins: LoginChecker,
    pub(crate) jwts: LoginChecker,
}

impl OwnRelay {
    /// Describes this node, without listing the nodes that read its tail.
    pub(crate) fn describe(&self) -> ClusterReport {
        let snapshot = self.fanout.snapshot();
        let node = NodeReport {
            reached: snapshot.cursor,
            path: self.source_view().path,
            core_age: self.remote.freshness().report(Instant::now()).age.unwrap_or(NodeReport::UNKNOWN_AGE),
            ready: self.is_ready.load(Ordering::Relaxed),
            load: node_load(Some(&self.fanout)),
            format_level: self.remote.format_level(),
            problems: self.health.current().problems(),
            ..self.announced.clone()
        };
        ClusterReport {
            node,
            readers: Vec::new(),
            members: snapshot.members.clone(),
            leader: snapshot.leader,
            term: snapshot.term,
            turned_away: self.rejected.nodes(),
            cells: snapshot.cells.clone(),
            first_peer_urls: self.first_peer_urls.clone(),
        }
    }
}

impl OwnNode for OwnRelay {
    fn source(&self) -> Arc<dyn Source> {
        self.fanout.source()
    }

    /// Before the first contact with the cell, the age is the largest possible value.
    fn source_view(&self) -> SourceView {
        let age = NodeReport::UNKNOWN_AGE;
        let unheard = || SourceView { path: vec![self.announced.id.0], age, ..Default::default() };
        self.remote.source_view().unwrap_or_else(unheard)
    }

    fn freshness(&self) -> Option<FreshnessReport> {
        Some(self.remote.freshness().report(Instant::now()))
    }

    fn quota_bytes(&self) -> Option<u64> {
        self.remote.quota_bytes()
    }

    fn description(&self) -> Option<ClusterReport> {
        Some(self.describe())
    }

    fn settings(&self, known: &[u64]) -> Option<CellSettings> {
        Some(self.inheritance.report(known))
    }

    fn neighbors(&self) -> Option<&Neighbors> {
        Some(&self.inheritance.neighbors)
    }

    fn store(&self) -> Option<StoreLoad> {
        None
    }

    fn window(&self) -> Option<Duration> {
        Some(self.fanout.window_reach())
    }

    fn route(&self) -> Option<RouteVerdict> {
        Some(self.remote.route())
    }

    /// Only members keep track of such nodes.
    fn old_peers(&self) -> Option<&OldPeers> {
        Some(&self.tasks.link.old_peers)
    }

    /// A relay may keep a last copy, and its leader then belongs to another history.
    fn barrier(&self) -> Answering<Position, ProposeError> {
        None
    }

    fn hash(&self, at: Revision) -> Answering<StoreHash, HashFailed> {
        Some(Box::pin(hashes::ask(self.tasks.directory.clone(), self.tasks.link.clone(), at)))
    }

    fn snapshot(&self) -> Answering<SnapshotMessages> {
        let asked = self.snapshots.clone().current();
        Some(Box::pin(async { snapshots::for_node(asked.await) }))
    }

    fn maintain(&self, request: MaintainRequest) -> Answering<MaintainResponse> {
        Some(Box::pin(self.tasks.clone().send(request)))
    }

    fn check_login(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>> {
        Some((self.logins)(at, shown))
    }

    fn check_jwt(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>> {
        Some((self.jwts)(at, shown))
    }
}

/// Serves the listeners on `runtime`. If there are none, no other node can follow this fanout.
///
/// # Errors
/// Fails if a listener can't be used.
pub(crate) fn serve(
    own: Arc<OwnRelay>,
    router: Router,
    version: String,
    listeners: &[Bound],
    runtime: &Handle,
    workers: Option<LinkWorkers>,
    guard: Option<Guard>,
) -> anyhow::Result<PeerServer> {
    let (id, directory) = (own.announced.id, own.tasks.directory.clone());
    let config =
        TailServiceConfig { cluster_id: own.announced.cluster_id, transfers_max: TRANSFERS_MAX, ..Default::default() };
    let tail = TailService::new(config, own, None);
    // Send this node's ID in the handshake, so that a caller can detect that it has reached the wrong node.
    let greeter = Greeter::new(MemberId(id.0), directory.clone());
    let write = WriteService::forwarding(router, greeter, WriteServiceConfig::default());
    let port = PeerPort::new(PortInfo { directory, version: Arc::new(move || version.clone()) });
    PeerServer::start(port, write, tail, listeners, runtime, workers, guard)
}
