//! A fanout process. It finds its cluster through its upstream, follows the tail, and serves clients from memory. It
//! has no replica and keeps nothing on disk.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::bail;
use tailwater_fanout::Fanout;
use tailwater_gateway::{AuthDelegate, Cells, Code, DelegatedJwts, Forwarder, Gateway};
use tailwater_model::{HistoryId, MemberId, Revision};
use tailwater_transport::{
    ClusterReport, Directory, Greeter, LinkWorkers, RemoteSource, RemoteSourceConfig, Router, RouterConfig, Sources,
};
use tokio::runtime::{Builder, Runtime};

use crate::clients::front::{Front, Plain};
use crate::config::Config;
use crate::data_dir::Identity;
use crate::node::freshness::{self, STUCK};
use crate::node::host::{Bound, Ending, Host, bind_all, told_to_end};
use crate::node::{archiving, loading};
use crate::peers::discovery;
use crate::peers::logins::TokenKind;
use crate::peers::peer_server::{PeerServer, start_link_workers};
use crate::peers::relay_side::{self, Describer};
use crate::peers::upstream::{Contact, Found, Upstream};
use crate::peers::write_route::{RouteKeeper, TierPlane, known_log};
use crate::peers::{cells, donors, hashes, logins, maintenance, pacing, snapshots};
use crate::problems::Problems;
use crate::rejected::Known;
use crate::rejected::given_up::GivenUp;
use crate::rounds::next_round;
use crate::settings::Inheritance;
use crate::shared::Shared;
use crate::telemetry;

const WAITING: &str = "tailwater: waiting for an upstream";
const TRANSFERRING: &str = "tailwater: the state is being transferred";
const NOT_LIVE: &str = "tailwater: no live tail from any upstream";

/// How often to check the tail while this node is unready, or could become unready before the next regular check.
const WATCH_PERIOD: Duration = Duration::from_millis(50);
const USUAL_WATCH_PERIOD: Duration = Duration::from_secs(1);
/// The tail stream no longer counts as live after this many election timeouts without a message.
const SILENT_TIMEOUTS_MAX: u32 = 3;
/// How long a stopping relay still carries its readers' calls, while they switch to other sources.
const HANDOVER: Duration = Duration::from_secs(1);

/// The components of a fanout process.
pub(crate) struct FanoutNode {
    config: Config,
    problems: Problems,
    inheritance: Arc<Inheritance>,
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
    gateway: Gateway,
    /// Forwards requests for the cell's keys that this node doesn't hold. `None` if it holds all keys.
    forwarder: Option<Forwarder>,
    cells: Cells,
    relay: PeerServer,
    /// Whether this node is ready to serve clients.
    is_ready: Arc<AtomicBool>,
}

/// Responds to clients and probes until the cluster has been found.
struct Waiting;

impl Plain for Waiting {
    fn unserved(&self) -> (Code, String) {
        (Code::Unavailable, WAITING.to_owned())
    }

    fn unready(&self) -> Option<String> {
        Some(WAITING.to_owned())
    }
}

