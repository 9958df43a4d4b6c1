//! Groups of watchers with the same range and options. Each event is matched and encoded once per group.
//!
//! There may be a million groups, most with one watcher and no events. Such a group takes a single small allocation,
//! which includes its range. Additional memory is allocated only while the group has events.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tailwater_model::{Event, Revision};
use triomphe::ThinArc;

use crate::watch::encode::{event_field_len, put_event_field};
use crate::watch::inbox::Inbox;
use crate::watch::registry::ShareBounds;

mod key;
pub(crate) mod recent;

pub(crate) use key::{GroupKey, KeyView, Kind};

/// Maximum number of dropped revision ranges that a group tracks. Beyond this limit, neighbouring ranges are merged,
/// which only means a longer scan for a lagging watcher.
const DROPPED_MAX: usize = 4;
/// Approximate memory overhead per chunk.
const CHUNK_OVERHEAD_BYTES: usize = 192;

/// The matching events of one or more whole revisions, encoded as fields of a watch response.
#[derive(Debug)]
pub(crate) struct Chunk {
    bytes: Bytes,
    marks: Vec<Mark>,
    /// When the chunk's oldest event was applied, according to the local clock.
    committed: Instant,
}

/// The end of a revision in a chunk.
#[derive(Clone, Copy, Debug)]
struct Mark {
    revision: Revision,
    /// The byte offset at which the revision's events end.
    end: u32,
    /// Number of events in the chunk up to that offset.
    events: u32,
}

impl Chunk {
    fn first(&self) -> Revision {
        self.marks[0].revision
    }

    /// The chunk's last revision.
    pub(crate) fn last(&self) -> Revision {
        self.marks[self.marks.len() - 1].revision
    }

    /// Approximate memory use, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + CHUNK_OVERHEAD_BYTES
    }
}

/// The result of reading a group's shared chunks for one watcher.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Take {
    /// No events remain up to the requested revision.
    Drained,
    /// Events were appended to the output.
    Taken(Taken),
    /// The next events are not in the shared chunks. Replay them from this revision on.
    Missed(Revision),
    /// The next revision alone exceeds the size limit.
    TooLarge(Revision),
}

/// Describes the events that were appended to the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Taken {
    pub(crate) bytes: usize,
    pub(crate) events: usize,
    /// The last revision included.
    pub(crate) last: Revision,
    /// There are no more matching events up to this revision, which is at least `last`.
    pub(crate) covered: Revision,
    /// When the oldest included event was applied.
    pub(crate) committed: Instant,
}

/// The encoded size of a revision's matching events. One watcher measures it, and the others reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Measured {
    pub(crate) revision: Revision,
    pub(crate) with_prev: bool,
    pub(crate) bytes: usize,
}

/// Data that a group needs only while it has events to share.
#[derive(Debug, Default)]
struct Recent {
    chunks: VecDeque<Chunk>,
    /// Ranges of revisions (first, last) whose matching events are not in `chunks`, in ascending order.
    dropped: Vec<(Revision, Revision)>,
    measured: Option<Measured>,
}

/// A group's watchers, by stream and watch ID.
type Crowd = BTreeMap<(u64, i64), Arc<Inbox>>;

/// The watchers to wake.
#[derive(Clone, Debug)]
enum Members {
    One(Arc<Inbox>, i64),
    /// Has a separate lock, so that the tail thread never waits while thousands of watchers are woken.
    Many(Arc<Mutex<Crowd>>),
}

#[derive(Debug)]
struct State {
    members: Members,
    /// All batches after this revision were matched against the group. Their matches are in the recent chunks or
    /// recorded as dropped.
    since: Revision,
    recent: Option<Box<Recent>>,
}

/// A reference to a group, shared by its watchers and the registry. The key's bytes follow the group in the same
/// allocation.
#[derive(Clone, Debug)]
pub(crate) struct SharedGroup(ThinArc<Group, u8>);

impl SharedGroup {
    /// Creates a group with one watcher.
    pub(crate) fn new(key: &GroupKey, since: Revision, watch_id: i64, inbox: &Arc<Inbox>) -> Self {
        Self(ThinArc::from_header_and_slice(Group::new(key.flags, since, watch_id, inbox), &key.bytes))
    }

    pub(crate) fn key(&self) -> KeyView<'_> {
        KeyView { bytes: &self.0.slice, flags: self.flags }
    }

    /// Whether both references point to the same group.
    pub(crate) fn is(&self, other: &Self) -> bool {
        std::ptr::eq(self.0.ptr(), other.0.ptr())
    }
}

impl Deref for SharedGroup {
    type Target = Group;

