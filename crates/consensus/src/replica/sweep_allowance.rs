//! The allowance for the deletes with which a move sweeps its leftover copy.
//!
//! They make the store larger until a compaction drops them, and keys usually move because their cell is nearly full.
//! So deletes of keys that the cell doesn't own may exceed the quota. Each member derives their size from its own
//! index, so the allowance outlasts a restart, and a copy of the store has it too.

use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_eventlog::EventLog;
use tailwater_model::{CellTable, KeyRange};

pub(crate) struct SweepAllowance {
    cluster_id: u64,
    current: Mutex<Option<Arc<OfTable>>>,
}

struct OfTable {
    table: Arc<CellTable>,
    /// [`EventLog::finished_compactions`] at the last measurement, and the result. That includes the deletes that are
    /// still to come, so a sweep doesn't change it.
    measured: Mutex<Option<(u64, u64)>>,
}

impl SweepAllowance {
    pub(crate) fn new(cluster_id: u64) -> Self {
        Self { cluster_id, current: Mutex::default() }
    }

    /// Must be called with each new table before the next command is applied.
    pub(crate) fn follow(&self, table: Option<&Arc<CellTable>>) {
        let table = table.filter(|table| table.has_moves());
        let mut current = self.current.lock();
        if current.as_ref().map(|known| Arc::as_ptr(&known.table)) != table.map(Arc::as_ptr) {
            *current = table.map(|table| Arc::new(OfTable { table: table.clone(), measured: Mutex::default() }));
        }
    }

    /// Returns the allowance. The first call after a new table or a compaction visits the swept keys.
    pub(crate) fn bytes(&self, events: &EventLog) -> u64 {
        let Some(current) = self.current.lock().clone() else { return 0 };
        let Some(own) = current.table.slot_of(self.cluster_id) else { return 0 };
        let mut measured = current.measured.lock();
        let compactions = events.finished_compactions();
        measured.take_if(|(then, _)| *then != compactions);
        let measure = || {
            let foreign = current.table.split(&KeyRange::all()).into_iter().filter(|(owner, _)| *owner != own);
            (compactions, foreign.map(|(_, range)| events.delete_bytes(&range)).sum())
        };
        measured.get_or_insert_with(measure).1
    }
}
