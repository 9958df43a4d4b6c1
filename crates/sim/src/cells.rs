//! Worlds of two to four cells behind one endpoint.
//!
//! The members (raft, the state machine, the event log and a fanout) run production code. So does the whole gateway,
//! down to the encoded gRPC messages, including batches, shared watches and probes. Every member routes calls, as do
//! two stateless gateways. The network is simulated, as is leader and replica discovery.
//!
//! A world has three phases. In the *storm*, nodes crash, pause, lag and are cut off, links lose responses, and streams
//! end. In some worlds, the last cell is added during this phase. Next, one cell stays unavailable, and requests that
//! don't involve it must still succeed. Finally, that cell returns, and the oracle compares all responses with what the
//! cells have applied.
//!
//! `oracle` lists the checks, `order` says which worlds keep real-time order across cells, and each `CellsBug` leaves out one rule of the protocol. At the end, quiet watchers must
//! outlive a compaction, their token and their shared watch (`BUG=QuietForgotten`, `BUG=SwapNeedsToken`). Resuming from
//! a compacted revision would hide such bugs, so only worlds with an even seed allow it.

mod accidents;
mod bugs;
mod catch_up;
mod clients;
mod crowd;
mod faults;
mod informer;
mod layout;
mod leases;
mod links;
mod moves;
mod network;
mod nodes;
mod oracle;
mod order;
mod plane;
mod polling;
mod probes;
mod tokens;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_plane::settling::RequestIds;
use tokio::time::{Instant, sleep};

pub use self::bugs::CellsBug;
use self::layout::Layout;
use self::moves::Moves;
pub use self::moves::{MovesBug, MovesReport, run_cell_moves};
use self::nodes::Node;
use self::oracle::Oracle;
use self::order::Ordered;
use crate::stage::Stage;
use crate::violation::{Guarantee, broken};
use crate::{Sink, Violation};

const CLIENTS: usize = 5;
/// How long the storm lasts, in virtual time.
const STORM_FOR: Duration = Duration::from_secs(4);
/// Time allowed for elections to finish, along with any calls that began during a fault.
const CALM_FOR: Duration = Duration::from_secs(4);
/// Timeout for anything that must eventually happen.
const PATIENCE: Duration = Duration::from_secs(30);

/// `None` means that a violation was reported.
type Done<T = ()> = Option<T>;

/// The result of a multi-cell simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CellsReport {
    /// The first guarantee that was violated.
    pub violation: Option<Violation>,
    /// Acknowledged writes.
    pub writes: u64,
    /// Lists that were compared with the history.
    pub lists: u64,
    /// Events that watchers have received.
    pub events: u64,
    /// Keys outside the home cell that were attached to a lease.
    pub leased: u64,
    /// Crashes, pauses, lags, network partitions, lost responses and ended streams.
    pub faults: u64,
    /// Watchers that a gateway has swapped to or from a shared watch.
    pub swaps: u64,
    /// Calls that a replica has served from a batch.
    pub batched: u64,
    /// Polling watchers that were required to get a follow-up after a write, without polling again.
    pub follow_ups: u64,
    /// How often a write had to be above the earlier writes of another cell.
    pub ordered: u64,
    /// How often that wasn't required, because one of the two cells had given up the other.
    pub excused: u64,
    /// A checksum of the final history.
    pub history: u64,
}

#[derive(Clone, Copy)]
enum Kind {
    Fixed { bug: Option<CellsBug>, has_accidents: bool },
    Moves { bug: Option<MovesBug>, has_accidents: bool },
}

/// The entire state of one world. No lock is held across an await, and only one thread takes the locks.
struct World {
    stage: Stage,
    bug: Option<CellsBug>,
    /// The cells' ranges before any of them has moved.
    layout: Layout,
    moves: Option<Moves>,
    ordered: Ordered,
    /// Whether cells lose data, in which case the oracle has no single history to check against.
    has_accidents: bool,
    /// Whether quiet watches can resume from a compacted revision. Disabled in half of the worlds without accidents,
    /// because resuming would hide bugs in which a gateway loses the progress of quiet watchers.
    resumes_quiet_watches: bool,
    nodes: Mutex<Vec<Node>>,
    /// Whether faults are being injected and clients are issuing new requests.
    is_stormy: AtomicBool,
    /// The number of cells that are known to be in the table.
    added: Mutex<usize>,
    /// The cell that stays unavailable after the storm.
    away: Mutex<Option<usize>>,
    /// Data from earlier home states, kept for a planted bug.
    memory: Mutex<bugs::Memory>,
    links: links::Links,
    request_ids: RequestIds,
    /// The newest token, once auth is enabled.
    token: Mutex<Option<String>>,
    oracle: Mutex<Oracle>,
}

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// # Errors
/// Fails if the temporary directory or the runtime can't be created.
pub fn run_cells(seed: u64, bug: Option<CellsBug>, sink: Option<Sink>) -> std::io::Result<CellsReport> {
    run_world(seed, Kind::Fixed { bug, has_accidents: false }, sink, World::report)
}