    fn deref(&self) -> &Group {
        &self.0.header.header
    }
}

/// A watcher group's state, excluding its key.
#[derive(Debug)]
pub(crate) struct Group {
    /// A leaf lock, held only for a few instructions or to clone chunk references.
    state: Mutex<State>,
    /// Number of watchers. Only modified while holding the registry's lock.
    pub(crate) watchers: AtomicU32,
    flags: u8,
    /// Set while the group is in the delivery worker's list.
    marked: AtomicBool,
}

impl Group {
    fn new(flags: u8, since: Revision, watch_id: i64, inbox: &Arc<Inbox>) -> Self {
        let members = Members::One(inbox.clone(), watch_id);
        Self {
            state: Mutex::new(State { members, since, recent: None }),
            watchers: AtomicU32::new(1),
            flags,
            marked: AtomicBool::new(false),
        }
    }

    /// Adds a watcher to the group.
    pub(crate) fn join(&self, watch_id: i64, inbox: &Arc<Inbox>) {
        let mut state = self.state.lock();
        if let Members::One(first, first_id) = &state.members {
            let first = ((first.stream(), *first_id), first.clone());
            state.members = Members::Many(Arc::new(Mutex::new(BTreeMap::from([first]))));
        }
        let Members::Many(members) = &state.members else { unreachable!("made so above") };
        let members = members.clone();
        drop(state);
        members.lock().insert((inbox.stream(), watch_id), inbox.clone());
    }

    /// Removes a watcher, which must not be the last one in the group.
    pub(crate) fn leave(&self, watch_id: i64, inbox: &Inbox) {
        let members = {
            let mut state = self.state.lock();
            match &state.members {
                Members::Many(members) => members.clone(),
                // Another watcher has acquired the group but hasn't joined it yet.
                Members::One(..) => {
                    state.members = Members::Many(Arc::default());
                    return;
                }
            }
        };
        members.lock().remove(&(inbox.stream(), watch_id));
    }

    fn members(&self) -> Members {
        self.state.lock().members.clone()
    }

    /// Marks the group for waking. Returns `true` for the first call since the last [`Group::wake`].
    pub(crate) fn mark(&self) -> bool {
        !self.marked.swap(true, Ordering::SeqCst)
    }

    /// Marks the watchers as ready for the events up to `revision`, and passes their streams to `wake`.
    pub(crate) fn wake(&self, revision: Revision, mut wake: impl FnMut(&Arc<Inbox>)) {
        // Clear the mark first, so that any later batch marks the group again.
        self.marked.store(false, Ordering::SeqCst);
        let mut tell = |inbox: &Arc<Inbox>, watch_id| {
            inbox.note_ready(watch_id, revision);
            wake(inbox);
        };
        match self.members() {
            Members::One(inbox, watch_id) => tell(&inbox, watch_id),
            Members::Many(members) => {
                for ((_, watch_id), inbox) in &*members.lock() {
                    tell(inbox, *watch_id);
                }
            }
        }
    }

    /// Appends shared chunks. The tail thread calls this before it publishes their revisions.
    pub(crate) fn append(&self, chunks: Vec<Chunk>, dropped: Option<(Revision, Revision)>) {
        if chunks.is_empty() && dropped.is_none() {
            return;
        }
        let mut state = self.state.lock();
        let recent = state.recent.get_or_insert_default();
        recent.chunks.extend(chunks);
        if let Some(range) = dropped {
            recent.drop_range(range);
        }
    }

    /// Drops the chunks that end at or below `last`. Lagging watchers read those events from the window.
    pub(crate) fn drop_until(&self, last: Revision) {
        let mut state = self.state.lock();
        let Some(recent) = &mut state.recent else { return };
        while let Some(chunk) = recent.chunks.pop_front_if(|chunk| chunk.last() <= last) {
            recent.drop_range((chunk.first(), chunk.last()));
        }
        if recent.chunks.is_empty() {
            recent.chunks = VecDeque::new();
        }
    }

    /// Drops all chunks. Events up to `to` must then be replayed.
    pub(crate) fn reset(&self, from: Revision, to: Revision) {
        let mut state = self.state.lock();
        let recent = state.recent.get_or_insert_default();
        let first = recent.chunks.front().map_or(from, Chunk::first).min(from);
        recent.chunks.clear();
        if first <= to {
            recent.drop_range((first, to));
        }
    }

