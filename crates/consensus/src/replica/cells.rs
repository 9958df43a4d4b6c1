//! A member's view of the other cells.

pub(crate) mod order;
mod shared_order;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::cells::{Cell, Links, MoveProgress, Point, Settings};
use tailwater_model::{CellTable, Position};
use tailwater_plane::Plane;
use tailwater_state::machine::Machine;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::shared_order::SharedOrder;
use crate::ConsensusConfig;

/// A function that connects to a cell's leader.
pub(crate) type Dial = Box<dyn Fn(&Cell) -> Arc<dyn Plane> + Send + Sync>;

/// What the program that hosts the member provides.
pub(crate) struct Host {
    pub(crate) dial: Dial,
    pub(crate) settings: Option<Settings>,
}

/// The part of a member's shared state that concerns other cells.
pub(crate) struct CellsState {
    pub(crate) table: watch::Sender<Option<Arc<CellTable>>>,
    pub(crate) next_turn: AtomicU64,
    /// The leases requested by each caller of `Cells::hear_home`, keyed by the caller's sequence number.
    pub(crate) wanted: Mutex<BTreeMap<u64, Vec<i64>>>,
    /// Held during a request to the home cell. Contains a sequence number and a position: the last response covered all
    /// callers with a lower sequence number, and was applied at that position.
    pub(crate) served: tokio::sync::Mutex<(u64, Position)>,
    pub(crate) host: OnceLock<Host>,
    /// Whether the cell has a table of cells, and hasn't confirmed its identity with the other cells since this member
    /// started or was paused.
    pub(crate) unconfirmed: AtomicBool,
    /// A deadline that is only missed if the process was paused. Only set in a multi-cell cluster.
    runs_until: OnceLock<Mutex<Option<Instant>>>,
    /// The last log point that each cell has reported, keyed by the cell's cluster ID and `since`.
    pub(crate) points: Mutex<BTreeMap<(u64, i64), Point>>,
    pub(crate) links: Mutex<Links>,
    /// Held during a repair.
    pub(crate) repairing: tokio::sync::Mutex<()>,
    /// What this member has done for the latest move that it drove.
    pub(crate) progress: Mutex<MoveProgress>,
    /// The ID of the last move for which this member was told that it may break locks.
    pub(crate) breaks_locks: AtomicU64,
    /// The addresses of nodes whose release doesn't support moves, and when each last called.
    pub(crate) older_nodes: Mutex<BTreeMap<IpAddr, Instant>>,
    pub(crate) order: SharedOrder,
}

impl CellsState {
    pub(crate) fn new(machine: &Machine, config: &ConsensusConfig) -> Self {
        let order = SharedOrder::new(config);
        order.note(machine);
        Self {
            order,
            table: watch::Sender::new(machine.table().cloned()),
            next_turn: AtomicU64::new(0),
            wanted: Mutex::default(),
            served: tokio::sync::Mutex::default(),
            host: OnceLock::new(),
            unconfirmed: AtomicBool::new(machine.table().is_some()),
            runs_until: OnceLock::new(),
            points: Mutex::default(),
            links: Mutex::default(),
            repairing: tokio::sync::Mutex::default(),
            progress: Mutex::default(),
            breaks_locks: AtomicU64::new(0),
            older_nodes: Mutex::default(),
        }
    }

    /// Whether clients must wait, because the cell may have started on old disks, or may have been replaced or removed.
    #[inline]
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.was_paused() || self.unconfirmed.load(Ordering::Acquire) && self.host.get().is_some()
    }

    fn was_paused(&self) -> bool {
        self.runs_until.get().is_some_and(|until| until.lock().is_some_and(|until| Instant::now() > until))
    }

    /// Records that the process is running. It is considered paused unless this is called again before `within` has
    /// elapsed.
    pub(crate) fn note_running(&self, within: Duration) {
        let until = Instant::now() + within;
        self.unconfirmed.fetch_or(self.was_paused(), Ordering::Release);
        *self.runs_until.get_or_init(Mutex::default).lock() = Some(until);
    }

    /// Disables pause detection, so that calls can proceed while the member shuts down.
    pub(crate) fn ignore_pauses(&self) {
        *self.runs_until.get_or_init(Mutex::default).lock() = None;
    }

    /// Publishes the state machine's table of cells and its revision.
    pub(crate) fn note(&self, machine: &Machine) {
        self.order.note(machine);
        let Some(table) = machine.table() else { return };
        if self.table.borrow().as_ref().is_none_or(|known| !Arc::ptr_eq(known, table)) {
            self.unconfirmed.fetch_or(self.table.borrow().is_none(), Ordering::Release);
            self.table.send_replace(Some(table.clone()));
            *self.links.lock() = Links::default();
        }
    }
}
