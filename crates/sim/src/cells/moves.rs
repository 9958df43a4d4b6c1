//! Worlds in which key ranges move between cells.
//!
//! Most of them have the clients and the storm of the other multi-cell worlds, while an operator begins, repeats and
//! cancels moves. Further faults hit the cells just after a step of a move. Leases expire, and their IDs are granted
//! again. Every move must end without a further command, and leave no copy. One last move without faults must not end
//! the streams that watch other keys.
//!
//! If the seed is a multiple of 3, a cell is instead lost during a move, and then replaced or removed. The checks of
//! `accidents` apply, and the repaired cluster must move keys again.
//!
//! `MovesBug` lists the planted bugs, such as `BUG=low-seal`. These worlds don't cover tenants' quotas, snapshots,
//! archives or `RangeStream`.

mod bugs;
mod calm;
mod links;
mod load;
pub(super) mod operator;
pub(super) mod record;
mod space;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures_util::future::join;
use tailwater_api::cells::{RangeMove, range_move::Phase};
use tokio::time::sleep;

pub use self::bugs::MovesBug;
pub(super) use self::calm::check_swept;
use super::faults::Fault;
use super::{
    CellsReport, Done, Kind, World, clients, crowd, faults, informer, layout, leases, nodes, run_world, tokens,
};
use crate::Sink;
use crate::stage::Stage;

/// A seed that is a multiple of this number has a repair instead of a storm.
const REPAIR_EVERY: u64 = 3;
/// Of the other seeds, one in this many has small stores.
const SMALL_EVERY: u64 = 5;
const CLIENTS: usize = 3;
const STORM_FOR: Duration = Duration::from_secs(2);
/// Time allowed for elections to finish, and for the delayed messages of the storm to arrive.
const CALM_FOR: Duration = Duration::from_millis(1500);

/// The result of a simulation in which ranges move.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MovesReport {
    /// The violation, if any, and what the clients have done.
    pub cells: CellsReport,
    /// Moves that gave their range to the target.
    pub switches: u64,
    /// Freezes that ended without a switch.
    pub thaws: u64,
    /// Moves that left their range with the source.
    pub cancels: u64,
    /// Repairs while a move was open, by its phase: copying, frozen, moved and cancelled.
    pub repairs: [u64; 4],
    /// Frames that a replica read from the log after a move had begun, and that didn't reach the log's end.
    pub partial_frames: u64,
    /// Emptied cells that got a table with the ranges that they had before a move.
    pub outdated_tables: u64,
    /// Home states that would have raised the revision of a rolled-back cell before it detached.
    pub early_home_states: u64,
}

/// What only the worlds with moves have.
pub(super) struct Moves {
    pub(super) bug: Option<MovesBug>,
    /// The longest time that a request of the mover is delayed during the storm, in milliseconds.
    delay_max: u64,
    /// The revision of the last seal, kept for a planted bug.
    sealed: AtomicI64,
    /// Whether the cells have a quota, which the home nearly fills; see `space`.
    has_small_stores: bool,
}

impl Moves {
    pub(super) fn new(stage: &Stage, seed: u64, bug: Option<MovesBug>) -> Self {
        let has_small_stores = seed % SMALL_EVERY == 3 && !seed.is_multiple_of(REPAIR_EVERY);
        Self { bug, delay_max: [0, 0, 20, 150][stage.index(4)], sealed: AtomicI64::new(0), has_small_stores }
    }
}

/// Runs a world in which key ranges move between cells.
///
/// # Errors
/// See [`super::run_cells`].
pub fn run_cell_moves(seed: u64, bug: Option<MovesBug>, sink: Option<Sink>) -> std::io::Result<MovesReport> {
    let kind = Kind::Moves { bug, has_accidents: seed.is_multiple_of(REPAIR_EVERY) };
    run_world(seed, kind, sink, |world| {
        let cells = world.report();
        world.oracle.lock().moves.report(cells)
    })
}

pub(super) async fn play(world: &Arc<World>) -> Done {
    for node in 0..world.node_count() {
        nodes::start(world, node);
    }
    layout::add_cells(world, world.layout.cells).await.then_some(())?;
    if world.has_small_stores() {
        space::fill(world).await?;
    } else if world.chance(60) {
        load::put_bulk(world).await?;
    }
    if world.chance(200) {
        tokens::enable_auth(world).await;
    }
    world.links.start_faults(world);
    clients::start(world, CLIENTS);
    if world.chance(500) {
        crowd::start(world);
    }
    informer::start(world);
    leases::start(world, &[100]);
    load::start(world);
    space::start_compactor(world);
    let storm = async {
        faults::storm(world, STORM_FOR).await;
        world.is_stormy.store(false, Ordering::Relaxed);
    };
    join(storm, operator::run(world)).await;
    sleep(CALM_FOR).await;
    operator::await_end(world).await?;
    if world.has_small_stores() {
        space::move_while_compacting(world).await?;
    }
    if world.chance(200) {
        operator::move_all(world, world.index(world.layout.cells)).await?;
    }
    calm::probe(world).await?;
    join(leases::settle(world), informer::settle(world)).await;
    check_swept(world, world.any_node(), &Vec::from_iter(0..world.layout.cells)).await
}

impl World {
    pub(super) fn has_moves(&self) -> bool {
        self.moves.is_some()
    }

    /// Sometimes injects a fault into the home, the source or the target just after a step of their move.
    fn follow_step_with_fault(self: &Arc<Self>, open: &RangeMove) {
        // A replica that lags from the first step on usually misses the whole move.
        let misses_move = open.phase() == Phase::Copying && self.chance(150);
        if self.has_accidents || !misses_move && !self.chance(60) {
            return;
        }
        let cell = [0, open.source, open.source, open.target][self.index(4)];
        let fault = if misses_move { Fault::Lag } else { faults::any(self) };
        let delay = self.millis(0, if misses_move { 0 } else { 30 });
        let world = self.clone();
        self.executor.spawn(None, async move {
            sleep(delay).await;
            if world.is_stormy() {
                faults::inject(&world, world.any_member(cell as usize), fault);
            }
        });
    }
}
