//! Keeps a reader from giving up writes that its cluster has lost by accident.
//!
//! If all members come back without their disks, they found an empty cluster. If a survivor is forced to continue alone,
//! it may lack the newest writes. If the members that it left behind return in its place, they lack all of its writes.
//! A fanout then has the last copy, so the reader treats such nodes as no source at all.
//! It does follow members that were restored from a backup or all rolled back, because those go back on purpose.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_model::{Cursor, Frame, HistoryId, Revision};

/// Why the reader leaves such a source.
pub(super) const LACKS_WRITES: &str = "its cluster lacks writes that this node has, so this node keeps its keys";

/// What a reader would lose with its state. Clones share it. The default holds nothing.
#[derive(Clone, Debug, Default)]
pub struct HeldCopy(Arc<Mutex<Held>>);

#[derive(Debug, Default)]
struct Held {
    reached: Cursor,
    /// Where the last write to the reader's keys was. Right after a transfer, that may be anywhere up to `reached`.
    written: Cursor,
    /// The histories whose writes the reader has had. One of them returns if a restore is undone.
    followed: BTreeSet<HistoryId>,
    /// The last history in which the reader has seen a write happen.
    last_written_in: HistoryId,
}

impl HeldCopy {
    /// Records that the reader has everything up to `cursor`, and then `frames`.
    pub(super) fn note(&self, cursor: Cursor, frames: &[Arc<Frame>]) {
        let mut held = self.0.lock();
        if held.reached != cursor {
            (held.reached, held.written) = (cursor, cursor);
        }
        for frame in frames {
            held.reached = held.reached.after(frame);
            if let Some(last) = frame.events.last() {
                held.written = Cursor { revision: last.revision(), ..held.reached };
                held.last_written_in = cursor.history;
            }
        }
        if held.has_writes() {
            held.followed.insert(cursor.history);
        }
    }

    /// Whether the reader has anything to lose.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.0.lock().has_writes()
    }

    /// Whether this history was founded empty, and isn't one whose writes the reader has had.
    #[must_use]
    pub fn is_emptied(&self, history: HistoryId) -> bool {
        history.is_founded_empty() && !self.0.lock().followed.contains(&history)
    }

    /// Whether the reader must not follow a source with this history.
    #[must_use]
    pub fn refuses(&self, history: HistoryId) -> bool {
        let held = self.0.lock();
        if held.followed.contains(&history) {
            return history != held.reached.history && held.has_survivors_writes();
        }
        let lacks_writes = history.is_founded_empty() || history.is_forced_without(held.written, held.reached);
        held.has_writes() && lacks_writes
    }
}

impl Held {
    fn has_writes(&self) -> bool {
        self.written.revision > Revision(1)
    }

    /// Whether the reader follows the survivor of `--force-new-cluster`, and has seen it take a write.
    fn has_survivors_writes(&self) -> bool {
        self.reached.history.is_forced() && self.last_written_in == self.reached.history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(history: HistoryId, revision: i64) -> Cursor {
        Cursor { history, revision: Revision(revision), ..Cursor::default() }
    }

    #[test]
    fn a_copy_with_writes_refuses_only_a_new_cluster_that_has_lost_them() {
        let [own, empty] = [1, 2].map(|id| HistoryId(id).into_founded_empty());
        let (restored, forced) = (HistoryId(3), HistoryId(4).into_forced(Revision(2), None));
        let copy = HeldCopy::default();
        let refused_at = |history, revision| {
            copy.note(at(history, revision), &[]);
            [own, empty, restored, forced].map(|history| copy.refuses(history))
        };
        assert_eq!(refused_at(own, 1), [false; 4]);
        assert_eq!(refused_at(own, 2), [false, true, false, false]);
        assert_eq!(refused_at(own, 3), [false, true, false, true]);
        assert_eq!(refused_at(forced, 7), [false, true, false, false]);
        assert_eq!(refused_at(restored, 9), [false, true, false, false], "the restore can be undone");
    }

    #[test]
    fn revisions_without_a_write_to_the_readers_keys_are_no_loss() {
        let copy = HeldCopy::default();
        copy.note(at(HistoryId(1), 2), &[Arc::new(Frame { revision: Revision(9), ..Frame::default() })]);
        copy.note(at(HistoryId(1), 9), &[]);
        assert!(!copy.refuses(HistoryId(2).into_forced(Revision(2), None)));
    }
}
