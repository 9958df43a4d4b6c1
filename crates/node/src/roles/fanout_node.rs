//! A fanout process. It finds its cluster through its upstream, follows the tail, and serves clients from memory. It
//! has no replica and keeps nothing on disk.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::bail;
use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_consensus::first_start::Identity;
use tailwater_fanout::Fanout;
use tailwater_gateway::{Entry, Forwarder};
use tailwater_model::MemberId;
use tailwater_plane::route_health::RouteHealth;
use tailwater_report::health::Condition;
use tailwater_report::rejected::Known;
use tailwater_report::rejected::given_up::GivenUp;
use tailwater_report::telemetry;
use tailwater_service::auth::{AuthDelegate, DelegatedJwts};
use tailwater_service::server::ServerParts;
use tailwater_transport::{
    ClusterReport, Directory, Greeter, LinkWorkers, RemoteSource, RemoteSourceConfig, Router, RouterConfig, Sources,
};
use tokio::runtime::{Builder, Runtime};

use crate::clients::admission::Admitting;
use crate::clients::front::{Front, Plain};
use crate::clients::shared::Shared;
use crate::host::{Bound, Ending, Host, bind_all, freshness};
use crate::peers::guard::{self, RelayState};
use crate::peers::logins::{self, TokenKind};
use crate::peers::members::FromFanout;
use crate::peers::peer_server::{PeerServer, start_link_workers};
use crate::peers::relay_side::{self, OwnRelay};
use crate::peers::write_route::{RouteKeeper, TierPlane, known_log};
use crate::peers::{cells, discovery, donors, maintenance, pacing, route_check, snapshots};
use crate::roles::checks::loading::Loading;
use crate::roles::checks::tail::Tail;
use crate::roles::{archiving, checks};
use crate::settings::InUse;
use crate::upstream::{Contact, Found, OwnCluster, Upstream};

/// How long a stopping relay still carries its readers' calls, while they switch to other sources.
const HANDOVER: Duration = Duration::from_secs(1);

/// The components of a fanout process.
pub(crate) struct FanoutNode {
    config: Config,
    shared: Shared,
    /// A random ID that is unique to this run of the process.
    id: MemberId,
    host: Host,
    front: Front,
    peer_listeners: parking_lot::Mutex<Vec<Bound>>,
    /// Takes over a relay's links under heavy traffic. Declared before `peers`, so that it shuts down first.
    workers: Option<Runtime>,
    /// Runs the services for other nodes, and the stream that carries their requests to the leader.
    peers: Runtime,
    started: OnceLock<Started>,
    rejected: Known,
}

/// The components that start once the cluster has been found.
struct Started {
    remote: Arc<RemoteSource>,
    fanout: Fanout,
    entry: Entry,
    /// Forwards requests for the cell's keys that this node doesn't hold. `None` if it holds all keys.
    forwarder: Option<Forwarder>,
    relay: PeerServer,
    /// Whether this node is ready to serve clients.
    is_ready: Arc<AtomicBool>,
}

/// Responds to clients until the cluster has been found.
struct Waiting;

impl Plain for Waiting {}

impl FanoutNode {
    /// Binds the ports; nothing is served yet.
    ///
    /// # Errors
    /// Fails if a port is taken.
    pub(crate) fn build(config: &Config, shared: &Shared) -> anyhow::Result<Self> {
        let host = Host::bind(config, &shared.health)?;
        shared.health.set(Condition::NoUpstream, true);
        let peer_listeners = bind_all(&config.peer_listens, &config.tls.peer)?;
        let peers = Builder::new_multi_thread().worker_threads(1).thread_name("peers").enable_all().build()?;
        let workers = config.is_relay().then(start_link_workers).transpose()?;
        let metrics = telemetry::start_metrics(host.control.handle())?;
        let front = Front::new(Arc::new(Waiting), metrics, config, shared, host.control.handle());
        front.admission.set(Admitting::No);
        let id = MemberId(rand::random_range(1..=u64::MAX));
        tracing::info!(
            name = config.name,
            roles = "fanout",
            node_id = format!("{:x}", id.0),
            upstream = config.upstream.join(","),
            version = env!("CARGO_PKG_VERSION"),
            reported_version = config.reported_version,
            "starting a tailwater server"
        );
        let peer_listeners = parking_lot::Mutex::new(peer_listeners);
        let config = config.clone();
        let started = OnceLock::new();
        Ok(Self {
            config,
            shared: shared.clone(),
            id,
            host,
            front,
            peer_listeners,
            workers,
            peers,
            started,
            rejected: Known::default(),
        })
    }

