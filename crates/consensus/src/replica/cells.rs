//! What a member knows of the other cells.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tailwater_model::{CellTable, Position};
use tailwater_state::machine::Machine;
use tokio::sync::watch;

use crate::plane::Plane;

/// The part of a member's shared state that is about other cells.
pub(crate) struct CellsState {
    pub(crate) table: watch::Sender<Option<Arc<CellTable>>>,
    pub(crate) home: Mutex<Option<Arc<dyn Plane>>>,
    pub(crate) next_ticket: AtomicU64,
    /// The leases that each caller of `Consensus::hear_home` wants, by its ticket.
    pub(crate) wanted: Mutex<BTreeMap<u64, Vec<i64>>>,
    /// Held while the home is asked. The last answer served all tickets below this number, at this position.
    pub(crate) served: tokio::sync::Mutex<(u64, Position)>,
}

impl CellsState {
    pub(crate) fn new(machine: &Machine) -> Self {
        Self {
            table: watch::Sender::new(machine.table().cloned()),
            home: Mutex::default(),
            next_ticket: AtomicU64::new(0),
            wanted: Mutex::default(),
            served: tokio::sync::Mutex::default(),
        }
    }

    /// Publishes the machine's table.
    pub(crate) fn note(&self, machine: &Machine) {
        let Some(table) = machine.table() else { return };
        if self.table.borrow().as_ref().is_none_or(|known| !Arc::ptr_eq(known, table)) {
            self.table.send_replace(Some(table.clone()));
        }
    }
}
