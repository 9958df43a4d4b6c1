//! A member's traffic with other nodes: raft messages, the write plane, the tail, and state copies.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tailwater_config::{Config, Healing};
use tailwater_consensus::first_start::{Standing, State};
use tailwater_consensus::{CatchUp, Consensus, PeerTransport};
use tailwater_data_dir::DataDir;
use tailwater_eventlog::LocalSource;
use tailwater_fanout::Fanout;
use tailwater_model::{Member, MemberId};
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::rejected::askers::Askers;
use tailwater_report::rejected::{self, Known};
use tailwater_service::snapshot::Snapshots;
use tailwater_transport::{
    CopyConfig, Directory, Guard, LinkConfig, LinkWorkers, NodeReport, PeerPort, Peers, PeersConfig, PortInfo, Router,
    RouterConfig, StandingService, TailService, TailServiceConfig, WriteService, WriteServiceConfig,
};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::clients::shared::Shared;
use crate::host::Bound;
use crate::host::freshness::MemberAge;
use crate::peers::closed_links::ClosedLinks;
use crate::peers::guard::{self, MemberState};
use crate::peers::member_plane::MemberPlane;
use crate::peers::own_member::OwnMember;
use crate::peers::peer_server::{PeerServer, start_link_workers};
use crate::peers::{address, healing};
use crate::settings::Inheritance;

/// The delay between attempts to copy another member's state.
const COPY_PAUSE: Duration = Duration::from_secs(1);

/// Serves the peer URLs on a separate runtime, so that client requests never delay a heartbeat.
pub(crate) struct PeerSide {
    peers: Peers,
    workers: LinkWorkers,
    /// Declared before `runtime`, so that it shuts down first.
    _workers_runtime: Runtime,
    runtime: Runtime,
    version: String,
    link: LinkConfig,
    healing: Healing,
    /// The part of this member's description that is known at startup.
    announced: NodeReport,
    /// The members at the time the data directory was created.
    first_members: Vec<Member>,
    /// Information about this member's first start. Each response combines it with the member's current state.
    standing: Standing,
    served: parking_lot::Mutex<Option<PeerServer>>,
    /// The local source of the tail. Set once this member has a history to serve.
    source: Arc<OnceLock<LocalSource>>,
    /// Set once this member's fanout has started, if it has one.
    fanout: Arc<OnceLock<Fanout>>,
    /// Members that are excluded from the cluster because their data differs or is missing.
    rejected: Known,
    /// Members with empty data directories that have queried this member.
    askers: Arc<Askers>,
    stuck_timeout: Duration,
    age: OnceLock<MemberAge>,
    quota_bytes: u64,
    closed_links: ClosedLinks,
    health: Health,
    inheritance: Arc<Inheritance>,
}

impl PeerSide {
    /// Starts the runtime, but serves nothing yet.
    ///
    /// # Errors
    /// Fails if a thread can't be spawned.
    pub(crate) fn new(config: &Config, data_dir: &DataDir, shared: &Shared) -> anyhow::Result<Self> {
        let identity = data_dir.identity;
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("peers").enable_all().build()?;
        let directory = Arc::new(Directory::new(identity.cluster_id));
        directory.hear(MemberId(identity.member_id), &config.peer_urls);
        let peers_config = PeersConfig { link: config.link(), ..PeersConfig::new(MemberId(identity.member_id)) };
        let peers = Peers::new(peers_config, directory, runtime.handle().clone());
        peers.set_reports_disconnects(config.elects_early);
        peers.announce_election_timeout(config.election_timeout());
        let workers_runtime = start_link_workers()?;
        let workers = LinkWorkers::new(workers_runtime.handle().clone());
        peers.send_appends_on(&workers);
        let version = config.reported_version.clone();
        let announced = config.announced(MemberId(identity.member_id), identity.cluster_id);
        let standing = Standing {
            name: config.name.clone(),
            disk: data_dir.told.disk,
            cluster_id: identity.cluster_id,
            state: State::Member { is_caught_up: false },
            founders: data_dir.told.founders.clone(),
        };
        Ok(Self {
            peers,
            workers,
            _workers_runtime: workers_runtime,
            runtime,
            version,
            link: config.link(),
            healing: config.healing.clone(),
            announced,
            first_members: data_dir.members.clone(),
            standing,
            served: parking_lot::Mutex::default(),
            source: Arc::default(),
            fanout: Arc::default(),
            rejected: Known::default(),
            askers: Arc::default(),
            stuck_timeout: config.stuck_timeout,
            quota_bytes: config.quota_bytes,
            age: OnceLock::new(),
            closed_links: ClosedLinks::default(),
            health: shared.health.clone(),
            inheritance: shared.inheritance.clone(),
        })
    }

