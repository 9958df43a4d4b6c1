//! The jumps of the revision that restores from other clusters have made.
//!
//! The clients of such keys know the other cluster's revisions. A jump leaves all of those below it, and the history of
//! the keys counts as compacted there. So these clients list again, while all others only see a gap.

use tailwater_api::cells::Span;
use tailwater_api::tenants::{self, Jump};

use crate::Revision;
use crate::cells::overlaps;

/// Members must agree on this, so changing it requires a new format level.
const SPANS_MAX: usize = 4096;

/// All jumps, oldest first. None is ever forgotten, because a quiet watch may resume long after a compaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Jumps(pub tenants::Jumps);

impl Eq for Jumps {}

impl Jumps {
    /// Adds the newest jump. If there are too many, the oldest are merged, which can only cancel more watches.
    pub fn add(&mut self, jump: Jump) {
        let jumps = &mut self.0.jumps;
        jumps.push(jump);
        while jumps.iter().map(|jump| jump.spans.len()).sum::<usize>() > SPANS_MAX {
            let oldest = jumps.remove(0);
            match jumps.first_mut() {
                Some(next) => {
                    next.before -= oldest.since - oldest.before;
                    next.spans = vec![covering(&[&oldest.spans[..], &next.spans].concat())];
                }
                None => jumps.push(Jump { spans: vec![covering(&oldest.spans)], ..oldest }),
            }
        }
    }

    /// The revision after the newest jump, or 0.
    #[must_use]
    pub fn newest(&self) -> Revision {
        Revision(self.0.jumps.last().map_or(0, |jump| jump.since))
    }

    /// Returns the revision below which the history of a range counts as compacted, or 0. The range is given as etcd's
    /// `key` and `range_end`.
    #[must_use]
    pub fn since(&self, key: &[u8], range_end: &[u8]) -> Revision {
        let is_affected = |jump: &&Jump| jump.spans.iter().any(|span| overlaps(span, key, range_end));
        Revision(self.0.jumps.iter().rfind(is_affected).map_or(0, |jump| jump.since))
    }

    /// Returns the revision that is `count` revisions before `revision`. Those that a jump has skipped don't count.
    #[must_use]
    pub fn back_from(&self, revision: i64, count: i64) -> i64 {
        let skip = |target: i64, jump: &Jump| {
            let is_between = target < jump.since && jump.since <= revision;
            if is_between { target.saturating_sub(jump.since - jump.before) } else { target }
        };
        self.0.jumps.iter().rfold(revision.saturating_sub(count), skip)
    }
}

/// Returns the smallest span that contains all `spans`.
fn covering(spans: &[Span]) -> Span {
    let start = spans.iter().map(|span| &span.start).min();
    let end = spans.iter().map(|span| &span.end).max_by_key(|end| (end.is_empty(), *end));
    Span { start: start.cloned().unwrap_or_default(), end: end.cloned().unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyRange;

    fn jump(prefix: &str, before: i64, since: i64) -> Jump {
        Jump { before, since, spans: vec![Span::from(&KeyRange::prefixed(prefix.to_owned().into()))] }
    }

    #[test]
    fn a_jump_affects_only_the_ranges_that_meet_its_keys() {
        let mut jumps = Jumps::default();
        jumps.add(jump("/a/", 10, 1000));
        jumps.add(jump("/b/", 1010, 2000));
        let ranges: [(&[u8], &[u8]); 4] = [(b"/a/x", b""), (b"/b/", b"/b0"), (b"/c/", b"/c0"), (b"/", b"0")];
        assert_eq!(ranges.map(|(key, end)| jumps.since(key, end).0), [1000, 2000, 0, 2000]);
    }

    #[test]
    fn skipped_revisions_do_not_count() {
        let mut jumps = Jumps::default();
        jumps.add(jump("/a/", 100, 1000));
        jumps.add(jump("/b/", 1010, 2000));
        assert_eq!([3, 5, 6, 15, 20].map(|count| jumps.back_from(2005, count)), [2002, 2000, 1009, 1000, 95]);
    }

    #[test]
    fn merged_jumps_still_cover_their_keys_and_gaps() {
        let mut jumps = Jumps::default();
        for number in 0..4100 {
            jumps.add(jump(&format!("/{number:04}/"), 100 * number + 1, 100 * number + 100));
        }
        assert_eq!(jumps.0.jumps.len(), SPANS_MAX);
        assert_eq!(jumps.since(b"/0000/key", b"").0, 500);
        assert_eq!(jumps.back_from(410_000, 4100), 0);
    }
}