    /// Serves until a signal arrives or the cluster is replaced by another one.
    ///
    /// # Errors
    /// Fails if this node can't start or can't continue serving.
    pub(crate) fn run(&self) -> anyhow::Result<Ending> {
        self.host.control.block_on(async {
            tokio::select! {
                outcome = self.serve() => outcome,
                told = self.host.ending() => told,
            }
        })
    }

    async fn serve(&self) -> anyhow::Result<Ending> {
        // Answer probes while this node waits.
        self.host.listen(&self.front)?;
        let upstream = Upstream::new(&self.config);
        let health = &self.shared.health;
        let found = upstream.find(health).await?;
        health.set(Condition::Transfer, true);
        health.set(Condition::NoUpstream, false);
        self.front.admission.set(Admitting::AfterCopy);
        let (started, routes) = self.start(&found, donors::find(&self.config, &found).await)?;
        self.front.open(started.entry.clone());
        let _archiving =
            archiving::start(&self.config, &self.shared, Arc::new(routes.router.clone()), started.fanout.source())?;
        let route = async {
            self.shared.inheritance.applied().await;
            let route = RouteHealth::new(self.shared.inheritance.election_timeout(), self.config.is_relay());
            route_check::run(&routes, route, started.entry.server(), health).await;
        };
        tokio::select! {
            () = route => bail!("internal error: the task that checks the route to the leader stopped unexpectedly"),
            () = self.front.send_away_when_cut_off(&self.config, found.cluster_id) => bail!("internal error: the task that sends clients away stopped unexpectedly"),
            () = self.inherit(started, &found, &routes) => bail!("internal error: the task that inherits settings stopped unexpectedly"),
            () = routes.run() => bail!("internal error: the task that routes writes stopped unexpectedly"),
            () = self.forward_rest(started, &upstream, &found) => bail!("internal error: the task that discovers replicas stopped unexpectedly"),
            () = cells::keep(started.entry.cells(), &self.config, self.host.clients.handle()) => bail!("internal error: the task that routes requests to cells stopped unexpectedly"),
            () = self.front.rebalance(&self.config) => bail!("internal error: the task that rebalances clients stopped unexpectedly"),
            () = self.check_tail(started, &found) => bail!("internal error: the read plane stopped unexpectedly"),
            moved = upstream.moved(&found, health, || self.own_cluster(started)) => {
                moved?;
                Ok(Ending::Again)
            }
        }
    }

    fn own_cluster(&self, started: &Started) -> OwnCluster {
        let has_tail =
            self.shared.health.time_with(&[Condition::Transfer, Condition::NoTail, Condition::Stuck]).is_none();
        let contact = match (has_tail, started.remote.uses_fallback()) {
            (false, _) => Contact::Lost,
            (true, true) => Contact::Fallback,
            (true, false) => Contact::Live,
        };
        let led_ago = started.remote.freshness().report(Instant::now()).age;
        OwnCluster {
            contact,
            led_ago,
            members: started.fanout.snapshot().members.clone(),
            copy: started.remote.held_copy(),
            fanout: Some(started.fanout.clone()),
        }
    }

    /// Applies the members' settings to the running parts, whenever they change.
    async fn inherit(&self, started: &Started, found: &Found, routes: &RouteKeeper) {
        let identity = Identity { member_id: self.id.0, cluster_id: found.cluster_id };
        let logins = logins::Forwarder::new(
            TokenKind::Jwt,
            started.fanout.clone(),
            routes.directory.clone(),
            self.config.link(),
        );
        let apply = |config: &Config, in_use: &InUse| {
            self.shared.audit.inherit(in_use.audit(), &self.shared.health);
            if self.shared.audit.is_on() {
                started.entry.server().audit_with(self.shared.audit.clone());
            }
            config.set_up(&started.fanout);
            routes.router.set_request_timeout(config.request_timeout());
            routes.clients_router.set_request_timeout(config.request_timeout());
            if let Some(forwarder) = &started.forwarder {
                forwarder.message_limit().set(config.message_bytes_max());
                forwarder.set_election_timeout(config.election_wait);
            }
            let jwts = in_use.member_keys.clone().map(|keys| DelegatedJwts::new(keys, logins.clone().for_clients()));
            started.entry.server().config().update(&config.api_server(identity), jwts);
        };
        let source = || started.remote.followed().map(|source| source.url);
        self.shared.inheritance.keep(found, source, apply).await;
    }

    /// Continuously discovers other replicas, so that this node can forward requests for keys outside its own ranges.
    async fn forward_rest(&self, started: &Started, upstream: &Upstream, found: &Found) {
        match &started.forwarder {
            Some(forwarder) => {
                let clients = self.host.clients.handle();
                discovery::keep(forwarder, (upstream, found.cluster_id), clients, |_| {}, |_| {}).await;
            }
            None => std::future::pending().await,
        }
    }