    /// Collects events from the shared chunks for one watcher, from revision `next` through the published revision
    /// `to`. Appends at most `bytes_max` bytes to `slices`, as whole revisions and by reference.
    pub(crate) fn take(&self, next: Revision, to: Revision, bytes_max: usize, slices: &mut Vec<Bytes>) -> Take {
        if next > to {
            return Take::Drained;
        }
        let mut state = self.state.lock();
        if next <= state.since {
            return Take::Missed(next);
        }
        let Some(recent) = &state.recent else { return Take::Drained };
        let take = recent.take(next, to, bytes_max, slices);
        if let Take::Taken(Taken { last, .. }) = take {
            state.forget(last.next());
        } else {
            state.forget(next);
        }
        take
    }

    /// Whether a watcher at `next` has received all events up to the published revision `to`.
    pub(crate) fn is_drained(&self, next: Revision, to: Revision) -> bool {
        // With a limit of zero bytes, no events are taken.
        self.take(next, to, 0, &mut Vec::new()) == Take::Drained
    }

    pub(crate) fn measured(&self, revision: Revision, with_prev: bool) -> Option<usize> {
        let measured = self.state.lock().recent.as_ref()?.measured;
        measured.filter(|m| m.revision == revision && m.with_prev == with_prev).map(|m| m.bytes)
    }

    pub(crate) fn set_measured(&self, measured: Measured) {
        self.state.lock().recent.get_or_insert_default().measured = Some(measured);
    }
}

impl State {
    /// Frees the recent data if the group has one watcher and all of the data precedes that watcher's `next` revision.
    fn forget(&mut self, next: Revision) {
        let (Members::One(..), Some(recent)) = (&self.members, &self.recent) else { return };
        // Dropped ranges are sorted by start revision, and may overlap.
        let last = recent.dropped.iter().map(|(_, last)| *last).chain(recent.chunks.back().map(Chunk::last)).max();
        let last = last.max(recent.measured.map(|measured| measured.revision));
        if last.is_none_or(|last| last < next) {
            // If a second watcher joins with an earlier start revision, it gets a miss and reads from the window.
            self.since = self.since.max(last.unwrap_or(self.since));
            self.recent = None;
        }
    }
}

impl Recent {
    fn take(&self, next: Revision, to: Revision, bytes_max: usize, slices: &mut Vec<Bytes>) -> Take {
        let dropped = self.dropped.iter().find(|(_, last)| *last >= next).map(|(first, _)| (*first).max(next));
        let end = dropped.filter(|first| *first <= to).map_or(to, |first| Revision(first.0 - 1));
        let mut taken: Option<Taken> = None;
        let begin = self.chunks.partition_point(|c| c.last() < next);
        for chunk in self.chunks.iter().skip(begin) {
            let before = taken.map_or(0, |taken| taken.bytes);
            let from = chunk.marks.partition_point(|m| m.revision < next);
            let upto = chunk.marks.partition_point(|m| m.revision <= end);
            let (start, skipped) = from.checked_sub(1).map_or((0, 0), |i| (chunk.marks[i].end, chunk.marks[i].events));
            let fits = |m: &Mark| before + (m.end - start.min(m.end)) as usize <= bytes_max;
            let fitting = chunk.marks[..upto].partition_point(fits);
            if from >= upto {
                break;
            }
            if fitting <= from {
                return taken.map_or(Take::TooLarge(chunk.marks[from].revision), Take::Taken);
            }
            let mark = chunk.marks[fitting - 1];
            slices.push(chunk.bytes.slice(start as usize..mark.end as usize));
            let so_far = taken.insert(Taken {
                bytes: before + (mark.end - start) as usize,
                events: taken.map_or(0, |taken| taken.events) + (mark.events - skipped) as usize,
                last: mark.revision,
                covered: mark.revision,
                committed: taken.map_or(chunk.committed, |taken| taken.committed),
            });
            if fitting < upto {
                return Take::Taken(*so_far);
            }
        }
        match (taken, dropped) {
            (Some(taken), _) => Take::Taken(Taken { covered: end, ..taken }),
            (None, Some(first)) if first <= to => Take::Missed(first),
            (None, _) => Take::Drained,
        }
    }

    fn drop_range(&mut self, range: (Revision, Revision)) {
        self.dropped.push(range);
        self.dropped.sort_unstable();
        if self.dropped.len() > DROPPED_MAX {
            // Merge the two ranges that are closest together. Merging across a long period without events would make a
            // watcher that was idle during that period appear to have fallen behind the compacted revision.
            let gap = |i: &usize| self.dropped[*i].0.0 - self.dropped[*i - 1].1.0;
            let at = (1..self.dropped.len()).min_by_key(gap).expect("there are several");
            let (_, last) = self.dropped.remove(at);
            self.dropped[at - 1].1 = self.dropped[at - 1].1.max(last);
        }
    }
}