/// Runs a world in which cells are emptied, restored, rolled back and moved, and an operator repairs them.
///
/// # Errors
/// See [`run_cells`].
pub fn run_cell_accidents(seed: u64, bug: Option<CellsBug>, sink: Option<Sink>) -> std::io::Result<CellsReport> {
    run_world(seed, Kind::Fixed { bug, has_accidents: true }, sink, World::report)
}

fn run_world<R>(seed: u64, kind: Kind, sink: Option<Sink>, report: fn(&World) -> R) -> std::io::Result<R> {
    Stage::run(seed, sink, async |stage| {
        let (bug, moves, has_accidents) = match kind {
            Kind::Fixed { bug, has_accidents } => (bug, None, has_accidents),
            Kind::Moves { bug, has_accidents } => (None, Some(Moves::new(&stage, seed, bug)), has_accidents),
        };
        // Three cells cover all roles in a move: the home, the source and the target.
        let layout = Layout { cells: 2 + stage.index(if moves.is_some() { 2 } else { 3 }) };
        let world = Arc::new(World {
            nodes: Mutex::new(nodes::plan(&stage, layout)),
            ordered: Ordered::of(seed, kind),
            stage,
            bug,
            layout,
            moves,
            has_accidents,
            resumes_quiet_watches: has_accidents || seed.is_multiple_of(2),
            is_stormy: AtomicBool::new(true),
            added: Mutex::new(1),
            away: Mutex::default(),
            memory: Mutex::default(),
            links: links::Links::default(),
            request_ids: RequestIds::new(1),
            token: Mutex::default(),
            oracle: Mutex::new(Oracle::new(layout)),
        });
        let playing = async {
            if has_accidents {
                accidents::play(&world).await;
            } else if world.has_moves() {
                Box::pin(moves::play(&world)).await;
            } else {
                play(&world).await;
            }
        };
        world.executor.run(playing).await;
        for node in 0..world.node_count() {
            nodes::crash(&world, node);
        }
        report(&world)
    })
}

async fn play(world: &Arc<World>) {
    for node in 0..world.node_count() {
        nodes::start(world, node);
    }
    let at_first = world.layout.cells - usize::from(world.chance(300));
    if !layout::add_cells(world, at_first).await {
        return;
    }
    if at_first == world.layout.cells && world.chance(500) {
        tokens::enable_auth(world).await;
    }
    world.links.start_faults(world);
    clients::start(world, CLIENTS);
    crowd::start(world);
    informer::start(world);
    leases::start(world, &[100, 200]);
    let storm = async {
        faults::storm(world, STORM_FOR).await;
        world.is_stormy.store(false, Ordering::Relaxed);
    };
    let late = async {
        sleep(world.millis(0, 3000)).await;
        layout::add_cells(world, world.layout.cells).await
    };
    if let ((), false) = futures_util::future::join(storm, late).await {
        return;
    }
    // Every node must have discovered all cells before a cell becomes unavailable.
    sleep(CALM_FOR / 2).await;
    faults::send_away(world, world.index(world.layout.cells));
    sleep(CALM_FOR).await;
    probes::run(world).await;
    faults::heal(world);
    sleep(CALM_FOR).await;
    world.check_order_resumed();
    probes::run(world).await;
    crowd::probe_quiet_watchers(world).await;
    polling::probe(world).await;
    leases::settle(world).await;
    informer::settle(world).await;
}

/// Retries an attempt until it succeeds.
async fn insist<T>(world: &World, what: &str, attempt: impl AsyncFn() -> Result<T, String>) -> Done<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Ok(done) => return Some(done),
            Err(text) if Instant::now() > deadline => {
                world.judge(broken(Guarantee::Live, format!("{what}: {text}")));
                return None;
            }
            Err(text) => world.trace(|| format!("{what}: {text}")),
        }
        sleep(world.millis(50, 300)).await;
    }
}

impl Deref for World {
    type Target = Stage;

    fn deref(&self) -> &Stage {
        &self.stage
    }
}

impl World {
    fn is_stormy(&self) -> bool {
        self.is_stormy.load(Ordering::Relaxed)
    }

    fn has(&self, bug: CellsBug) -> bool {
        self.bug == Some(bug)
    }
}
