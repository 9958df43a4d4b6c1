//! Starts a member. The order of the steps matters.

use std::sync::Arc;
use std::time::Instant;

use tailwater_config::Config;
use tailwater_consensus::first_start::Identity;
use tailwater_consensus::{Consensus, SourceReady, StartError};
use tailwater_data_dir::{DataDir, Locked, etcd_folder, etcd_marker, forced, log_label};
use tailwater_eventlog::LocalSource;
use tailwater_fanout::{Fanout, FanoutConfig};
use tailwater_gateway::Entry;
use tailwater_model::Position;
use tailwater_plane::Plane;
use tailwater_report::health::Condition;
use tailwater_report::metrics::Recorder;
use tailwater_report::telemetry;
use tailwater_service::auth::AuthDelegate;
use tailwater_service::server::ServerParts;
use tailwater_transport::ClusterReport;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::{MemberNode, tell_waiting};
use crate::clients::front::Front;
use crate::clients::shared::Shared;
use crate::host::{Host, bind_all, freshness};
use crate::peers::member_plane::MemberPlane;
use crate::peers::members::FromMember;
use crate::peers::own_member::Handlers;
use crate::peers::peer_side::PeerSide;
use crate::peers::{logins, maintenance, pacing};
use crate::roles::member_front::MemberFront;
use crate::roles::stalled_disk::StalledDisk;
use crate::roles::{archiving, checks, memory, mirroring, remedy};
use crate::startup::{alone, copied_disk, first_start, old_peers, wrong_disk};
use crate::upstream::Upstream;

/// Minimum size of a value that may be replaced in memory by a reference to the log. Replacing smaller values would
/// save too little memory.
const UNREAD_VALUE_BYTES_MIN: usize = 128;