/// Builds one group's chunks for the batch that is being matched.
#[derive(Debug, Default)]
pub(crate) struct ChunkBuilder {
    done: Vec<(Bytes, Vec<Mark>)>,
    buffer: BytesMut,
    marks: Vec<Mark>,
    /// Set if a revision is larger than a chunk, or a previous value is not in memory. Watchers read the batch from the
    /// window, starting at this revision.
    dropped_from: Option<Revision>,
}

impl ChunkBuilder {
    /// Adds an event. Events must be added in order.
    pub(crate) fn push(&mut self, event: &Event, prev: Option<&Event>, bounds: &mut ShareBounds) {
        // Offsets are kept in 32 bits.
        let chunk_bytes = bounds.chunk_bytes.min(1 << 30);
        if self.dropped_from.is_some() {
            return;
        }
        let revision = event.revision();
        let len = event_field_len(event, prev);
        let whole = self.marks.iter().rev().find(|m| m.revision < revision).map_or(0, |m| m.end as usize);
        if self.buffer.len() - whole + len > chunk_bytes || len > bounds.batch_bytes {
            self.drop_from(revision);
            return;
        }
        let mut carried = 0;
        if self.buffer.len() + len > chunk_bytes {
            let rest = self.buffer.split_off(whole);
            let total = self.marks.last().map_or(0, |m| m.events);
            self.marks.retain(|m| m.revision < revision);
            carried = total - self.marks.last().map_or(0, |m| m.events);
            self.close();
            self.buffer = rest;
        }
        bounds.batch_bytes -= len;
        put_event_field(&mut self.buffer, event, prev);
        let end = u32::try_from(self.buffer.len()).expect("a chunk is bounded by 1 GiB");
        match self.marks.last_mut() {
            Some(mark) if mark.revision == revision => (mark.end, mark.events) = (end, mark.events + 1),
            last => {
                let events = last.map_or(carried, |mark| mark.events) + 1;
                self.marks.push(Mark { revision, end, events });
            }
        }
    }

    /// Stops sharing at `revision`. Watchers read the rest of the batch from the window.
    pub(crate) fn drop_from(&mut self, revision: Revision) {
        if self.dropped_from.is_none() {
            let whole = self.marks.iter().rev().find(|m| m.revision < revision).map_or(0, |m| m.end as usize);
            self.buffer.truncate(whole);
            self.marks.retain(|m| m.revision < revision);
            self.dropped_from = Some(revision);
        }
    }

    fn close(&mut self) {
        if !self.marks.is_empty() {
            self.done.push((std::mem::take(&mut self.buffer).freeze(), std::mem::take(&mut self.marks)));
        }
    }

    /// Returns the chunks, and the revision range in the batch that they don't cover. `committed` is when the batch was
    /// applied.
    pub(crate) fn finish(
        mut self,
        batch_last: Revision,
        committed: Instant,
    ) -> (Vec<Chunk>, Option<(Revision, Revision)>) {
        self.close();
        let chunks = self.done.into_iter().map(|(bytes, marks)| Chunk { bytes, marks, committed }).collect();
        (chunks, self.dropped_from.map(|from| (from, batch_last)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: i64, last: i64) -> Option<(Revision, Revision)> {
        Some((Revision(first), Revision(last)))
    }

    fn take(group: &Group, next: i64, to: i64) -> Take {
        group.take(Revision(next), Revision(to), 1000, &mut Vec::new())
    }

    #[test]
    fn single_watcher_group_forgets_only_delivered_revisions() {
        let key = GroupKey::new(&tailwater_model::KeyRange::Key("k".into()), crate::WatchFilter::default(), false);
        let group = SharedGroup::new(&key, Revision(10), 0, &Arc::new(Inbox::new(1)));
        assert_eq!(take(&group, 11, 20), Take::Drained);
        // Ranges may overlap: the one that begins last ends before another.
        group.append(Vec::new(), range(15, 30));
        group.append(Vec::new(), range(18, 18));
        assert_eq!(take(&group, 20, 30), Take::Missed(Revision(20)));
        assert_eq!(take(&group, 31, 40), Take::Drained);
        assert!(group.state.lock().recent.is_none());
        // Another watcher has to replay the revisions that the group has forgotten.
        assert_eq!(take(&group, 30, 40), Take::Missed(Revision(30)));
        assert_eq!(take(&group, 31, 40), Take::Drained);
    }

    #[test]
    fn a_group_of_one_is_small() {
        // The reference count and the key's length bring this to 72 bytes, plus the key.
        assert!(size_of::<Group>() <= 56, "{}", size_of::<Group>());
        assert_eq!(size_of::<SharedGroup>(), 8);
        assert_eq!(size_of::<Members>(), 16);
    }
}
