//! A member's view of the other cells.

pub mod order;
mod shared_order;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::cells::{Cell, Links};
use tailwater_model::CellTable;
use tailwater_plane::Plane;
use tailwater_state::machine::Machine;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::shared_order::SharedOrder;
use crate::ConsensusConfig;

/// A function that connects to a cell's leader.
pub type Dial = Box<dyn Fn(&Cell) -> Arc<dyn Plane> + Send + Sync>;

/// The part of a member's shared state that concerns other cells. The apply thread and `tailwater_cells` keep it up to
/// date, and clients' calls wait for it.
pub struct CellsState {
    pub(crate) table: watch::Sender<Option<Arc<CellTable>>>,
    dial: OnceLock<Dial>,
    /// Whether the cell has a table of cells, and hasn't confirmed its identity with the other cells since this member
    /// started or was paused.
    unconfirmed: AtomicBool,
    /// A deadline that is only missed if the process was paused. Only set in a multi-cell cluster.
    runs_until: OnceLock<Mutex<Option<Instant>>>,
    /// What this leader's last round of contacts has found. A new table clears it.
    pub links: Mutex<Links>,
    /// The order of writes between cells.
    pub order: SharedOrder,
}

impl CellsState {
    pub(crate) fn new(machine: &Machine, config: &ConsensusConfig) -> Self {
        let order = SharedOrder::new(config);
        order.note(machine);
        Self {
            order,
            table: watch::Sender::new(machine.table().cloned()),
            dial: OnceLock::new(),
            unconfirmed: AtomicBool::new(machine.table().is_some()),
            runs_until: OnceLock::new(),
            links: Mutex::default(),
        }
    }

    /// Returns the table of cells, or `None` in a standalone cell.
    pub fn current_table(&self) -> Option<Arc<CellTable>> {
        self.table.borrow().clone()
    }

    /// Sets the function that connects to other cells. Only the first call has an effect. From then on, clients' calls
    /// wait for [`CellsState::confirm`].
    pub fn connect(&self, dial: Dial) {
        self.dial.get_or_init(|| dial);
    }

    /// Returns a connection to a cell's leader, or `None` before [`CellsState::connect`].
    pub fn dial(&self, cell: &Cell) -> Option<Arc<dyn Plane>> {
        self.dial.get().map(|dial| dial(cell))
    }

    /// Lets clients' calls pass, after a round of contacts that began while the cell was unconfirmed.
    pub fn confirm(&self) {
        self.unconfirmed.fetch_and(false, Ordering::Release);
    }

    /// Whether clients must wait, because the cell may have started on old disks, or may have been replaced or removed.
    #[inline]
    pub fn is_unconfirmed(&self) -> bool {
        self.was_paused() || self.unconfirmed.load(Ordering::Acquire) && self.dial.get().is_some()
    }

    fn was_paused(&self) -> bool {
        self.runs_until.get().is_some_and(|until| until.lock().is_some_and(|until| Instant::now() > until))
    }

    /// Records that the process is running. It is considered paused unless this is called again before `within` has
    /// elapsed.
    pub fn note_running(&self, within: Duration) {
        let until = Instant::now() + within;
        self.unconfirmed.fetch_or(self.was_paused(), Ordering::Release);
        *self.runs_until.get_or_init(Mutex::default).lock() = Some(until);
    }

    /// Disables pause detection, so that calls can proceed while the member shuts down.
    pub fn ignore_pauses(&self) {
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