    /// Periodically checks which members are excluded because their data differs or is missing. Never returns.
    pub(crate) fn watch_rejected(&self, consensus: &Consensus) -> impl Future<Output = ()> + Send + 'static {
        let peers = self.peers.clone();
        let directory = self.directory();
        let known = (self.rejected.clone(), self.askers.clone());
        rejected::watch(known, consensus.clone(), directory, move || peers.active())
    }

    /// Returns this member's freshness.
    pub(crate) fn age(&self, consensus: &Consensus) -> MemberAge {
        let new = || MemberAge::new(consensus.clone(), self.peers.clone(), self.fanout.clone(), self.stuck_timeout);
        self.age.get_or_init(new).clone()
    }

    /// Returns the transport for the replica.
    pub(crate) fn transport(&self) -> Arc<dyn PeerTransport> {
        Arc::new(self.peers.clone())
    }

    /// Starts accepting connections. Raft messages are passed to `consensus`, and other nodes' requests to `plane`.
    ///
    /// # Errors
    /// Fails if a listener can't be used.
    pub(crate) fn serve(
        &self,
        config: &Config,
        consensus: &Consensus,
        plane: &Arc<MemberPlane>,
        router: Router,
        listeners: Vec<Bound>,
    ) -> anyhow::Result<(Arc<OwnMember>, TailService)> {
        self.peers.attach(Arc::new(consensus.clone()));
        // Writes arrive as soon as the port is served, and until the drain has ended.
        self.runtime.spawn(plane.coordinator.keep_order());
        let greeter = self.peers.greeter().clone();
        let write = WriteService::new(plane.clone(), Some(router), greeter, WriteServiceConfig::default());
        let own = Arc::new(self.own_member(consensus, plane));
        let tail_config = TailServiceConfig { cluster_id: self.peers.directory().cluster_id(), ..Default::default() };
        let tail = TailService::new(tail_config, own.clone(), Some(consensus.event_log()));
        let version = tailwater_service::http::version_without_store(&self.version);
        let info = PortInfo { directory: self.peers.directory().clone(), version: Arc::new(move || version.clone()) };
        let port = PeerPort::new(info)
            .add_service(self.peers.service().into_server())
            .add_service(self.peers.comparison().into_server())
            .add_service(healing::service(consensus, &self.healing, &self.link).into_server())
            .add_service(
                self.standing_service(consensus).with_passes(config.pass_key.clone(), self.directory()).into_server(),
            );
        let workers = Some(self.workers.clone());
        let guard = guard::start(config, self.guarded_state(consensus), &self.health, self.runtime.handle());
        *self.served.lock() =
            Some(PeerServer::start(port, write, tail.clone(), &listeners, self.runtime.handle(), workers, guard)?);
        self.runtime.spawn(self.closed_links.clone().watch(self.peers.clone()));
        self.runtime.spawn(self.age(consensus).ask_others(self.link.clone()));
        self.runtime.spawn(self.inheritance.clone().keep_as_member(self.announced.id, self.directory()));
        self.runtime.spawn(catch_up(consensus.clone(), self.peers.clone(), self.link.clone(), self.health.clone()));
        Ok((own, tail))
    }

    /// Sets the source of the tail.
    pub(crate) fn serve_tail(&self, source: LocalSource) {
        assert!(self.source.set(source).is_ok(), "the source of the tail is set only once");
    }

    /// Sets the fanout whose load this member reports.
    pub(crate) fn tell_load_of(&self, fanout: Fanout) {
        assert!(self.fanout.set(fanout).is_ok(), "the fanout is set only once");
    }

    /// Returns the service that answers queries from members with empty data directories.
    fn standing_service(&self, consensus: &Consensus) -> StandingService {
        let standing = self.standing.clone();
        let is_caught_up = self.caught_up_check(consensus);
        let askers = self.askers.clone();
        let service = StandingService::new(move || Standing {
            state: State::Member { is_caught_up: is_caught_up() },
            ..standing.clone()
        });
        service.on_question(move |asker| askers.hear(asker))
    }

    /// Returns a function that says whether this member has applied every entry that it knew to be committed at first.
    fn caught_up_check(&self, consensus: &Consensus) -> impl Fn() -> bool + Send + Sync + use<> {
        let consensus = consensus.clone();
        let source = self.source.clone();
        let committed_at_start = OnceLock::new();
        move || {
            let status = consensus.status();
            // The replica reports no commit index before its first step.
            if status.committed > 0 {
                committed_at_start.get_or_init(|| status.committed);
            }
            let has_applied = committed_at_start.get().is_some_and(|committed| status.applied.0 >= *committed);
            source.get().is_some() && has_applied
        }
    }

    fn guarded_state(&self, consensus: &Consensus) -> MemberState {
        MemberState {
            consensus: consensus.clone(),
            directory: self.directory(),
            first_members: self.first_members.clone(),
            source: self.source.clone(),
            is_caught_up: Box::new(self.caught_up_check(consensus)),
            knows_auth: AtomicBool::new(false),
        }
    }

    /// Returns the guard of the peer port, once that is served.
    pub(crate) fn guard(&self) -> Option<Guard> {
        self.served.lock().as_ref()?.guard.clone()
    }

    fn own_member(&self, consensus: &Consensus, plane: &MemberPlane) -> OwnMember {
        OwnMember {
            announced: self.announced.clone(),
            first_peer_urls: self.first_members.iter().flat_map(|member| member.peer_urls.clone()).collect(),
            quota_bytes: self.quota_bytes,
            consensus: consensus.clone(),
            mirror: plane.mirror.clone(),
            peers: self.peers.clone(),
            snapshots: Snapshots::new(consensus.event_log()),
            rejected: self.rejected.clone(),
            age: self.age(consensus),
            closed_links: self.closed_links.clone(),
            health: self.health.clone(),
            inheritance: self.inheritance.clone(),
            leaderless_since: parking_lot::Mutex::default(),
            source: self.source.clone(),
            fanout: self.fanout.clone(),
            handlers: OnceLock::new(),
        }
    }

    /// Whether the cell has another member, or a fanout follows this one.
    pub(crate) fn knows_other_nodes(&self) -> bool {
        let has_readers = |server: &PeerServer| !server.tail.topology().reports().is_empty();
        self.directory().members().len() > 1 || self.served.lock().as_ref().is_some_and(has_readers)
    }

    /// Creates a router that sends this process's proposals and barriers to the leader.
    pub(crate) fn router(&self, plane: &Arc<MemberPlane>, consensus: &Consensus, config: &Config) -> Router {
        let router = Router::of_member(
            plane.clone(),
            Arc::new(consensus.clone()),
            self.peers.greeter().clone(),
            RouterConfig { link: config.link(), ..RouterConfig::new(config.request_timeout()) },
            self.handle().clone(),
        );
        router.look_after(consensus.leader_changes());
        router
    }

    /// Returns the runtime for streams to other nodes.
    pub(crate) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Returns the list of members.
    pub(crate) fn directory(&self) -> Arc<Directory> {
        self.peers.directory().clone()
    }

    /// Returns the members that are currently connected.
    pub(crate) fn active(&self) -> Vec<MemberId> {
        self.peers.active()
    }

    /// Returns a function that produces a warning if this member can reach its peers but no peer can reach it.
    pub(crate) fn unreached(&self) -> impl Fn() -> Option<String> + Send + 'static {
        let peers = self.peers.clone();
        let own = self.peers.greeter().member_id();
        move || {
            let directory = peers.directory();
            let is_unreached = !peers.active().is_empty() && !peers.is_reached();
            is_unreached.then(|| address::unreached(own, &directory.members(), &directory.peer_urls(own)))
        }
    }

    /// Closes the connections and streams to other nodes.
    pub(crate) fn stop(&self) {
        self.peers.stop();
        let Some(server) = self.served.lock().take() else { return };
        self.runtime.block_on(server.stop());
    }
}