impl FanoutNode {
    /// Binds the ports; nothing is served yet.
    ///
    /// # Errors
    /// Fails if a port is taken.
    pub(crate) fn build(config: &Config, shared: &Shared) -> anyhow::Result<Self> {
        let host = Host::bind(config)?;
        let peer_listeners = bind_all(&config.peer_listens, &config.tls.peer)?;
        let peers = Builder::new_multi_thread().worker_threads(1).thread_name("peers").enable_all().build()?;
        let workers = config.is_relay().then(start_link_workers).transpose()?;
        let front = Front::new(Arc::new(Waiting), telemetry::start_metrics()?, config, shared, host.control.handle());
        front.shut(true);
        let id = MemberId(rand::random_range(1..=u64::MAX));
        tracing::info!(
            name = config.name,
            roles = config.roles.names().join(","),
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
            problems: shared.problems.clone(),
            inheritance: shared.inheritance.clone(),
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
                told = told_to_end() => told,
            }
        })
    }

    async fn serve(&self) -> anyhow::Result<Ending> {
        // Answer probes while this node waits.
        self.host.listen(&self.front)?;
        let upstream = Upstream::new(&self.config);
        let found = upstream.find().await?;
        found.local_urls.report(&self.problems);
        let (started, routes) = self.start(&found, donors::find(&self.config, &found).await)?;
        self.front.open(started.gateway.clone());
        let _archiving =
            archiving::start(&self.config, &self.problems, Arc::new(routes.router.clone()), started.fanout.source())?;
        let contact = || match (started.is_ready.load(Ordering::Relaxed), started.remote.uses_fallback()) {
            (false, _) => Contact::Lost,
            (true, true) => Contact::Fallback,
            (true, false) => Contact::Live,
        };
        tokio::select! {
            () = self.inherit(started, &found, &routes) => bail!("internal error: the task that inherits settings stopped unexpectedly"),
            () = routes.run() => bail!("internal error: the task that routes writes stopped unexpectedly"),
            () = self.forward_rest(started, &upstream, &found) => bail!("internal error: the task that discovers replicas stopped unexpectedly"),
            () = cells::keep(&started.cells, &self.config, self.host.clients.handle()) => bail!("internal error: the task that routes requests to cells stopped unexpectedly"),
            () = loading::report(&self.config, &self.problems, &started.fanout, &started.remote, &found) => bail!("internal error: the task that logs progress stopped unexpectedly"),
            () = self.front.rebalance(&self.config) => bail!("internal error: the task that rebalances clients stopped unexpectedly"),
            ended = self.watch_tail(started) => ended.map(|()| Ending::Own),
            moved = upstream.moved(&found, contact) => {
                moved?;
                Ok(Ending::Again)
            }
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
        let apply = |config: &Config, member_keys: Option<_>| {
            config.set_up(&started.fanout);
            routes.router.set_request_timeout(config.request_timeout());
            routes.clients_router.set_request_timeout(config.request_timeout());
            if let Some(forwarder) = &started.forwarder {
                forwarder.message_limit().set(config.message_bytes_max());
            }
            let jwts = member_keys.map(|keys| DelegatedJwts::new(keys, logins.clone().for_clients()));
            started.gateway.config().update(&config.gateway(identity), jwts);
        };
        let source = || started.remote.followed().map(|source| source.url);
        self.inheritance.keep(found, source, apply).await;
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
                .in_any_order()
                .copying_from_best(donors),
        );
        let directory = Arc::new(Directory::new(found.cluster_id));
        directory.set_members(&found.members);
        // ID 0 identifies this node as a non-member, which may connect from any address.
        let greeter = Greeter::new(MemberId(0), directory.clone());
        let router_config =
            RouterConfig { link: self.config.link(), ..RouterConfig::new(self.config.request_timeout()) };
        let router = Router::with_plane(None, greeter.clone(), router_config.clone(), self.peers.handle().clone());
        // A separate stream on the client runtime avoids thread switches for writes from this node's clients.
        let clients_router = Router::with_plane(None, greeter, router_config, self.host.clients.handle().clone());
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
        let render = Box::new(self.front.render_metrics());
        let gateway = Gateway::with_plane(write_plane, fanout.clone(), None, self.config.gateway(identity), render);
        gateway.accept_forwarded_names(&self.config.forwarding_secret);
        let source = remote.clone();
        gateway.answer_for_members(self.config.client_urls.clone(), move || source.quota_bytes());
        gateway.set_unready(Some(TRANSFERRING));
        let members = directory.clone();
        let link = self.config.link();
        gateway.forward_hashes(Box::new(move |at| {
            let asked = hashes::ask(members.clone(), link.clone(), at.unwrap_or(Revision(0)));
            Box::pin(async { asked.await.map_err(hashes::fault) })
        }));
        let write_plane = Arc::new(router.clone());
        let elsewhere = snapshots::Elsewhere { directory: directory.clone(), link: self.config.link(), write_plane };
        let stale = elsewhere.clone();
        gateway.forward_snapshots(Box::new(move || Box::pin(elsewhere.clone().current())));
        gateway.forward_stale_snapshots(Box::new(move || Box::pin(stale.clone().stale())));
        let logins = logins::Forwarder::new(TokenKind::Simple, fanout.clone(), directory.clone(), self.config.link());
        gateway.forward_logins(logins.for_clients());
        let is_ready = Arc::new(AtomicBool::new(false));
        let relay = self.serve_peers(found, &fanout, &remote, &router, &directory, &is_ready)?;
        let members =
            maintenance::Members { directory: directory.clone(), fanout: fanout.clone(), link: self.config.link() };
        gateway.ask_members_with(members.clone().asker(None));
        relay.tail.maintain_with(members.relay());
        let routes = RouteKeeper {
            router,
            clients_router,
            directory,
            fanout: fanout.clone(),
            remote: remote.clone(),
            members: found.members.clone(),
            local_urls: found.local_urls.clone(),
        };
        let forwarder = (!self.config.ranges.is_empty())
            .then(|| Forwarder::new(self.config.message_bytes_max(), Some(self.config.tls.client_dialer.clone())));
        if let Some(forwarder) = &forwarder {
            gateway.forward_with(forwarder.clone());
        }
        let cells = Cells::beside(&gateway, Some(self.config.tls.client_dialer.clone()));
        self.front.show(cells.clone());
        let started = Started { remote, fanout, gateway, forwarder, cells, relay, is_ready };
        assert!(self.started.set(started).is_ok(), "a node is started only once");
        Ok((self.started.get().expect("just set"), routes))
    }

    fn serve_peers(
        &self,
        found: &Found,
        fanout: &Fanout,
        remote: &Arc<RemoteSource>,
        router: &Router,
        directory: &Arc<Directory>,
        is_ready: &Arc<AtomicBool>,
    ) -> anyhow::Result<PeerServer> {
        let is_ready = is_ready.clone();
        let describer = Describer {
            announced: self.config.announced(self.id, directory.cluster_id()),
            first_peer_urls: found.first_peer_urls.clone(),
            fanout: fanout.clone(),
            remote: remote.clone(),
            is_ready: Arc::new(move || is_ready.load(Ordering::Relaxed)),
            rejected: self.rejected.clone(),
            problems: self.problems.clone(),
            inheritance: self.inheritance.clone(),
        };
        let seen = describer.clone();
        let version = tailwater_gateway::version_without_store(&self.config.reported_version);
        let listeners = std::mem::take(&mut *self.peer_listeners.lock());
        let at = (listeners, self.peers.handle(), self.config.link());
        let workers = self.workers.as_ref().map(|workers| LinkWorkers::new(workers.handle().clone()));
        let relay = relay_side::serve(describer, router.clone(), directory.clone(), version, at, workers)?;
        let state = logins::of_relay(fanout.clone());
        let write_plane = Arc::new(router.clone());
        let delegate = AuthDelegate::with_plane(&self.config.auth, state, write_plane, self.config.request_timeout());
        relay.tail.check_logins_with(logins::answer(Arc::new(delegate)));
        let jwts = logins::Forwarder::new(TokenKind::Jwt, fanout.clone(), directory.clone(), self.config.link());
        relay.tail.check_jwts_with(jwts.for_readers());
        if self.config.is_relay() {
            self.peers.spawn(pacing::run(
                relay.tail.clone(),
                self.config.transfer_rate_bytes,
                Arc::new(router.clone()),
                Duration::default,
            ));
        }
        let readers = relay.tail.topology().clone();
        self.front.describe_with(move || ClusterReport { readers: readers.reports(), ..seen.describe() });
        Ok(relay)
    }

    fn remote_config(&self, found: &Found) -> RemoteSourceConfig {
        let election_timeout = self.config.election_timeout();
        RemoteSourceConfig {
            cluster_id: found.cluster_id,
            ranges: self.config.ranges.clone(),
            announced: self.config.announced(self.id, found.cluster_id).into(),
            without_secrets: !self.config.needs_secrets(),
            // These timeouts expire before this node counts as disconnected, which leaves time to switch to another
            // source.
            silence_max: election_timeout,
            core_age_max: election_timeout * 2,
            link: self.config.link(),
            ..RemoteSourceConfig::new(self.config.upstream.clone(), self.id)
        }
    }

    /// Marks the gateway ready or unready, depending on whether the tail is live and making progress.
    async fn watch_tail(&self, started: &Started) -> anyhow::Result<()> {
        let silence_max = self.config.election_timeout() * SILENT_TIMEOUTS_MAX;
        let mut unready = Some(TRANSFERRING);
        let mut history = None::<HistoryId>;
        let began = Instant::now();
        let mut quiet_since = began;
        let mut leaderless_until = began;
        let mut given_up = GivenUp::new(self.rejected.clone(), self.id, self.config.name.clone());
        let remote = started.remote.clone();
        self.front.sample_with(move || freshness::export_age(&remote.freshness().report(Instant::now()), began));
        self.inheritance.applied().await;
        let mut changes = started.fanout.changes();
        // The state may be complete by now, so look at once.
        changes.mark_changed();
        let mut period = WATCH_PERIOD;
        loop {
            tokio::select! {
                () = next_round(period) => {}
                _ = changes.changed() => {}
            }
            let snapshot = started.fanout.snapshot();
            let word = started.remote.core_word();
            let freshness = started.remote.freshness();
            let looked = Instant::now();
            let report = freshness.report(looked);
            let source = word.as_ref().and_then(|word| word.path.iter().nth_back(1).copied()).unwrap_or(0);
            given_up.look(&snapshot, MemberId(source));
            if snapshot.leader.is_none() || report.is_leaderless {
                // Keep treating the cell as leaderless for a while. A new leader is announced in a tail frame, but the
                // age of this node's data is updated only by a later heartbeat.
                leaderless_until = looked + silence_max;
            }
            let silence = started.remote.silence().unwrap_or(silence_max);
            let is_quiet_after = |time: Duration| {
                let is_leaderless = looked + time < leaderless_until;
                word.as_ref().is_none_or(|word| is_cut_off(silence + time, word.age + time, is_leaderless, silence_max))
            };
            let is_quiet = is_quiet_after(Duration::ZERO);
            if !is_quiet {
                quiet_since = Instant::now();
            }
            let now = match (started.fanout.is_ready(), is_quiet) {
                (false, _) => Some(TRANSFERRING),
                // Keep the previous reason if there is one, so that it doesn't flap: the tail starts only after a
                // transfer, and an unstable link alternates between silence and handshakes.
                (true, true) => unready.or(Some(NOT_LIVE)),
                (true, false) if freshness.is_stuck(looked) => Some(STUCK),
                // A successful handshake doesn't prove that the tail is working again.
                (true, false) if freshness.is_stalled(looked) => unready,
                (true, false) => None,
            };
            if history.is_some_and(|history| history != snapshot.cursor.history) {
                started.gateway.forget_answered();
            }
            if now.is_none() {
                history = Some(snapshot.cursor.history);
            }
            let is_well = now.is_none() && snapshot.leader.is_some() && !report.is_leaderless;
            let stays_well = !is_quiet_after(USUAL_WATCH_PERIOD) && !freshness.is_stalled(looked + USUAL_WATCH_PERIOD);
            period = if is_well && stays_well { USUAL_WATCH_PERIOD } else { WATCH_PERIOD };
            if now == unready {
                continue;
            }
            started.gateway.set_unready(now);
            started.is_ready.store(now.is_none(), Ordering::Relaxed);
            match now {
                None => {
                    if unready == Some(TRANSFERRING) {
                        self.config.tls.warn_of_open_peer_urls(snapshot.auth.users.len());
                    }
                    self.front.shut(false);
                    self.host.tell_ready(Some(snapshot.cursor.revision.0));
                }
                Some(STUCK) => {
                    freshness::log_stuck(&report);
                    started.fanout.end_streams();
                }
                Some(reason) => {
                    let quiet_ms = u64::try_from(quiet_since.elapsed().as_millis()).unwrap_or(u64::MAX);
                    tracing::warn!(reason, quiet_ms, "this node is not ready, and is rejecting clients");
                    started.fanout.end_streams();
                }
            }
            unready = now;
        }
    }

    /// Stops accepting connections and drains the existing ones.
    pub(crate) fn drain(self) {
        let Self { host, started, workers, peers, .. } = self;
        let started = started.into_inner();
        if let Some(started) = &started {
            started.is_ready.store(false, Ordering::Relaxed);
            started.gateway.drain();
        }
        let mut handed_over = Instant::now();
        host.drain(|| {
            if let Some(started) = &started {
                if started.relay.tail.topology().count() > 0 {
                    handed_over = Instant::now() + HANDOVER;
                }
                started.relay.tail.stop();
                started.fanout.stop();
                started.cells.drain();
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

/// Whether a fanout has lost contact with the cell. `silence` is the time since the last byte from its source, and
/// `core_age` also includes the silence on each link further upstream. `core_age` is ignored while there is no leader:
/// the tail stream already reports a missing leader, and that is no reason to send clients to another node.
fn is_cut_off(silence: Duration, core_age: Duration, is_leaderless: bool, silence_max: Duration) -> bool {
    silence >= silence_max || (core_age >= silence_max && !is_leaderless)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brief_outage_keeps_the_fanout_ready() {
        let after = |silence, core_age, is_leaderless| {
            let seconds = Duration::from_secs;
            is_cut_off(seconds(silence), seconds(core_age), is_leaderless, seconds(3))
        };
        assert!(!after(2, 2, false) && !after(2, 9, true));
        assert!(after(3, 0, false) && after(3, 0, true) && after(0, 3, false));
    }
}
