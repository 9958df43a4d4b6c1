//! The simulated processes: members and stateless gateways. A member's threads are scheduled whenever they might have
//! work to do.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tailwater_cells::Coordinator;
use tailwater_consensus::{Chosen, Consensus, ConsensusConfig, Parts, PeerTransport, SourceReady, assemble};
use tailwater_eventlog::LocalSource;
use tailwater_fanout::{Fanout, FanoutConfig, FanoutParts};
use tailwater_gateway::{Cells, Entry, Forwarder};
use tailwater_model::{Cursor, ForwardingSecret, Member as Listed, MemberId, Source as _};
use tailwater_plane::Plane as _;
use tailwater_raft_log::{SimDisk, SyncMode};
use tailwater_rpc::cors::AccessControl;
use tailwater_service::config::{ApiServerConfig, AutoCompaction};
use tailwater_service::server::{NoMembers, ServerParts};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::catch_up::CatchUp;
use super::layout::Layout;
use super::plane::SimPlane;
use super::{CellsBug, World};
use crate::member::listed;
use crate::stage::Stage;
use crate::violation::{Guarantee, broken};

const TICK: Duration = Duration::from_millis(100);
const ELECTION_TICKS: usize = 4;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// How often a stateless gateway reads the table of cells from its upstream cell.
const TABLE_INTERVAL: Duration = Duration::from_millis(300);

pub(super) struct Node {
    /// The cell that the node is a member of, or a gateway's upstream cell.
    pub(super) cell: usize,
    /// `None` for a stateless gateway.
    pub(super) disk: Option<SimDisk>,
    /// The number of times the node has started.
    pub(super) run: u64,
    pub(super) is_up: bool,
    pub(super) consensus: Option<Consensus>,
    /// Set whenever `consensus` is.
    pub(super) coordinator: Option<Coordinator>,
    pub(super) door: Option<(Door, Cells)>,
    bell: Arc<Notify>,
    /// Whether the member is cut off from the other members. Its clients and the routing nodes can still reach it.
    pub(super) is_cut: bool,
    /// Whether the member's fanout has stopped following the tail.
    pub(super) lags: bool,
    /// The member's peer URL, if it has changed.
    pub(super) moved_to: Option<String>,
}

/// The handler for a node's client port.
#[derive(Clone)]
pub(super) enum Door {
    Member(Entry, Fanout),
    Gateway(Forwarder),
}

pub(super) fn node(cell: usize, disk: Option<SimDisk>) -> Node {
    Node {
        cell,
        disk,
        run: 0,
        is_up: false,
        consensus: None,
        coordinator: None,
        door: None,
        bell: Arc::default(),
        is_cut: false,
        lags: false,
        moved_to: None,
    }
}

/// In most worlds, one cell has three members. The other cells have one, which is cheaper and has simpler failure
/// modes.
pub(super) fn plan(stage: &Stage, layout: Layout) -> Vec<Node> {
    let replicated = stage.index(layout.cells + 1);
    let members = (0..layout.cells).flat_map(|cell| vec![cell; if cell == replicated { 3 } else { 1 }]);
    let members = members.map(|cell| node(cell, Some(SimDisk::new(SyncMode::Honest))));
    members.chain([node(0, None), node(stage.index(layout.cells - 1), None)]).collect()
}

fn cluster_id(cell: usize) -> u64 {
    cell as u64 + 1
}

impl World {
    pub(super) fn node_count(&self) -> usize {
        self.nodes.lock().len()
    }

    /// Picks a node for a client. Skips the nodes of any cell that hasn't been added yet, because they still form a
    /// separate cluster.
    pub(super) fn any_node(&self) -> usize {
        let is_added = |node: &usize| self.nodes.lock()[*node].cell < *self.added.lock();
        std::iter::repeat_with(|| self.index(self.node_count())).find(is_added).expect("there is no end")
    }

    /// Returns one of the two stateless gateways, which come last in the node list.
    pub(super) fn any_gateway(&self) -> usize {
        self.node_count() - 1 - self.index(2)
    }

    pub(super) fn members(&self, cell: usize) -> Vec<usize> {
        let nodes = self.nodes.lock();
        (0..nodes.len()).filter(|at| nodes[*at].cell == cell && nodes[*at].disk.is_some()).collect()
    }

