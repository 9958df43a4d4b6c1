//! Decides whether a watch that starts below the compacted revision may go on, because it has missed nothing.
//!
//! That needs proof that its range has had no event from its start on. The live keys show the puts, and the delete
//! summary the deletes. In doubt, the watch is cancelled as in etcd.

use tailwater_model::{CellTable, KeyRange, Revision};

use crate::store::Published;

/// Maximum number of keys to visit. The walk costs far less than the list that it saves, but it holds up a thread.
const KEYS_MAX: usize = 50_000;

/// What is known about a range since a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Since {
    /// It has had no event up to the published revision.
    Quiet,
    /// It has had a put, or a delete was within or near it.
    Changed,
    /// The revision is at or below the floor.
    Unknown,
    TooManyKeys,
}

impl Since {
    pub(crate) const ALL: [Self; 4] = [Self::Quiet, Self::Changed, Self::Unknown, Self::TooManyKeys];

    /// Finds out what has happened in `range` at `start` or later.
    pub(super) fn of(published: &Published, range: &KeyRange, start: Revision) -> Self {
        let (floor, last_delete) = {
            let deletes = published.deletes.lock();
            (deletes.floor(), deletes.last_in(range))
        };
        let moved = published.snapshot.cells.as_deref().map_or(Revision(0), last_change);
        // No client resumes at revision 1. People watch from there to learn the compacted revision.
        if start <= floor.max(moved).max(Revision(1)) {
            return Self::Unknown;
        }
        let live = published.keys.count(range);
        // A live key that was deleted has been put since, so the summary's rounding needn't count.
        let is_live_key = matches!(range, KeyRange::Key(_)) && live == 1;
        if last_delete >= start && !is_live_key {
            return Self::Changed;
        }
        if live > KEYS_MAX {
            return Self::TooManyKeys;
        }
        let mut keys = published.keys.live_range_after(range, None);
        if keys.any(|key| key.newest().revision() >= start) { Self::Changed } else { Self::Quiet }
    }

    /// The label in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quiet => "resumed",
            Self::Changed => "changed",
            Self::Unknown => "unknown",
            Self::TooManyKeys => "too_many_keys",
        }
    }
}

/// Returns the last revision at which a cell was added, replaced or removed. Keys come and go without events then.
fn last_change(table: &CellTable) -> Revision {
    Revision(table.cells().iter().map(|cell| cell.since).fold(table.message().version, i64::max))
}