/// Copies another member's state whenever the local replica requests it.
async fn catch_up(consensus: Consensus, peers: Peers, link: LinkConfig, health: Health) {
    let mut wanted = consensus.catch_up_wanted();
    loop {
        let Ok(wish) = wanted.wait_for(Option::is_some).await.map(|wish| *wish) else { return };
        let wish = wish.expect("just waited for");
        // Use a separate task: tokio panics if it can't start a thread, and the next attempt must still run.
        let copied = tokio::spawn(copy(consensus.clone(), peers.clone(), link.clone(), wish)).await;
        match copied.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => {
                tracing::info!(position = wish.position.0, "caught up with the state of another member");
                // The replica takes a moment to withdraw its request. Wait for that, so that the old request doesn't
                // trigger a second copy.
                let _ = tokio::time::timeout(COPY_PAUSE, wanted.wait_for(Option::is_none)).await;
            }
            Err(error) => {
                let detail = format!("{error:#}. It tries again");
                health.report(Condition::CopyFailed, Some(Specifics::default().detail(detail)));
                tokio::time::sleep(COPY_PAUSE).await;
            }
        }
    }
}

async fn copy(consensus: Consensus, peers: Peers, link: LinkConfig, wish: CatchUp) -> anyhow::Result<()> {
    let own = consensus.member_id();
    let directory = peers.directory();
    let mut sources: Vec<_> = directory.members().into_iter().filter(|member| member.id != own).collect();
    // The leader is the busiest member, so it is asked last.
    sources.sort_by_key(|member| member.id == wish.from);
    let urls: Vec<String> = sources.into_iter().flat_map(|member| member.peer_urls).collect();
    let log = consensus.event_log();
    let staging = tokio::task::spawn_blocking(move || log.staging()).await??;
    tracing::info!(
        position = wish.position.0,
        "copying the state of another member: the leader's log no longer has the entries that this member needs"
    );
    let config = CopyConfig { cluster_id: directory.cluster_id(), link, ..CopyConfig::new(own) };
    let staged = peers.copy_member_state(&urls, staging, wish.position, &config).await?;
    Ok(consensus.install(staged).await?)
}
