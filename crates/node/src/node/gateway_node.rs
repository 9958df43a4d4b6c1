//! A gateway process. It has no store, and provides one stable address for a changing set of replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tailwater_gateway::{Cells, Code, Forwarder};
use tailwater_model::MemberId;
use tailwater_transport::{ClusterReport, NodeReport};

use crate::clients::front::{Front, Plain};
use crate::config::Config;
use crate::node::describe::node_load;
use crate::node::host::{Ending, Host, told_to_end};
use crate::peers::discovery;
use crate::peers::upstream::{Contact, Upstream};
use crate::problems::Problems;
use crate::settings::Inheritance;
use crate::shared::Shared;
use crate::{peers, telemetry};

const UNREADY: &str = "tailwater: no known replica answers reads";
const NO_CELL: &str =
    "tailwater: no cell in this gateway's table is serving; if they were all abandoned, restart the gateway";
const TABLE_LOST: &str = "the upstream cell has lost the table of cells, so this gateway keeps the old one";
const TABLE_REMEDY: &str = "see `tailwater cells show`; if all cells were abandoned, restart this gateway";

/// The components of a gateway process.
pub(crate) struct GatewayNode {
    config: Config,
    problems: Problems,
    inheritance: Arc<Inheritance>,
    host: Host,
    front: Front,
    forwarder: Forwarder,
    refusal: Refusal,
    upstream: Upstream,
    /// This node's description. The cluster ID is filled in once it is known.
    announced: NodeReport,
}

/// The reason no cell is serving keys even though replicas are responding.
type Refusal = Arc<Mutex<Option<&'static str>>>;

/// Answers probes.
struct Readiness(Forwarder, Refusal);

impl Plain for Readiness {
    fn unserved(&self) -> (Code, String) {
        (Code::Unavailable, self.0.connection_problem().unwrap_or_else(|| UNREADY.to_owned()))
    }

    fn unready(&self) -> Option<String> {
        self.1.lock().map(str::to_owned).or_else(|| (!self.0.is_ready()).then(|| self.unserved().1))
    }
}

impl GatewayNode {
    /// Binds the ports; nothing is served yet.
    ///
    /// # Errors
    /// Fails if a port is taken.
    pub(crate) fn build(config: &Config, shared: &Shared) -> anyhow::Result<Self> {
        let host = Host::bind(config)?;
        // The recorder must exist before the forwarder registers its metrics.
        let metrics = telemetry::start_metrics()?;
        let forwarder = Forwarder::new(config.message_bytes_max(), Some(config.tls.client_dialer.clone()));
        forwarder.advertise(config.client_urls.clone());
        let refusal = Refusal::default();
        let readiness = Arc::new(Readiness(forwarder.clone(), refusal.clone()));
        let front = Front::new(readiness, metrics, config, shared, host.control.handle());
        front.forward(forwarder.clone(), config.json_access());
        tracing::info!(
            name = config.name,
            roles = config.roles.names().join(","),
            upstream = config.upstream.join(","),
            version = env!("CARGO_PKG_VERSION"),
            "starting a tailwater server"
        );
        // The random ID is unique to this run of the process.
        let announced = config.announced(MemberId(rand::random_range(1..=u64::MAX)), 0);
        Ok(Self {
            config: config.clone(),
            problems: shared.problems.clone(),
            inheritance: shared.inheritance.clone(),
            host,
            front,
            forwarder,
            refusal,
            upstream: Upstream::new(config),
            announced,
        })
    }

    /// Serves until a signal arrives or the cluster is replaced by another one.
    ///
    /// # Errors
    /// Fails if a listener is unusable, signal handlers can't be installed, or the upstreams belong to two clusters.
    pub(crate) fn run(&self) -> anyhow::Result<Ending> {
        self.host.control.block_on(async {
            tokio::select! {
                outcome = self.serve() => outcome,
                told = told_to_end() => told,
            }
        })
    }

    async fn serve(&self) -> anyhow::Result<Ending> {
        self.forwarder.expect_replicas();
        // Answer probes even before any replica is known.
        self.host.listen(&self.front)?;
        let found = self.upstream.find().await?;
        found.local_urls.report(&self.problems);
        let tell = |is_ready| {
            if is_ready {
                self.host.tell_ready(None)
            } else {
                tracing::warn!("none of the known replicas is responding to reads; rejecting requests")
            }
        };
        let cluster = Arc::new(Mutex::new(None::<ClusterReport>));
        let cells = Cells::over(&self.forwarder, found.cluster_id);
        self.front.show(cells.clone());
        let was_lost = AtomicBool::new(false);
        let hear = |described: Option<ClusterReport>| {
            let Some(described) = described else {
                for known in cluster.lock().iter_mut() {
                    known.leader = None;
                }
                return;
            };
            let is_lost = !cells.try_follow(described.cells.clone()) && cells.table().is_some();
            let is_cut_off = is_lost && cells.told().iter().flatten().all(|told| told.revision == 0);
            let only = described.cells.as_ref().filter(|_| cells.table().is_none());
            *self.refusal.lock() =
                only.and_then(|table| table.message().detached().refusal()).or(is_cut_off.then_some(NO_CELL));
            self.problems.set("table-lost", TABLE_LOST, is_lost.then(|| TABLE_REMEDY.to_owned()));
            if !was_lost.swap(is_lost, Ordering::Relaxed) && is_lost {
                tracing::warn!(remedy = TABLE_REMEDY, "{TABLE_LOST}");
            }
            if cluster.lock().replace(described).is_none() {
                self.describe_with(cluster.clone());
            }
        };
        let at = (&self.upstream, found.cluster_id);
        let has_leader = || cells.told().iter().flatten().any(|told| told.has_leader);
        let contact = || if has_leader() { Contact::Live } else { Contact::Lost };
        let apply = |config: &Config, _| self.forwarder.message_limit().set(config.message_bytes_max());
        let discover = async {
            self.inheritance.applied().await;
            discovery::keep(&self.forwarder, at, self.host.clients.handle(), hear, tell).await;
        };
        tokio::select! {
            () = self.inheritance.keep(&found, || None, apply) => Ok(Ending::Own),
            () = discover => Ok(Ending::Own),
            () = peers::cells::keep(&cells, &self.config, self.host.clients.handle()) => Ok(Ending::Own),
            // A gateway has no tail to tell it that the cluster is gone, so it polls the upstreams whenever no cell is
            // serving.
            moved = self.upstream.moved(&found, contact) => {
                moved?;
                Ok(Ending::Again)
            }
        }
    }

    /// Starts serving `/status`, which combines this node's state with the cluster description received from other
    /// nodes.
    fn describe_with(&self, cluster: Arc<Mutex<Option<ClusterReport>>>) {
        let announced = self.announced.clone();
        let forwarder = self.forwarder.clone();
        let problems = self.problems.clone();
        self.front.describe_with(move || {
            let cluster = cluster.lock().clone().unwrap_or_default();
            let node = NodeReport {
                cluster_id: cluster.node.cluster_id,
                path: vec![announced.id.0],
                ready: forwarder.is_ready(),
                load: node_load(None),
                problems: problems.get(),
                ..announced.clone()
            };
            // A node without a store has no readers.
            ClusterReport { node, readers: Vec::new(), ..cluster }
        });
    }

    /// Stops accepting connections and drains the existing ones.
    pub(crate) fn drain(self) {
        let Self { host, forwarder, .. } = self;
        host.drain(|| forwarder.drain());
        tracing::info!("server stopped");
    }
}
