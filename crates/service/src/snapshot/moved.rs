//! The rows that a cell's snapshot leaves out once keys have moved between cells.
//!
//! etcd takes a key's version and create revision from its first row, and counts on from there. But the puts that copy
//! a key to another cell may skip versions, and may follow a delete. So a snapshot has only the last of a key's rows from
//! before its move, and none if that is a delete. The same goes for all rows of a key that the cell doesn't own.
//!
//! No live key is left out, because a cell's copy of a moving range may be the last one.

use std::collections::HashMap;

use tailwater_eventlog::{Backup, CopyError};
use tailwater_model::{CellTable, Event, EventKind, Revision};

/// The revisions and sub-revisions of the rows to leave out, in order.
#[derive(Default)]
pub(super) struct Omitted(Vec<(Revision, u32)>);

impl Omitted {
    /// Reads the whole backup. `table` must mark all other cells as left out.
    pub(super) fn find(backup: &Backup, table: &CellTable) -> Result<Self, CopyError> {
        let mut places = Vec::new();
        // An event doesn't name an earlier event of its own revision as its previous version.
        let mut of_revision = HashMap::new();
        let mut revision = Revision(0);
        let mut events = backup.events()?;
        while let Some(event) = events.next()? {
            let key = event.key();
            if event.revision() >= table.moved_at(key, &[]) && !table[table.owner(key)].is_left_out {
                continue;
            }
            if event.revision() > revision {
                revision = event.revision();
                of_revision = HashMap::new();
            }
            let place = (revision, event.sub());
            places.extend(of_revision.insert(key.to_vec(), place).or(event.prev()));
            if event.kind() == EventKind::Delete {
                places.push(place);
            }
        }
        places.sort_unstable();
        Ok(Self(places))
    }

    pub(super) fn contains(&self, event: &Event) -> bool {
        self.0.binary_search(&(event.revision(), event.sub())).is_ok()
    }
}