impl MemberNode {
    /// Opens the storage, starts the write and read planes, and serves the other members, but not yet clients. Blocks
    /// until this member has a history ID, either from its data directory or from the newly founded cell. Returns
    /// `None` if this member has been removed from the cluster.
    ///
    /// # Errors
    /// Fails if a port is in use, the storage is unusable, or this member isn't allowed to start with an empty
    /// directory.
    pub(crate) fn build(config: &Config, shared: &Shared, data_dir: Locked) -> anyhow::Result<Option<Self>> {
        // 1. Bind all ports, so that a conflict is reported before anything is written.
        let health = &shared.health;
        let host = Host::bind(config, health)?;
        let peer_listeners = bind_all(&config.peer_listens, &config.tls.peer)?;

        // 2. If the directory is empty, found a new cluster or join an existing one.
        health.set(Condition::Starting, true);
        let (data_dir, waiting_port) =
            first_start::begin(data_dir, config, health, &peer_listeners, host.control.handle())?;
        // Forget what the first start waited for.
        health.set(Condition::Starting, true);
        let identity = data_dir.identity;
        etcd_folder::record(&config.data_dir);
        let metrics = telemetry::start_metrics(host.control.handle())?;
        log_start(config, &data_dir);
        host.control.block_on(copied_disk::check_note(config, identity))?;

        // 3. Start the replica. It receives no messages yet, so it can't vote or acknowledge entries while its disk is
        //    being checked.
        let peer = PeerSide::new(config, &data_dir, shared)?;
        let Some((consensus, source)) = start_replica(config, &host, &data_dir, &peer)? else { return Ok(None) };
        forced::record(&config.data_dir, config.force_new_cluster || config.has_left_force_flag)
            .inspect_err(|_| consensus.stop())?;
        etcd_marker::record(&config.data_dir, config.is_named_etcd);
        if shared.audit.is_on() {
            let audit = shared.audit.clone();
            consensus.on_lease_end(move |lease, cause| audit.write_lease_end(lease, cause));
        }
        if config.disarms_nospace {
            consensus.exempt_compactor();
        }
        check_disk(config, &host, &data_dir, &peer).inspect_err(|_| consensus.stop())?;
        check_later_members(config, &host, &data_dir, &peer).inspect_err(|_| consensus.stop())?;
        log_label::write(&config.data_dir, identity);

        // 4. Serve the other members, and wait for the history ID.
        if let Some(port) = waiting_port {
            port.close();
        }
        let mirror = mirroring::write_plane(config, identity, &consensus);
        let own_plane = Arc::new(MemberPlane::new(consensus.clone(), mirror.clone()));
        let router = peer.router(&own_plane, &consensus, config);
        let (own, tail) = peer.serve(config, &consensus, &own_plane, router.clone(), peer_listeners)?;
        checks::store::check(health, &consensus);
        checks::disk_space::check(health, config);
        checks::member::observe_replica(health, consensus.clone(), peer.peers().clone(), mirror.clone());
        checks::kept_data::check(health, config.data_dir.clone());
        let mut tasks = vec![AbortOnDropHandle::new(host.control.spawn(peer.watch_rejected(&consensus)))];
        let others = others(&data_dir);
        let telling = tell_waiting(&host, &consensus, &peer, &others);
        let Some(source) = unless_removed(source.wait())? else { return Ok(None) };
        drop(telling);
        if let Some(served) = &config.served {
            served.record();
        }

        // 5. Start the write plane.
        let mirroring = mirroring::start(config, &consensus, &mirror, &source)?;
        if mirroring.is_none() {
            own_plane.bypass_mirror();
        }
        peer.serve_tail(source.clone());
        let write_plane: Arc<dyn Plane> = Arc::new(router.clone());
        let reporting = consensus.clone();
        host.control.spawn(async move { reporting.report_tenants().await });

        // 6. Prepare for clients. `run` starts accepting them.
        let parts = Parts { config, identity, host: &host, peer: &peer, consensus: &consensus, source: &source };
        let front = parts.front(shared, metrics);
        let (described, readers) = (own.clone(), tail.topology().clone());
        front.describe_with(move || ClusterReport { readers: readers.reports(), ..described.describe() });
        // A separate stream on the clients' runtime saves their writes two thread switches.
        let read = config.roles.serves_clients().then(|| {
            let router = router.twin(host.clients.handle().clone());
            router.look_after(consensus.leader_changes());
            parts.start_read_plane(&front, Arc::new(router))
        });
        if let Some((_, entry)) = &read {
            front.show(entry.cells().clone());
            checks::observe_addresses(health, entry.cells().clone(), None);
        }

        // 7. Start serving fanouts, and start the remaining tasks.
        let state = logins::of_member(source.clone());
        let delegate = AuthDelegate::new(&config.auth, state, write_plane.clone(), config.request_timeout());
        let delegate = Arc::new(delegate);
        own.serve_with(Handlers {
            logins: logins::answer(delegate.clone()),
            jwts: logins::answer_jwts(delegate),
            maintainer: maintenance::own(consensus.clone(), config.api_server(identity)),
        });
        let replica = consensus.clone();
        let pacing =
            pacing::run(tail.clone(), config.transfer_rate_bytes, write_plane.clone(), move || replica.last_sync());
        let (told, is_quarantined) = watch::channel(false);
        checks::member::observe_alarms(health, source.clone(), peer.directory());
        checks::member::observe_serving(health, consensus.clone(), peer.age(&consensus));
        let age = peer.age(&consensus);
        checks::lag::check(health, config.election_timeout(), move || age.for_clients().0);
        checks::member::enforce(health, tail, read.clone(), told);
        let archiving = archiving::start(config, shared, write_plane.clone(), Arc::new(source.clone()))?;
        if let Some((fanout, entry)) = &read {
            front.show_window(fanout.clone());
            checks::observe_read_plane(shared, fanout.clone());
            let stalled_disk = StalledDisk {
                consensus: consensus.clone(),
                age: peer.age(&consensus),
                entry: entry.clone(),
                directory: peer.directory(),
                upstream: Upstream::new(config),
                clients: host.clients.handle().clone(),
            };
            tasks.push(AbortOnDropHandle::new(host.control.spawn(stalled_disk.run())));
            let watching = memory::watch(fanout.clone(), config.soft_memory_bytes);
            tasks.push(AbortOnDropHandle::new(host.control.spawn(watching)));
            tasks.push(AbortOnDropHandle::new(host.control.spawn(memory::warm_up(fanout.clone()))));
        }
        tasks.push(AbortOnDropHandle::new(peer.handle().spawn(pacing)));

        Ok(Some(Self {
            config: config.clone(),
            health: health.clone(),
            inheritance: shared.inheritance.clone(),
            identity,
            _tasks: tasks,
            archiving,
            is_quarantined,
            data_dir,
            others,
            consensus,
            coordinator: own_plane.coordinator.clone(),
            source,
            mirror,
            mirroring,
            write_plane,
            read,
            front,
            peer,
            host,
        }))
    }
}

/// The components needed to build a member's client side.
struct Parts<'a> {
    config: &'a Config,
    identity: Identity,
    host: &'a Host,
    peer: &'a PeerSide,
    consensus: &'a Consensus,
    source: &'a LocalSource,
}

