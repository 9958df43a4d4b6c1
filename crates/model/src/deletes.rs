//! The delete summary, which records where and when keys were deleted. It survives compactions.
//!
//! A live key records when it was last written, but a deleted key leaves no trace. With the summary, a node can prove
//! that a range has had no events since a compacted revision. The summary is conservative: it may report a delete that
//! never happened, but it never misses one.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tailwater_api::tail as wire;

use crate::{Event, EventKind, Fact, KeyRange, Revision};

/// Maximum number of intervals. An isolated deleted key needs two: one for the key, and one for the gap after it.
const INTERVALS_MAX: usize = 16 << 10;
/// Longer keys are truncated, which widens their interval.
const KEY_BYTES_MAX: usize = 128;
/// If a record has more events than this, its deletes are merged into one interval, so that recording them is fast.
const RECORD_EVENTS_MAX: usize = 1024;
/// How long clients are expected to come back with revisions of a history that was given up. For that long,
/// compactions keep raising the floor.
pub const REUSE_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// The revision of the last delete in each key interval, covering all revisions above a floor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteSummary {
    /// Each interval extends from its key to the next interval's key. Revision 0 means that the interval has had no
    /// deletes.
    intervals: BTreeMap<Box<[u8]>, Revision>,
    floor: Revision,
    /// Each compaction raises the floor until this Unix time, in seconds.
    reused_until: u64,
    /// Whether [`DeleteSummary::end_reuse`] is still to come.
    is_reusing: bool,
}

impl DeleteSummary {
    /// Returns a summary that has no information at or below `floor`. The caller must record all later deletes.
    #[must_use]
    pub fn above(floor: Revision) -> Self {
        Self { floor, ..Self::default() }
    }

    /// At or below this revision, keys may have changed in ways that neither the summary nor the live keys show.
    #[must_use]
    pub fn floor(&self) -> Revision {
        self.floor
    }

    /// Returns an upper bound on the revision of the last delete in `range`. Only revisions above the floor are
    /// considered.
    #[must_use]
    pub fn last_in(&self, range: &KeyRange) -> Revision {
        self.intervals_in(range).fold(Revision(0), Revision::max)
    }

    /// Returns the last delete of each interval that overlaps `range`.
    pub fn intervals_in(&self, range: &KeyRange) -> impl Iterator<Item = Revision> {
        let later = self.intervals.range::<[u8], _>((Excluded(&range.start()[..]), Unbounded));
        let within = later.take_while(|(start, _)| !range.ends_before(start));
        within.map(|(_, revision)| *revision).chain([self.last_at(range.start())])
    }

    /// Records the deletes in `events`. It is safe to record an event twice, or late.
    pub fn note(&mut self, events: &[impl Borrow<Event>]) {
        for record in events.chunk_by(|one, other| one.borrow().revision() == other.borrow().revision()) {
            let revision = record[0].borrow().revision();
            let deletes = record.iter().map(Borrow::borrow).filter(|event| event.kind() == EventKind::Delete);
            let keys = deletes.map(Event::key);
            if record.len() <= RECORD_EVENTS_MAX {
                for key in keys {
                    self.note_keys(key, key, revision);
                }
            } else if let Some((first, last)) = keys.clone().min().zip(keys.max()) {
                self.note_keys(first, last, revision);
            }
        }
    }

    /// Records that revisions already seen by clients may now be reused for other events, for example after a restore.
    /// A client's revision is then ambiguous until a compaction has passed the highest reused revision. That revision
    /// is unknown, so for a fixed period, every compaction raises the floor.
    pub fn note_reuse(&mut self, compacted: Revision, now: SystemTime) {
        self.reused_until = self.reused_until.max(unix_seconds(now + REUSE_PERIOD));
        self.is_reusing = true;
        self.note_compaction(compacted, now);
    }

    /// Once the period of reuse is over, raises the floor to `revision`, the last one of that period. Compactions may
    /// lag by more than the period, so they alone don't pass the reused revisions. Returns whether the summary changed.
    pub fn end_reuse(&mut self, revision: Revision, now: impl FnOnce() -> SystemTime) -> bool {
        let ends = self.is_reusing && self.reuse_left(now()).is_zero();
        if ends {
            self.is_reusing = false;
            self.raise_floor(revision);
        }
        ends
    }

    /// Returns the fact that tells readers of reused revisions, if there have been any.
    #[must_use]
    pub fn reuse_fact(&self, compacted: Revision) -> Option<Fact> {
        (self.reused_until > 0).then_some(Fact::Reused { compacted, floor: self.floor, until: self.reused_until })
    }