    pub(super) fn peer_url(&self, node: usize) -> String {
        self.nodes.lock()[node].moved_to.clone().unwrap_or_else(|| listed(node as u64 + 1).peer_urls.remove(0))
    }

    pub(super) fn any_member(&self, cell: usize) -> usize {
        let members = self.members(cell);
        members[self.index(members.len())]
    }

    /// Runs a task in a node's process. The task may create work for the member's threads.
    pub(super) fn spawn_in(&self, node: usize, task: impl Future<Output = ()> + Send + 'static) {
        let bell = self.nodes.lock()[node].bell.clone();
        self.executor.spawn(Some(node), async move {
            let mut task = pin!(task);
            poll_fn(|context| {
                bell.notify_one();
                task.as_mut().poll(context)
            })
            .await;
        });
    }
}

struct Wire {
    world: Weak<World>,
    from: usize,
}

impl PeerTransport for Wire {
    fn send(&self, to: MemberId, message: Bytes) {
        let world = self.world.upgrade().expect("the world outlives its tasks");
        let from = self.from;
        let to = usize::try_from(to.0).expect("a small ID") - 1;
        let run = world.nodes.lock()[to].run;
        world.clone().executor.spawn(None, async move {
            world.delay().await;
            let nodes = world.nodes.lock();
            // A connection closes when its process exits. The next process may belong to a restored cluster.
            let is_open = nodes[to].run == run && !nodes[from].is_cut && !nodes[to].is_cut;
            if let Some(consensus) = nodes[to].consensus.as_ref().filter(|_| is_open) {
                consensus.receive(&message);
                nodes[to].bell.notify_one();
            }
        });
    }

    fn set_members(&self, _members: &[Listed]) {}
}

/// Starts a node's process, unless it is already running.
pub(super) fn start(world: &Arc<World>, node: usize) {
    let (cell, disk) = {
        let it = &mut world.nodes.lock()[node];
        if std::mem::replace(&mut it.is_up, true) {
            return;
        }
        it.run += 1;
        (it.cell, it.disk.clone())
    };
    let Some(disk) = disk else { return world.spawn_in(node, run_gateway(world.clone(), node, cell)) };
    let members = world
        .members(cell)
        .into_iter()
        .map(|member| Listed { peer_urls: vec![world.peer_url(member)], ..listed(member as u64 + 1) })
        .collect();
    let config = ConsensusConfig {
        heartbeat_interval: TICK,
        election_ticks: ELECTION_TICKS,
        request_timeout: REQUEST_TIMEOUT,
        block_cache_bytes: 1 << 20,
        quota_bytes: world.quota_bytes(),
        ..ConsensusConfig::new(world.root.join(node.to_string()), MemberId(node as u64 + 1), cluster_id(cell), members)
    };
    let any = || world.random.lock().any();
    let chosen = Chosen { salt: any(), proposer_id: any(), history_id: any(), seed: any() };
    let wire = Wire { world: Arc::downgrade(world), from: node };
    let (consensus, parts, waiting) =
        match assemble(config, Arc::new(disk), Arc::new(wire), chosen, world.unix_seconds() * 1000) {
            Ok(assembled) => assembled,
            Err(error) => return world.judge(broken(Guarantee::Sound, format!("node {node} can't start: {error}"))),
        };
    let known = Arc::downgrade(world);
    let coordinator = Coordinator::new(consensus.clone());
    coordinator.connect(None, move |cell| Arc::new(SimPlane::to(known.clone(), node, cell)));
    world.nodes.lock()[node].consensus = Some(consensus);
    world.nodes.lock()[node].coordinator = Some(coordinator.clone());
    if world.keeps_order(node) {
        world.spawn_in(node, coordinator.keep_order());
    }
    world.spawn_in(node, async move {
        futures_util::future::join(coordinator.listen_to_home(), coordinator.contact_cells()).await;
    });
    world.executor.spawn(Some(node), Threads { world: world.clone(), node, cell, parts, waiting, read: None }.run());
}

/// Kills a node's process. A member's state reverts to the last flush.
pub(super) fn crash(world: &World, node: usize) {
    world.executor.kill(node);
    let it = &mut world.nodes.lock()[node];
    // Drop the routes, because they refer back to the node and would keep its database open.
    if let Some((_, cells)) = it.door.take() {
        cells.follow(None);
    }
    it.disk = it.disk.as_ref().map(SimDisk::kill);
    it.consensus = None;
    it.coordinator = None;
    it.is_up = false;
}

