//! Proves from memory that a range has had no events since a revision.
//!
//! Puts show in the live keys, and deletes in the delete summary. With proof, a watch that starts below the window needs
//! no history, and one that starts below the compacted revision may continue. Without proof, the first reads history,
//! and the second is cancelled as in etcd.

use std::sync::atomic::Ordering;

use tailwater_model::{CellTable, HistoryPoint, KeyRange, Revision};

use super::first_of;
use crate::hub::Hub;
use crate::store::Published;
use crate::store::window::Piece;

/// Maximum number of changed keys to visit for a proof that they all changed within the window.
const CHANGED_KEYS_MAX: usize = 256;

/// Whether a range is known to have changed since a given revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Since {
    /// The range has had no events up to the published revision.
    Quiet,
    /// A key in the range was put, or a key in or near the range was deleted.
    Changed,
    /// The revision is at or below the delete summary's floor.
    Unknown,
}

impl Since {
    pub(crate) const ALL: [Self; 3] = [Self::Quiet, Self::Changed, Self::Unknown];

    /// Determines whether `range` has changed at or after revision `start`.
    pub(super) fn of(published: &Published, range: &KeyRange, start: Revision) -> Self {
        // No client resumes at revision 1. Clients watch from there only to learn the compacted revision.
        let Some(has_deletes) = has_deletes(published, range, start).filter(|_| start > Revision(1)) else {
            return Self::Unknown;
        };
        // For a single key that is live, the imprecise delete summary can be ignored. If the key was deleted, it has
        // been put again since, and the check for puts below detects that.
        let is_live_key = || matches!(range, KeyRange::Key(_)) && published.keys.count(range) == 1;
        if has_deletes && !is_live_key() {
            return Self::Changed;
        }
        if published.keys.changed_since(range, start).next().is_some() { Self::Changed } else { Self::Quiet }
    }

    /// The label value used in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quiet => "resumed",
            Self::Changed => "changed",
            Self::Unknown => "unknown",
        }
    }
}

/// Whether a key in or near `range` was deleted at or after `start`. Returns `None` if that is unknown.
fn has_deletes(published: &Published, range: &KeyRange, start: Revision) -> Option<bool> {
    let moved = published.snapshot.cells.as_deref().map_or(Revision(0), last_change);
    let mut deletes = published.deletes.lock();
    (start > deletes.summary().floor().max(moved)).then(|| deletes.last_in(range) >= start)
}

/// Answers a read that starts below the window, if `range` has no events there. The empty piece ends at the published
/// revision `to`, or where the window begins.
pub(super) fn skip(hub: &Hub, range: &KeyRange, from: HistoryPoint, to: Revision) -> Option<Piece> {
    let floor = hub.window.floor();
    if from.revision > floor {
        return None;
    }
    let published = hub.published.load();
    // Revision 1 has no events.
    let start = from.revision.max(Revision(2));
    let quiet_until = match Since::of(&published, range, start) {
        Since::Quiet => to,
        // The versions at a floor may be gone once it has moved.
        Since::Changed if is_quiet_until(&published, range, start, floor) && hub.window.floor() == floor => floor,
        Since::Changed | Since::Unknown => return None,
    };
    Some(Piece::new(Vec::new(), (quiet_until < to).then(|| first_of(quiet_until.next()))))
}

/// Whether `range` has had no events from `start` up to the window's `floor`.
fn is_quiet_until(published: &Published, range: &KeyRange, start: Revision, floor: Revision) -> bool {
    let mut changed = published.keys.changed_since(range, start);
    let mut at_floor = changed.by_ref().take(CHANGED_KEYS_MAX).filter_map(|key| key.live_revision_at(floor));
    floor <= published.revision()
        && has_deletes(published, range, start) == Some(false)
        && at_floor.all(|put| put < start)
        && changed.next().is_none()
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