    /// Adopts a source's [`Fact::Reused`].
    pub fn adopt_reuse(&mut self, floor: Revision, until: u64) {
        self.raise_floor(floor);
        self.reused_until = self.reused_until.max(until);
    }

    /// Returns how much longer compactions will keep raising the floor.
    #[must_use]
    pub fn reuse_left(&self, now: SystemTime) -> Duration {
        Duration::from_secs(self.reused_until.saturating_sub(unix_seconds(now)))
    }

    /// Records a compaction.
    pub fn note_compaction(&mut self, compacted: Revision, now: SystemTime) {
        if !self.reuse_left(now).is_zero() {
            self.raise_floor(compacted);
        }
    }

    /// Discards the information about revisions at or below `floor`.
    pub fn raise_floor(&mut self, floor: Revision) {
        self.floor = self.floor.max(floor);
    }

    fn last_at(&self, key: &[u8]) -> Revision {
        let mut earlier = self.intervals.range::<[u8], _>((Unbounded, Included(key)));
        earlier.next_back().map_or(Revision(0), |(_, revision)| *revision)
    }

    /// Records the keys from `first` through `last` as a single interval.
    fn note_keys(&mut self, first: &[u8], last: &[u8], revision: Revision) {
        let start: Box<[u8]> = first[..first.len().min(KEY_BYTES_MAX)].into();
        let end = end_after(last);
        let mut highest = revision.max(self.last_at(&start));
        if let Some(end) = &end {
            self.intervals.insert(end.clone(), self.last_at(end));
        }
        let within = (Excluded(&start), end.as_ref().map_or(Unbounded, Excluded));
        for (_, covered) in self.intervals.extract_if(within, |_, _| true) {
            highest = highest.max(covered);
        }
        self.intervals.insert(start, highest);
        if self.intervals.len() > INTERVALS_MAX {
            self.merge();
        }
    }

    /// Merges a quarter of the intervals into their predecessors. It chooses the narrowest: those whose two neighbours
    /// start with the longest common prefix. This way, a prefix with many deletes collapses into one interval, without
    /// affecting a quiet prefix next to it.
    fn merge(&mut self) {
        let intervals: Vec<_> = std::mem::take(&mut self.intervals).into_iter().collect();
        let shared = |at: usize| {
            let before = &intervals[at - 1].0;
            let after = &intervals[at + 1].0;
            before.iter().zip(after).take_while(|(one, other)| one == other).count()
        };
        let mut ranked: Vec<_> = (1..intervals.len() - 1).map(|at| (Reverse(shared(at)), at)).collect();
        let (narrowest, ..) = ranked.select_nth_unstable(intervals.len() / 4);
        let mut is_merged = vec![false; intervals.len()];
        for (_, at) in narrowest {
            is_merged[*at] = true;
        }
        let mut kept: Vec<(Box<[u8]>, Revision)> = Vec::with_capacity(intervals.len());
        for ((start, revision), is_merged) in intervals.into_iter().zip(is_merged) {
            match kept.last_mut().filter(|_| is_merged) {
                Some((_, before)) => *before = revision.max(*before),
                None => kept.push((start, revision)),
            }
        }
        self.intervals = kept.into_iter().collect();
    }
}

impl From<&DeleteSummary> for wire::DeleteSummary {
    fn from(summary: &DeleteSummary) -> Self {
        let intervals = summary.intervals.iter().map(|(start, revision)| wire::DeleteInterval {
            start: Bytes::copy_from_slice(start),
            revision: revision.0,
        });
        let DeleteSummary { floor, reused_until, is_reusing, .. } = *summary;
        Self { intervals: intervals.collect(), floor: floor.0, reused_until, is_reusing }
    }
}

impl From<wire::DeleteSummary> for DeleteSummary {
    fn from(wire::DeleteSummary { intervals, floor, reused_until, is_reusing }: wire::DeleteSummary) -> Self {
        let intervals = intervals.iter().map(|interval| (interval.start[..].into(), Revision(interval.revision)));
        Self { intervals: intervals.collect(), floor: Revision(floor), reused_until, is_reusing }
    }
}

/// Returns the exclusive end of the interval whose last key is `last`, or `None` if no key can follow it.
fn end_after(last: &[u8]) -> Option<Box<[u8]>> {
    if last.len() <= KEY_BYTES_MAX {
        return Some([last, &[0]].concat().into());
    }
    match KeyRange::prefixed(Bytes::copy_from_slice(&last[..KEY_BYTES_MAX])) {
        KeyRange::Span(_, end) => Some(end[..].into()),
        KeyRange::Key(_) | KeyRange::From(_) => None,
    }
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests;