async fn run_gateway(world: Arc<World>, node: usize, cell: usize) {
    let forwarder = Forwarder::new(MESSAGE_BYTES_MAX, None);
    connect(&world, node, &forwarder, cell);
    let cells = Cells::over(&forwarder, cluster_id(cell));
    let mut unopened = Some(Door::Gateway(forwarder));
    loop {
        let member = world.any_member(cell);
        let shown = match &world.nodes.lock()[member].door {
            Some((Door::Member(_, fanout), _)) => Some(fanout.snapshot()),
            _ => None,
        };
        if let Some(shown) = shown {
            // A lagging member may not have the table of cells yet.
            let _ = cells.try_follow(shown.cells.clone());
            if let Some(door) = unopened.take() {
                open(&world, node, door, cells.clone());
            }
        }
        sleep(TABLE_INTERVAL).await;
    }
}

/// Opens a node's client port, and keeps the node in contact with the other cells.
fn open(world: &Arc<World>, node: usize, door: Door, cells: Cells) {
    world.nodes.lock()[node].door = Some((door, cells.clone()));
    let mut others = cells.others();
    let known = world.clone();
    world.spawn_in(node, async move { cells.run().await });
    world.spawn_in(node, async move {
        let mut connected = BTreeSet::new();
        loop {
            let now = others.borrow_and_update().clone();
            connected.retain(|id| now.iter().any(|(cell, _)| cell.cluster_id == *id));
            for (cell, forwarder) in now.iter().filter(|(cell, _)| connected.insert(cell.cluster_id)) {
                connect(&known, node, forwarder, usize::try_from(cell.cluster_id).expect("a small ID") - 1);
            }
            let Ok(()) = others.changed().await else { return };
        }
    });
}

fn connect(world: &Arc<World>, node: usize, forwarder: &Forwarder, cell: usize) {
    for member in world.members(cell) {
        let weak = Arc::downgrade(world);
        let world = move || weak.upgrade().expect("the world outlives its tasks");
        let (same_world, listening_world) = (world.clone(), world.clone());
        let serve = move |request| world().forward(member, request);
        let spawn = move |task| same_world().spawn_in(node, task);
        let is_listening = move || listening_world().nodes.lock()[member].door.is_some();
        forwarder.add_simulated(member as u64 + 1, &secret_of(member), serve, spawn, is_listening);
    }
    if !world.has(CellsBug::NeverTakenBack) {
        world.spawn_in(node, probe_replicas(forwarder.clone()));
    }
    if world.members(cell).len() > 1 {
        world.spawn_in(node, discover_leader(world.clone(), forwarder.clone(), cell));
    }
}

/// Lets a forwarder take back the replicas that it has left, as each round of discovery does.
async fn probe_replicas(forwarder: Forwarder) {
    loop {
        sleep(TABLE_INTERVAL).await;
        forwarder.probe_simulated();
    }
}

/// Tells a forwarder what the members know, one after the other. Some of them may be out of date.
async fn discover_leader(world: Arc<World>, forwarder: Forwarder, cell: usize) {
    for member in world.members(cell).into_iter().cycle() {
        sleep(TABLE_INTERVAL).await;
        let Some(consensus) = world.nodes.lock()[member].consensus.clone() else { continue };
        forwarder.set_log(consensus.known_log());
        forwarder.set_leader(Some(consensus.status().leader.0).filter(|leader| *leader != 0));
    }
}

fn secret_of(member: usize) -> ForwardingSecret {
    ForwardingSecret(format!("secret {member}").into())
}

struct Threads {
    world: Arc<World>,
    node: usize,
    cell: usize,
    parts: Parts,
    waiting: SourceReady,
    read: Option<ReadPlane>,
}

struct ReadPlane {
    source: LocalSource,
    /// How far the oracle has read the source.
    observed: Cursor,
    catch_up: Arc<CatchUp>,
    fanout: Fanout,
    parts: FanoutParts,
    is_open: bool,
}

