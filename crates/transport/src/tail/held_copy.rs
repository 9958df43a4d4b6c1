//! Keeps a reader from giving up its keys for a cluster that was founded empty.
//!
//! If all members come back without their disks, they found such a cluster, and a fanout has the last copy of the data.
//! So the reader treats its nodes as no source at all. It follows again once the members have data from a backup.

use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_model::{Cursor, HistoryId, Revision};

/// Why the reader leaves such a source.
pub(super) const FOUNDED_EMPTY: &str = "its cluster was founded empty, and this node keeps its keys";

/// What a reader would lose with its state. Clones share it. The default holds nothing.
#[derive(Clone, Debug, Default)]
pub struct HeldCopy(Arc<Mutex<Held>>);

#[derive(Debug, Default)]
struct Held {
    has_writes: bool,
    /// The last history that the reader has followed and that was founded empty. It returns if a restore is undone.
    own_founding: Option<HistoryId>,
}

impl HeldCopy {
    /// Records that the reader has everything up to `cursor`.
    pub(super) fn note(&self, cursor: Cursor) {
        let mut held = self.0.lock();
        held.has_writes = cursor.revision > Revision(1);
        if cursor.history.is_founded_empty() {
            held.own_founding = Some(cursor.history);
        }
    }

    /// Whether the reader has anything to lose.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.0.lock().has_writes
    }

    /// Whether the reader must not follow a source with this history.
    #[must_use]
    pub fn refuses(&self, history: HistoryId) -> bool {
        let held = self.0.lock();
        held.has_writes && history.is_founded_empty() && held.own_founding != Some(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_with_writes_refuses_only_a_new_empty_cluster() {
        let [own, empty] = [1, 2].map(|id| HistoryId(id).into_founded_empty());
        let restored = HistoryId(3);
        let copy = HeldCopy::default();
        let refused_at = |history, revision| {
            copy.note(Cursor { history, revision: Revision(revision), ..Cursor::default() });
            [own, empty, restored].map(|history| copy.refuses(history))
        };
        assert_eq!(refused_at(own, 1), [false; 3]);
        assert_eq!(refused_at(own, 2), [false, true, false]);
        assert_eq!(refused_at(restored, 9), [false, true, false], "the restore can be undone");
    }
}
