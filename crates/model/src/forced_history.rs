//! The ID of a history that `--force-new-cluster` has begun. It tells a fanout whether the survivor had all its writes.
//!
//! | bits, from the highest | content |
//! |---|---|
//! | 12 | `ffe` |
//! | 32 | the lowest bits of the survivor's revision, before it was raised |
//! | 8 | a digest of its last term if its log ended with unconfirmed writes, or else 0 |
//! | 12 | random |

use crate::{Cursor, HistoryId, Revision, Term};

const TAG: u64 = 0xffe;
const TAG_SHIFT: u32 = 52;
const REVISION_SHIFT: u32 = 20;
const REVISION_MASK: u64 = 0xffff_ffff;
const TERM_SHIFT: u32 = 12;
const TERM_MASK: u64 = 0xff;
const RANDOM_MASK: u64 = 0xfff;
/// A reader that was further behind the survivor than this can't tell that from being ahead.
const BEHIND_REVISIONS_MAX: u64 = 1 << 24;

impl HistoryId {
    /// The IDs from this one on say how their history began. Random ones are below it.
    pub const RESERVED_MIN: Self = Self(TAG << TAG_SHIFT);

    /// Returns the ID for a survivor that has reached `revision`. `unconfirmed` is the last term of its log, if that ends
    /// with writes that aren't known to be committed.
    #[must_use]
    pub fn into_forced(self, revision: Revision, unconfirmed: Option<Term>) -> Self {
        let revision = (revision.0.cast_unsigned() & REVISION_MASK) << REVISION_SHIFT;
        let term = unconfirmed.map_or(0, digest) << TERM_SHIFT;
        Self(Self::RESERVED_MIN.0 | revision | term | (self.0 & RANDOM_MASK))
    }

    /// Whether `--force-new-cluster` has begun this history.
    #[must_use]
    pub fn is_forced(self) -> bool {
        self.0 >> TAG_SHIFT == TAG
    }

    /// Whether this history was forced, and may lack a write of a reader that has `reached` that far in another one. The
    /// reader's last write is at `written`.
    #[must_use]
    pub fn is_forced_without(self, written: Cursor, reached: Cursor) -> bool {
        let highest = reached.revision.0.cast_unsigned().wrapping_add(BEHIND_REVISIONS_MAX);
        let below = highest.wrapping_sub(self.0 >> REVISION_SHIFT) & REVISION_MASK;
        let survivor = Revision(highest.wrapping_sub(below).cast_signed());
        // A later leader may have given the revisions of unconfirmed writes to other ones.
        let term = (self.0 >> TERM_SHIFT) & TERM_MASK;
        let is_same_log = [0, digest(written.term), digest(reached.term)].contains(&term);
        self.is_forced() && (written.revision > survivor || !is_same_log)
    }
}

/// Returns a number from 1 to 255.
fn digest(term: Term) -> u64 {
    term.0 % TERM_MASK + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(revision: i64, term: u64) -> Cursor {
        Cursor { revision: Revision(revision), term: Term(term), ..Cursor::default() }
    }

    #[test]
    fn only_a_write_above_the_survivors_revision_is_lacking() {
        for end in [5, (1 << 32) - 1, 1 << 32, 3_210_000_000_000] {
            let forced = HistoryId(u64::MAX).into_forced(Revision(end), None);
            let lacks = |written, reached| forced.is_forced_without(at(written, 7), at(reached, 8));
            assert!(!lacks(end, end) && !lacks(end - 3, end - 3) && !lacks(end, end + 64), "{end}");
            assert!(lacks(end + 1, end + 1) && lacks(end + 1_000_000_000, end + 1_000_000_000), "{end}");
            assert!(!forced.is_founded_empty());
        }
        assert!(!HistoryId(1).is_forced_without(at(9, 7), at(9, 7)), "a restore goes back on purpose");
    }

    #[test]
    fn unconfirmed_writes_of_an_earlier_leader_are_not_the_readers_writes() {
        let forced = HistoryId(1).into_forced(Revision(9), Some(Term(7)));
        let lacks = |written, reached| forced.is_forced_without(at(6, written), at(6, reached));
        assert!(!lacks(7, 7) && !lacks(6, 7) && !lacks(7, 8));
        assert!(lacks(8, 8));
    }
}
