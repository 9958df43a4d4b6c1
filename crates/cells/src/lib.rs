//! What the leaders of several cells do together: they share the home state, order their writes, repair cells and move
//! keys.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! Start at [`Coordinator`]. Each member has one, which works only while that member leads. It changes its cell by
//! proposing *steps*, which `tailwater_state` applies. The program that hosts a member must:
//!
//! * pass it each `Command::Cells` and `Request::Cells`, through its [`Plane`]. The replica refuses both;
//! * tell it how to reach other cells ([`Coordinator::connect`]);
//! * run [`Coordinator::keep_order`], [`Coordinator::listen_to_home`] and [`Coordinator::contact_cells`].
//!
//! | module | job |
//! |---|---|
//! | `plane` | the way in, and what comes before each step |
//! | `member` | all that the other modules may do with the replica |
//! | `home_state` | serves and fetches the table, the compacted revision, users and ended leases |
//! | `contact` | finds out whether the other cells are the ones that the table means |
//! | `bounds` | sends and answers the messages that keep revisions in real-time order |
//! | `repair`, `replace`, `order_change` | the commands of `tailwater cells` that change the table |
//! | `mover`, `move_*` | moves a range of keys to another cell |
//!
//! No client's write passes through this crate. What such a write waits for is in [`tailwater_consensus::CellsState`],
//! which the apply thread and this crate keep up to date.
//!
//! # Invariants
//! * A step is proposed only after the cell has reached the format level that the step needs.
//! * After a start or a pause, a step from another node waits for the first round of contacts, as a client's write
//!   does.
//! * Nothing here must survive a restart. A new leader goes on from the replicated state.

mod bounds;
mod contact;
mod distant_revision;
mod home_state;
mod inspection;
mod member;
mod move_calls;
mod move_lag;
mod move_plan;
mod move_risks;
mod move_tasks;
mod mover;
mod order_change;
mod plan;
mod plane;
mod repair;
mod replace;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tailwater_api::cells::{Cell, MoveProgress, Point, Settings, Step, step::Change};
use tailwater_api::write::command::Command;
use tailwater_consensus::Consensus;
use tailwater_model::Position;
use tailwater_plane::{Plane, ProposeError};
use tailwater_state::ApplyError;

const ORDER_FEATURE: &str = "`cells order`";

/// A member's part in a cluster of several cells. Clones share their state.
#[derive(Clone)]
pub struct Coordinator {
    member: Consensus,
    work: Arc<Work>,
}

/// What a coordinator remembers between calls.
#[derive(Default)]
struct Work {
    /// The settings that the plan of a move compares.
    settings: OnceLock<Option<Settings>>,
    next_turn: AtomicU64,
    /// The leases requested by each caller of [`Coordinator::hear_home`], keyed by the caller's sequence number.
    wanted: Mutex<BTreeMap<u64, Vec<i64>>>,
    /// Held during a request to the home cell. Contains a sequence number and a position: the last response covered all
    /// callers with a lower sequence number, and was applied at that position.
    served: tokio::sync::Mutex<(u64, Position)>,
    /// The last log point that each cell has reported, keyed by the cell's cluster ID and `since`.
    points: Mutex<BTreeMap<(u64, i64), Point>>,
    /// Held during a repair.
    repairing: tokio::sync::Mutex<()>,
    /// What this member has done for the latest move that it drove.
    progress: Mutex<MoveProgress>,
    /// The ID of the last move for which this member was told that it may break locks.
    breaks_locks: AtomicU64,
}

impl Coordinator {
    /// Creates the coordinator of `member`. A member must have only one, or two repairs could run at once.
    #[must_use]
    pub fn new(member: Consensus) -> Self {
        Self { member, work: Arc::default() }
    }

    /// Sets the function that connects to the leader of any cell, and the settings that the plan of a move compares.
    /// Only the first call has an effect. The caller must then run [`Coordinator::contact_cells`].
    pub fn connect(&self, settings: Option<Settings>, dial: impl Fn(&Cell) -> Arc<dyn Plane> + Send + Sync + 'static) {
        self.work.settings.get_or_init(|| settings);
        self.state().connect(Box::new(dial));
    }
}

/// Runs a function on drop, including when a future is cancelled.
struct Finally<F: Fn()>(F);

impl<F: Fn()> Drop for Finally<F> {
    fn drop(&mut self) {
        self.0();
    }
}

fn command(change: Change) -> Command {
    Command::Cells(Box::new(Step { change: Some(change) }))
}

fn refused(reason: impl Into<String>) -> ProposeError {
    ApplyError::TableRefused(reason.into()).into()
}
