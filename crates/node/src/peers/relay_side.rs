//! The services that a fanout offers to nodes that follow it: streaming its tail, and forwarding requests to the
//! leader.

use std::sync::Arc;
use std::time::Instant;

use tailwater_fanout::Fanout;
use tailwater_model::MemberId;
use tailwater_transport::{
    ClusterReport, CoreWord, Directory, Greeter, LinkConfig, LinkWorkers, NodeReport, PeerPort, PortInfo, RemoteSource,
    Router, TailService, TailServiceConfig, WriteService, WriteServiceConfig,
};
use tokio::runtime::Handle;

use crate::health::Health;
use crate::node::describe::node_load;
use crate::node::host::Bound;
use crate::peers::peer_server::PeerServer;
use crate::peers::{hashes, snapshots};
use crate::rejected::Known;
use crate::settings::Inheritance;

/// The limit is high because a relay sends from memory, and any fanout it rejects falls back to a member.
const TRANSFERS_MAX: usize = 32;

/// Describes a fanout.
#[derive(Clone)]
pub(crate) struct Describer {
    pub(crate) announced: NodeReport,
    /// The peer URLs of the cluster's initial members, as reported by this fanout's upstreams.
    pub(crate) first_peer_urls: Vec<String>,
    pub(crate) fanout: Fanout,
    pub(crate) remote: Arc<RemoteSource>,
    /// Whether this fanout currently serves clients.
    pub(crate) is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The list of rejected nodes. This fanout appears in it for a while after discarding its state.
    pub(crate) rejected: Known,
    pub(crate) health: Health,
    pub(crate) inheritance: Arc<Inheritance>,
}

impl Describer {
    /// Describes this node, without listing the nodes that read its tail.
    pub(crate) fn describe(&self) -> ClusterReport {
        let snapshot = self.fanout.snapshot();
        let node = NodeReport {
            reached: snapshot.cursor,
            path: self.word().path,
            core_age: self.remote.freshness().report(Instant::now()).age.unwrap_or(NodeReport::UNKNOWN_AGE),
            ready: (self.is_ready)(),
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

    /// Reports how recently this fanout was in contact with the cell. Before the first contact, the reported age is the
    /// largest possible value.
    fn word(&self) -> CoreWord {
        let age = NodeReport::UNKNOWN_AGE;
        let unheard = || CoreWord { path: vec![self.announced.id.0], age, ..Default::default() };
        self.remote.core_word().unwrap_or_else(unheard)
    }
}

/// Serves the listeners on `runtime`. If there are none, no other node can follow this fanout.
///
/// # Errors
/// Fails if a listener can't be used.
pub(crate) fn serve(
    describer: Describer,
    router: Router,
    directory: Arc<Directory>,
    version: String,
    (listeners, runtime, link): (Vec<Bound>, &Handle, LinkConfig),
    workers: Option<LinkWorkers>,
) -> anyhow::Result<PeerServer> {
    let id = describer.announced.id;
    let config = TailServiceConfig {
        cluster_id: describer.announced.cluster_id,
        transfers_max: TRANSFERS_MAX,
        ..Default::default()
    };
    let fanout = describer.fanout.clone();
    let words = describer.clone();
    let tail = TailService::new(config, Box::new(move || fanout.source()), None, Box::new(move || words.word()));
    let remote = describer.remote.clone();
    tail.report_freshness_with(move || remote.freshness().report(Instant::now()));
    let remote = describer.remote.clone();
    tail.report_quota_with(move || remote.quota_bytes());
    let remote = describer.remote.clone();
    tail.report_route_with(move || remote.route());
    let fanout = describer.fanout.clone();
    tail.report_window_with(move || fanout.window_reach());
    tail.share_neighbors(describer.inheritance.neighbors.clone());
    let inheritance = describer.inheritance.clone();
    tail.report_settings_with(move || inheritance.report());
    tail.report_with(move || describer.describe());
    let members = directory.clone();
    let write_plane = Arc::new(router.clone());
    tail.serve_snapshots(
        snapshots::Elsewhere { directory: directory.clone(), link: link.clone(), write_plane }.opener(),
    );
    tail.forward_hashes(Box::new(move |at| Box::pin(hashes::ask(members.clone(), link.clone(), at))));
    // Send this node's ID in the handshake, so that a caller can detect that it has reached the wrong node.
    let greeter = Greeter::new(MemberId(id.0), directory.clone());
    let write = WriteService::forwarding(router, greeter, WriteServiceConfig::default());
    let port = PeerPort::new(PortInfo { directory, version: Arc::new(move || version.clone()) });
    PeerServer::start(port, write, tail, &listeners, runtime, workers)
}
