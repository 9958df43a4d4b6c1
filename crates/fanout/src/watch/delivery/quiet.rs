//! Decides whether a watch that starts below the compacted revision may continue, because it has missed nothing.
//!
//! This requires proof that the watched range has had no events since the start revision. Puts can be detected from the
//! live keys, and deletes from the delete summary. Without proof, the watch is cancelled as in etcd.

use std::sync::atomic::Ordering;

use tailwater_model::{CellTable, KeyRange, Revision};

use crate::hub::Hub;
use crate::store::Published;

/// Maximum number of keys to visit. Visiting them is far cheaper than having the client list the range again, but it
/// blocks a thread.
const KEYS_MAX: usize = 50_000;

/// Whether a range is known to have changed since a given revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Since {
    /// The range has had no events up to the published revision.
    Quiet,
    /// A key in the range was put, or a key in or near the range was deleted.
    Changed,
    /// The revision is at or below the delete summary's floor.
    Unknown,
    TooManyKeys,
}

impl Since {
    pub(crate) const ALL: [Self; 4] = [Self::Quiet, Self::Changed, Self::Unknown, Self::TooManyKeys];

    /// Determines whether `range` has changed at or after revision `start`.
    pub(super) fn of(published: &Published, range: &KeyRange, start: Revision) -> Self {
        let (floor, last_delete) = {
            let deletes = published.deletes.lock();
            (deletes.floor(), deletes.last_in(range))
        };
        let moved = published.snapshot.cells.as_deref().map_or(Revision(0), last_change);
        // No client resumes at revision 1. Clients watch from there only to learn the compacted revision.
        if start <= floor.max(moved).max(Revision(1)) {
            return Self::Unknown;
        }
        let live = published.keys.count(range);
        // For a single key that is live, the imprecise delete summary can be ignored. If the key was deleted, it has
        // been put again since, and the check for puts below detects that.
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

    /// The label value used in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quiet => "resumed",
            Self::Changed => "changed",
            Self::Unknown => "unknown",
            Self::TooManyKeys => "too_many_keys",
        }
    }
}

/// Whether a watch from `start` would go on, rather than be cancelled as compacted. For keys that this fanout doesn't
/// hold, it has no proof.
pub(crate) fn can_resume(hub: &Hub, range: &KeyRange, start: Revision) -> bool {
    let published = hub.published.load_full();
    let snapshot = &published.snapshot;
    let is_own = |table: &CellTable| {
        let (key, range_end) = range.to_etcd();
        table.owners(&key, &range_end).is_within(table.slot_of(hub.config.cluster_id))
    };
    let is_quiet = || {
        hub.resumes_quiet_watches.load(Ordering::Relaxed)
            && hub.scope.covers(range)
            && snapshot.cells.as_deref().is_none_or(is_own)
            && Since::of(&published, range, start) == Since::Quiet
    };
    start >= snapshot.moved_at(range) && (start >= snapshot.compacted || is_quiet())
}

/// Returns the last revision at which a cell was added, replaced or removed. Such a change adds and removes keys
/// without events.
fn last_change(table: &CellTable) -> Revision {
    Revision(table.cells().iter().map(|cell| cell.since).fold(table.message().version, i64::max))
}