    fn start(&self, found: &Found, donors: Sources) -> anyhow::Result<(&Started, RouteKeeper)> {
        let identity = Identity { member_id: self.id.0, cluster_id: found.cluster_id };
        let sources = Sources::new(self.config.upstream.clone(), self.config.upstream_policy, found.reports.clone());
        let remote = Arc::new(
            RemoteSource::with_sources(self.remote_config(found), sources)?
                .with_stuck_timeout(self.config.stuck_timeout)
                .with_forwarding_secret(self.config.forwarding_secret.clone())
                .with_neighbors(self.shared.inheritance.neighbors.clone())
                .in_any_order()
                .keeping_copy(!self.config.allowed.contains(&Unsafe::EmptyCluster))
                .copying_from(donors),
        );
        let directory = Arc::new(Directory::new(found.cluster_id));
        directory.set_members(&found.members);
        // ID 0 identifies this node as a non-member, which may connect from any address.
        let greeter = Greeter::new(MemberId(0), directory.clone());
        let router_config =
            RouterConfig { link: self.config.link(), ..RouterConfig::new(self.config.request_timeout()) };
        let router = Router::new(None, greeter.clone(), router_config.clone(), self.peers.handle().clone());
        // A separate stream on the client runtime avoids thread switches for writes from this node's clients.
        let clients_router = Router::new(None, greeter, router_config, self.host.clients.handle().clone());
        let inside = self.host.clients.enter();
        let fanout = Fanout::start(self.config.fanout(identity), remote.clone());
        self.config.set_up(&fanout);
        drop(inside);
        for router in [&router, &clients_router] {
            let fanout = fanout.clone();
            router.learn_log_from(move || known_log(&fanout));
        }
        let write_plane =
            Arc::new(TierPlane { router: clients_router.clone(), fanout: fanout.clone(), remote: remote.clone() });
        let render_metrics = Box::new(self.front.render_metrics());
        let link = self.config.link();
        let tasks = maintenance::Sender { directory: directory.clone(), fanout: fanout.clone(), link: link.clone() };
        let logins = logins::Forwarder::new(TokenKind::Simple, fanout.clone(), directory.clone(), link.clone());
        let snapshots =
            snapshots::Elsewhere { directory: directory.clone(), link, write_plane: Arc::new(router.clone()) };
        let members = Box::new(FromFanout {
            tasks: tasks.clone(),
            snapshots: snapshots.clone(),
            logins: logins.for_clients(),
            listed_urls: self.front.listed_urls(&self.config),
            remote: remote.clone(),
        });
        let parts = ServerParts {
            write_plane,
            fanout: fanout.clone(),
            storage: None,
            members,
            config: self.config.api_server(identity),
            forwarding_secret: self.config.forwarding_secret.clone(),
            render_metrics,
        };
        let forwarder = (!self.config.ranges.is_empty())
            .then(|| Forwarder::new(self.config.message_bytes_max(), Some(self.config.tls.client_dialer.clone())));
        let entry = Entry::new(parts, forwarder.clone(), Some(self.config.tls.client_dialer.clone()));
        entry.server().set_unready(self.shared.health.last_seen().refusal());
        let is_ready = Arc::new(AtomicBool::new(false));
        let relay = self.serve_peers(self.own_relay(found, &remote, tasks, snapshots, &is_ready), &router)?;
        let routes = RouteKeeper {
            router,
            clients_router,
            directory,
            fanout: fanout.clone(),
            remote: remote.clone(),
            members: found.members.clone(),
            local_urls: found.local_urls.clone(),
        };
        if let Some(forwarder) = &forwarder {
            checks::observe_missing_keys(&self.shared.health, forwarder.clone());
        }
        self.front.show(entry.cells().clone());
        self.front.show_window(fanout.clone());
        checks::observe_addresses(&self.shared.health, entry.cells().clone(), found.local_urls.summary());
        checks::observe_read_plane(&self.shared, fanout.clone());
        let source = remote.clone();
        let freshness = move || source.freshness().report(Instant::now());
        checks::lag::check(&self.shared.health, self.config.election_timeout(), freshness);
        let started = Started { remote, fanout, entry, forwarder, relay, is_ready };
        assert!(self.started.set(started).is_ok(), "a node is started only once");
        Ok((self.started.get().expect("just set"), routes))
    }