impl Threads {
    async fn run(mut self) {
        let bell = self.world.nodes.lock()[self.node].bell.clone();
        let mut next_tick = Instant::now();
        loop {
            let _is_stirred = timeout_at(next_tick, bell.notified()).await;
            sleep(self.world.millis(0, 2)).await;
            let is_tick = Instant::now() >= next_tick;
            if is_tick {
                next_tick = Instant::now() + TICK;
            }
            if let Err(reason) = self.turn(is_tick) {
                return self.world.judge(broken(Guarantee::Sound, format!("node {} stopped: {reason}", self.node)));
            }
        }
    }

    fn turn(&mut self, is_tick: bool) -> Result<(), String> {
        self.parts.set_now(self.world.unix_seconds());
        self.parts.step_replica(is_tick)?;
        while self.parts.step_log()? {
            self.parts.step_replica(false)?;
        }
        while self.parts.step_apply()? {
            self.observe()?;
        }
        if !self.world.nodes.lock()[self.node].lags {
            self.serve();
        } else if let Some(read) = self.read.as_ref().filter(|_| self.world.has_moves()) {
            read.catch_up.begin();
        }
        if is_tick { self.parts.step_upkeep() } else { Ok(()) }
    }

    /// Passes the member's applied changes to the oracle, and builds the fanout once the cell is founded.
    fn observe(&mut self) -> Result<(), String> {
        if let Some(source) = self.waiting.poll() {
            let config = FanoutConfig {
                cluster_id: cluster_id(self.cell),
                member_id: self.node as u64 + 1,
                window_bytes_max: [2 << 10, 1 << 20][self.world.index(2)],
                progress_interval: Duration::from_millis(700),
                ..FanoutConfig::default()
            };
            let clock = Box::new(|| Instant::now().into_std());
            let catch_up = Arc::new(CatchUp::new(&self.world, source.clone()));
            let (fanout, parts) = tailwater_fanout::assemble(config, catch_up.clone(), clock);
            fanout.set_resumes_quiet_watches(self.world.resumes_quiet_watches);
            self.read =
                Some(ReadPlane { observed: source.tail.end(), source, catch_up, fanout, parts, is_open: false });
        }
        if let Some(read) = self.read.as_ref().filter(|_| self.world.has_moves()) {
            self.world.observe_facts(&read.source.tail.snapshot().1);
        }
        let Some(ReadPlane { source, observed, .. }) = self.read.as_mut().filter(|_| !self.world.has_accidents) else {
            return Ok(());
        };
        let frames = source.follow(*observed, usize::MAX, Duration::ZERO).map_err(|error| error.to_string())?;
        *observed = source.tail.end();
        self.world.observe(self.cell, &frames);
        Ok(())
    }

    fn serve(&mut self) {
        let Some(ReadPlane { catch_up, fanout, parts, is_open, .. }) = &mut self.read else { return };
        parts.step_tail(Duration::ZERO);
        if catch_up.is_under_way() {
            self.world.nodes.lock()[self.node].bell.notify_one();
        }
        parts.step_deliver();
        while parts.step_history() || parts.step_packing() {}
        if fanout.is_ready() && !std::mem::replace(is_open, true) {
            let parts = ServerParts {
                write_plane: Arc::new(SimPlane::new(&self.world, self.node, self.cell)),
                fanout: fanout.clone(),
                storage: None,
                members: Box::new(NoMembers),
                config: server_config(self.node, self.cell),
                forwarding_secret: secret_of(self.node),
                render_metrics: Box::new(String::new),
            };
            let entry = Entry::new(parts, None, None);
            let cells = entry.cells().clone();
            open(&self.world, self.node, Door::Member(entry, fanout.clone()), cells);
        }
    }
}

fn server_config(node: usize, cell: usize) -> ApiServerConfig {
    ApiServerConfig {
        cluster_id: cluster_id(cell),
        member_id: node as u64 + 1,
        request_bytes_max: MESSAGE_BYTES_MAX,
        txn_ops_max: 128,
        request_timeout: REQUEST_TIMEOUT,
        election_timeout: Duration::from_millis(400),
        slow_request: Duration::MAX,
        reported_version: "3.6.0".into(),
        quota_bytes: 0,
        access: AccessControl::default(),
        json_gateway: false,
        extensive_metrics: false,
        auto_compaction: AutoCompaction::Off,
        auth: super::tokens::config(),
    }
}