impl Parts<'_> {
    fn front(&self, shared: &Shared, metrics: Recorder) -> Front {
        let Self { config, host, peer, consensus, source, .. } = *self;
        let plain = Arc::new(MemberFront::new(config, consensus, source));
        let front = Front::new(plain, metrics, config, shared, host.control.handle());
        let age = peer.age(consensus);
        let started = Instant::now();
        front.sample_with(move || freshness::export_age(&age.for_clients().0, started));
        front
    }

    fn start_read_plane(&self, front: &Front, write_plane: Arc<dyn Plane>) -> (Fanout, Entry) {
        let Self { config, identity, host, peer, consensus, source } = *self;
        let _inside = host.clients.enter();
        // Values that no client reads are kept only in the local event log. See docs/internals/design/0010.
        let fanout = FanoutConfig {
            unread_value_bytes_min: Some(UNREAD_VALUE_BYTES_MIN),
            is_beside_writes: true,
            ..config.fanout(identity)
        };
        let fanout = Fanout::start(fanout, Arc::new(source.clone()));
        config.set_up(&fanout);
        peer.tell_load_of(fanout.clone());
        let storage = Some(consensus.event_log());
        let render_metrics = Box::new(front.render_metrics());
        let members = Box::new(FromMember {
            tasks: maintenance::Sender { directory: peer.directory(), fanout: fanout.clone(), link: config.link() },
            own: (consensus.member_id(), maintenance::own(consensus.clone(), config.api_server(identity))),
        });
        let parts = ServerParts {
            write_plane,
            fanout: fanout.clone(),
            storage,
            members,
            config: config.api_server(identity),
            forwarding_secret: config.forwarding_secret.clone(),
            render_metrics,
        };
        (fanout, Entry::new(parts, None, Some(config.tls.client_dialer.clone())))
    }
}

fn log_start(config: &Config, data_dir: &DataDir) {
    tracing::info!(
        name = config.name,
        roles = config.roles.names().join(","),
        member_id = format!("{:x}", data_dir.identity.member_id),
        cluster_id = format!("{:x}", data_dir.identity.cluster_id),
        data_dir = %config.data_dir.display(),
        existing = data_dir.is_existing,
        version = env!("CARGO_PKG_VERSION"),
        reported_version = config.reported_version,
        "starting a tailwater server"
    );
}

/// Returns `None` if this member has been removed.
fn start_replica(
    config: &Config,
    host: &Host,
    data_dir: &DataDir,
    peer: &PeerSide,
) -> anyhow::Result<Option<(Consensus, SourceReady)>> {
    let _inside = host.control.enter();
    let prepare = |consensus: &Consensus| {
        alone::check(config, data_dir, &peer.directory().members(), consensus)?;
        let store = consensus.event_log();
        // The note is stored with the first batch. If a crash loses that batch, the store is empty at the next start.
        if config.expects_earlier_watchers && store.state().applied == Position(0) {
            store.note_reused_revisions();
        }
        Ok(())
    };
    unless_removed(Consensus::start_prepared(config.consensus(data_dir), peer.transport(), prepare))
}

fn unless_removed<T>(started: Result<T, StartError>) -> anyhow::Result<Option<T>> {
    match started {
        Ok(started) => Ok(Some(started)),
        Err(StartError::Removed) => Ok(None),
        Err(error) => Err(remedy::for_start(&error)),
    }
}

/// Fails if the disk belongs to another member, or is a copy of a running member's disk.
fn check_disk(config: &Config, host: &Host, data_dir: &DataDir, peer: &PeerSide) -> anyhow::Result<()> {
    let identity = data_dir.identity;
    let mut members = peer.directory().members();
    if members.iter().all(|member| member.id.0 != identity.member_id) {
        members.clone_from(&data_dir.members);
    }
    wrong_disk::check(config, identity, &members)?;
    host.control.block_on(copied_disk::check_listed(config, identity, &members, peer.peers()))
}

/// Fails if a member that has joined or moved since the first start is too old. Only the store knows of those.
fn check_later_members(config: &Config, host: &Host, data_dir: &DataDir, peer: &PeerSide) -> anyhow::Result<()> {
    let Identity { member_id, cluster_id } = data_dir.identity;
    let members = peer.directory().members();
    let later = members.iter().filter(|member| {
        member.id.0 != member_id && data_dir.members.iter().all(|first| first.peer_urls != member.peer_urls)
    });
    let checking = old_peers::check(config, later.collect(), |report| report.node.cluster_id == cluster_id);
    Ok(host.control.block_on(checking)?)
}

/// Formats the other members as name=URL pairs.
fn others(data_dir: &DataDir) -> String {
    let others = data_dir.members.iter().filter(|member| member.id.0 != data_dir.identity.member_id);
    let named = others.map(|member| format!("{}={}", member.name, member.peer_urls.join(",")));
    named.collect::<Vec<_>>().join(",")
}