    fn own_relay(
        &self,
        found: &Found,
        remote: &Arc<RemoteSource>,
        tasks: maintenance::Sender,
        snapshots: snapshots::Elsewhere,
        is_ready: &Arc<AtomicBool>,
    ) -> Arc<OwnRelay> {
        let maintenance::Sender { fanout, directory, link } = tasks.clone();
        let state = logins::of_relay(fanout.clone());
        let write_plane = snapshots.write_plane.clone();
        let delegate = AuthDelegate::new(&self.config.auth, state, write_plane, self.config.request_timeout());
        Arc::new(OwnRelay {
            announced: self.config.announced(self.id, found.cluster_id),
            first_peer_urls: found.first_peer_urls.clone(),
            fanout: fanout.clone(),
            remote: remote.clone(),
            is_ready: is_ready.clone(),
            rejected: self.rejected.clone(),
            health: self.shared.health.clone(),
            inheritance: self.shared.inheritance.clone(),
            tasks,
            snapshots,
            logins: logins::answer(Arc::new(delegate)),
            jwts: logins::Forwarder::new(TokenKind::Jwt, fanout, directory, link).for_readers(),
        })
    }

    fn serve_peers(&self, own: Arc<OwnRelay>, router: &Router) -> anyhow::Result<PeerServer> {
        let version = tailwater_service::http::version_without_store(&self.config.reported_version);
        let listeners = std::mem::take(&mut *self.peer_listeners.lock());
        let workers = self.workers.as_ref().map(|workers| LinkWorkers::new(workers.handle().clone()));
        let state = RelayState::new(own.fanout.clone(), own.tasks.directory.clone(), own.inheritance.clone());
        let guard = guard::start(&self.config, state, &self.shared.health, self.peers.handle());
        let relay =
            relay_side::serve(own.clone(), router.clone(), version, &listeners, self.peers.handle(), workers, guard)?;
        if self.config.is_relay() {
            self.peers.spawn(pacing::run(
                relay.tail.clone(),
                self.config.transfer_rate_bytes,
                Arc::new(router.clone()),
                Duration::default,
            ));
        }
        let readers = relay.tail.topology().clone();
        self.front.describe_with(move || ClusterReport { readers: readers.reports(), ..own.describe() });
        Ok(relay)
    }

    fn remote_config(&self, found: &Found) -> RemoteSourceConfig {
        let election_timeout = self.config.election_timeout();
        RemoteSourceConfig {
            cluster_id: found.cluster_id,
            ranges: self.config.ranges.clone(),
            announced: self.config.announced(self.id, found.cluster_id),
            without_secrets: !self.config.needs_secrets(),
            // These timeouts expire before this node counts as disconnected, which leaves time to switch to another
            // source.
            silence_max: election_timeout,
            core_age_max: election_timeout * 2,
            link: self.config.link(),
            ..RemoteSourceConfig::new(self.config.upstream.clone(), self.id)
        }
    }

    /// Lets the monitor decide whether this node serves, and wakes it whenever the state changes.
    async fn check_tail(&self, started: &Started, found: &Found) {
        let (remote, began) = (started.remote.clone(), Instant::now());
        self.front.sample_with(move || freshness::export_age(&remote.freshness().report(Instant::now()), began));
        let loading = Loading::new(&self.config, found);
        self.shared.inheritance.applied().await;
        let mut changes = started.fanout.changes();
        let tail = Tail {
            remote: started.remote.clone(),
            fanout: started.fanout.clone(),
            api_server: started.entry.server().clone(),
            is_ready: started.is_ready.clone(),
            gate: self.shared.gate.clone(),
            loading,
            given_up: GivenUp::new(self.rejected.clone(), self.id, self.config.name.clone()),
            election_timeout: self.config.election_timeout(),
        };
        let (front, announcer) = (self.front.clone(), self.host.announcer.clone());
        tail.check(&self.shared.health, move |snapshot| {
            front.admission.set(Admitting::Yes);
            announcer.tell_ready(Some(snapshot.cursor.revision.0));
        });
        while changes.changed().await.is_ok() {
            self.shared.health.wake();
        }
    }

    /// Stops accepting connections and drains the existing ones.
    pub(crate) fn drain(self) {
        let Self { host, started, workers, peers, .. } = self;
        let started = started.into_inner();
        if let Some(started) = &started {
            started.is_ready.store(false, Ordering::Relaxed);
            started.entry.server().drain();
        }
        let mut handed_over = Instant::now();
        host.drain(|| {
            if let Some(started) = &started {
                if started.relay.tail.topology().count() > 0 {
                    handed_over = Instant::now() + HANDOVER;
                }
                started.relay.tail.stop();
                started.fanout.stop();
                started.entry.cells().drain();
            }
        });
        if let Some(started) = &started {
            std::thread::sleep(handed_over.saturating_duration_since(Instant::now()));
            peers.block_on(started.relay.stop());
        }
        drop(workers);
        peers.shutdown_timeout(Duration::from_millis(100));
        tracing::info!("server stopped");
    }
}
