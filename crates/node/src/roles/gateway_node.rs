//! A gateway process. It has no store, and provides one stable address for a changing set of replicas.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_config::Config;
use tailwater_gateway::{Cells, Forwarder};
use tailwater_model::MemberId;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rounds::SLOW_ROUND;
use tailwater_report::status::detached;
use tailwater_report::telemetry;
use tailwater_transport::{ClusterReport, HeldCopy, NodeReport};

use crate::clients::front::{Front, Plain};
use crate::clients::shared::Shared;
use crate::host::describe::node_load;
use crate::host::{Ending, Host};
use crate::peers::{self, discovery};
use crate::roles::checks;
use crate::upstream::{Contact, OwnCluster, Upstream};

/// A gateway is in contact with its cluster if discovery has found a leader within this time. That outlasts an election.
const LED_WITHIN: Duration = Duration::from_secs(10);

/// The components of a gateway process.
pub(crate) struct GatewayNode {
    config: Config,
    shared: Shared,
    host: Host,
    front: Front,
    forwarder: Forwarder,
    upstream: Upstream,
    /// This node's description. The cluster ID is filled in once it is known.
    announced: NodeReport,
}

/// A gateway forwards every call, so it has nothing to add.
struct Forwarding;

impl Plain for Forwarding {}

impl GatewayNode {
    /// Binds the ports; nothing is served yet.
    ///
    /// # Errors
    /// Fails if a port is taken.
    pub(crate) fn build(config: &Config, shared: &Shared) -> anyhow::Result<Self> {
        let host = Host::bind(config, &shared.health)?;
        // The recorder must exist before the forwarder registers its metrics.
        let metrics = telemetry::start_metrics(host.control.handle())?;
        let forwarder = Forwarder::new(config.message_bytes_max(), Some(config.tls.client_dialer.clone()));
        let replicas = forwarder.clone();
        shared.health.observe(move |health| health.report(Condition::NoReplica, no_replica(&replicas, health)));
        checks::observe_missing_keys(&shared.health, forwarder.clone());
        let refusing = forwarder.clone();
        shared.health.check(move |health| {
            // Calls wait for the first upstream, rather than be refused.
            let conditions = health.last_seen();
            refusing.set_unready(conditions.refusal().filter(|_| !conditions.has(Condition::NoUpstream)));
            SLOW_ROUND
        });
        shared.health.set(Condition::NoUpstream, true);
        let front = Front::new(Arc::new(Forwarding), metrics, config, shared, host.control.handle());
        forwarder.list_urls(front.listed_urls(config));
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
            shared: shared.clone(),
            host,
            front,
            forwarder,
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
                told = self.host.ending() => told,
            }
        })
    }

    async fn serve(&self) -> anyhow::Result<Ending> {
        self.forwarder.expect_replicas();
        // Answer probes even before any replica is known.
        self.host.listen(&self.front)?;
        let found = self.upstream.find(&self.shared.health).await?;
        self.shared.health.set(Condition::NoUpstream, false);
        let tell = |is_ready| {
            self.shared.health.wake();
            if is_ready {
                self.host.announcer.tell_ready(None);
            }
        };
        let cluster = Arc::new(Mutex::new(None::<ClusterReport>));
        let cells = Cells::over(&self.forwarder, found.cluster_id);
        self.front.show(cells.clone());
        checks::observe_addresses(&self.shared.health, cells.clone(), found.local_urls.summary());
        let led_at = Mutex::new(None::<Instant>);
        let hear = |described: Option<ClusterReport>| {
            // Discovery has woken this thread anyway, so the monitor's thread can sleep on.
            self.shared.health.run_round(Instant::now());
            let Some(described) = described else {
                for known in cluster.lock().iter_mut() {
                    known.leader = None;
                }
                return;
            };
            if described.leader.is_some() {
                *led_at.lock() = Some(Instant::now());
            }
            let is_lost = !cells.try_follow(described.cells.clone()) && cells.table().is_some();
            let is_cut_off = is_lost && cells.told().iter().flatten().all(|told| told.revision == 0);
            let only = described.cells.as_ref().filter(|_| cells.table().is_none());
            self.shared.health.report(Condition::Detached, only.and_then(|table| detached(table)));
            self.shared.health.set(Condition::NoCell, is_cut_off);
            self.shared.health.set(Condition::TableLost, is_lost);
            if cluster.lock().replace(described).is_none() {
                self.describe_with(cluster.clone());
            }
        };
        let at = (&self.upstream, found.cluster_id);
        let has_leader = || cells.told().iter().flatten().any(|told| told.has_leader);
        let own_cluster = || {
            let led_ago = led_at.lock().map(|at| at.elapsed());
            let contact = match led_ago {
                _ if has_leader() => Contact::Live,
                // Discovery also asks the members, so this says nothing about the upstreams.
                Some(ago) if ago < LED_WITHIN => Contact::Fallback,
                _ => Contact::Lost,
            };
            let members = cluster.lock().as_ref().map(|cluster| cluster.members.clone()).unwrap_or_default();
            OwnCluster { contact, led_ago, members, copy: HeldCopy::default(), fanout: None }
        };
        let apply = |config: &Config, _: &_| {
            self.forwarder.message_limit().set(config.message_bytes_max());
            self.forwarder.set_election_timeout(config.election_wait);
        };
        let discover = async {
            self.shared.inheritance.applied().await;
            discovery::keep(&self.forwarder, at, self.host.clients.handle(), hear, tell).await;
        };
        tokio::select! {
            () = self.shared.inheritance.keep(&found, || None, apply) => Ok(Ending::Own),
            () = discover => Ok(Ending::Own),
            () = self.front.send_away_when_cut_off(&self.config, found.cluster_id) => Ok(Ending::Own),
            () = peers::cells::keep(&cells, &self.config, self.host.clients.handle()) => Ok(Ending::Own),
            // A gateway has no tail to tell it that the cluster is gone, so it polls the upstreams whenever no cell is
            // serving.
            moved = self.upstream.moved(&found, &self.shared.health, own_cluster) => {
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
        let health = self.shared.health.clone();
        self.front.describe_with(move || {
            let cluster = cluster.lock().clone().unwrap_or_default();
            let node = NodeReport {
                cluster_id: cluster.node.cluster_id,
                path: vec![announced.id.0],
                ready: forwarder.is_ready(),
                load: node_load(None),
                problems: health.current().problems(),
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

/// Describes why no replica is ready, if none is.
fn no_replica(forwarder: &Forwarder, health: &Health) -> Option<Specifics> {
    let conditions = health.last_seen();
    if forwarder.is_ready() || conditions.has(Condition::Stopping) || conditions.has(Condition::OtherCluster) {
        return None;
    }
    // The summary may have the error, because probes and refused calls show it to anyone.
    let explained = |problem: String| {
        let summary = format!("{}: {}", Condition::NoReplica.row().summary, problem.trim_start_matches("tailwater: "));
        Specifics::default().summary(summary).answer(problem)
    };
    Some(forwarder.connection_problem().map(explained).unwrap_or_default())
}
