//! The recent events of a shared watch. This is synchronous code without IO.
//!
//! Invariant: the ring holds every event above `base`, up to and including `through`. `through` keeps its value after
//! the watch ends.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::route::response::{Parsed, ResponseHead, event_ends, offset_after, rebuilt};

/// The memory overhead per response, on top of its encoded size.
const OVERHEAD_BYTES: usize = 256;

/// The revision of the next event, once there is one. A watcher that falls behind resumes there, because the revisions
/// before it had no matching events and may have been compacted long ago.
type Upcoming = Arc<OnceLock<i64>>;

#[derive(Default)]
pub(super) struct Ring {
    phase: Phase,
    base: i64,
    through: i64,
    batches: VecDeque<Batch>,
    bytes: usize,
    upcoming: Upcoming,
    /// The latest periodic progress notification, and the number received so far.
    tick: Parsed,
    ticks: u64,
    /// The value of `through` at the start of the current period.
    through_before: i64,
    /// The revision for which the replica was last asked for progress.
    asked_for: i64,
    /// The size of all batches so far, including the dropped ones.
    added_bytes: usize,
    /// The revision that the fastest watcher has reached, in the ring or on its own watch.
    fastest: AtomicI64,
    /// Its value at the start of the current period.
    fastest_before: i64,
    pace: Pace,
}

/// How fast the shared watch is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pace {
    /// As fast as the replica sends.
    #[default]
    Replica,
    /// Not at all, until the fastest watcher has read more. At the replica's pace, all watchers would fall out of the
    /// ring, and each would get the same events on its own watch.
    Waiting,
    /// The ring has had to wait in this period, so it may be far behind the replica.
    Behind,
    /// The ring hasn't had to wait in this period. The replica's next progress notification shows that it has caught up.
    CatchingUp,
}

/// The state of the shared watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Starting,
    Running,
    /// The watch's stream has ended, and couldn't be resumed.
    Broken,
    /// The replica has refused or cancelled the watch, and would do the same to any other watch with these credentials.
    Cancelled,
}

/// One response from the replica.
struct Batch {
    message: Bytes,
    head: ResponseHead,
    first: i64,
    last: i64,
    following: Upcoming,
    /// The ring's `added_bytes` before this batch.
    offset: usize,
}

/// A watcher's position in a ring.
#[derive(Default)]
pub(super) struct Cursor {
    /// The watcher has received every event up to this revision, and none after it.
    pub(super) sent: i64,
    following: Upcoming,
    ticks: u64,
}

pub(super) enum Read {
    Response(Parsed),
    /// The watcher has received everything that can be sent for now: all events up to this revision.
    Through(i64),
    /// The ring no longer has the watcher's next events.
    Missed,
}

impl Ring {
    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn pace(&self) -> Pace {
        self.pace
    }

    pub(super) fn has_reached(&self, revision: i64) -> bool {
        self.through >= revision
    }

    /// Handles a response from the replica, which may end the watch. Returns whether the response concerns all
    /// watchers. Stream-wide progress only concerns the watchers that are waiting for it.
    pub(super) fn push(&mut self, message: &[u8]) -> bool {
        let head = ResponseHead::parse(message);
        let concerns_all = head.as_ref().is_none_or(|head| !head.is_progress_of_all());
        match head {
            Some(head) => self.add(message, head),
            None => self.end(Phase::Broken),
        }
        concerns_all
    }

    fn add(&mut self, message: &[u8], head: ResponseHead) {
        if head.is_canceled {
            return self.end(if head.compact_revision == 0 { Phase::Cancelled } else { Phase::Broken });
        }
        if head.is_created {
            // Only the first create response sets the revisions. If the watch was resumed, the events up to the
            // header's revision may not have arrived yet.
            if self.phase == Phase::Starting {
                self.phase = Phase::Running;
                self.base = head.revision;
                self.through = head.revision;
            }
            return;
        }
        let mut revisions = event_ends(message, &head).map(|(revision, _)| revision);
        let first = revisions.next();
        // Prefer the last event's revision, so that a header that is ahead of its events can't skip any.
        let last = revisions.last().or(first).unwrap_or(head.revision);
        self.through = self.through.max(last);
        // Copy the message, so that it doesn't keep a larger buffer alive.
        let message = Bytes::copy_from_slice(message);
        if let Some(first) = first {
            std::mem::take(&mut self.upcoming).get_or_init(|| first);
            let offset = self.added_bytes;
            self.bytes += message.len() + OVERHEAD_BYTES;
            self.added_bytes = offset.wrapping_add(message.len() + OVERHEAD_BYTES);
            self.batches.push_back(Batch { message, head, first, last, following: self.upcoming.clone(), offset });
        } else if !head.is_progress_of_all() {
            self.tick = (message, head);
            self.ticks += 1;
        } else if self.pace == Pace::CatchingUp {
            self.pace = Pace::Replica;
        }
    }

    /// Returns the revision at which to resume the watch after its stream has broken, or `None` if it can't be resumed.
    pub(super) fn resume(&mut self) -> Option<i64> {
        // Any unanswered progress request was lost with the stream.
        self.asked_for = 0;
        (self.phase == Phase::Running).then_some(self.through + 1)
    }

    /// Ends the watch and immediately drops all events, because the watchers may have lost their permissions.
    pub(super) fn end(&mut self, phase: Phase) {
        if matches!(self.phase, Phase::Starting | Phase::Running) {
            self.phase = phase;
        }
        self.batches = VecDeque::new();
        self.bytes = 0;
    }

    /// Drops the responses that are older than one period. A ring that lags keeps those that its fastest watcher hadn't
    /// read by then, as long as that watcher moves.
    pub(super) fn on_period(&mut self) {
        let mut old = std::mem::replace(&mut self.through_before, self.through);
        let fastest = *self.fastest.get_mut();
        let fastest_before = std::mem::replace(&mut self.fastest_before, fastest);
        if self.pace != Pace::Replica && fastest > fastest_before {
            old = old.min(fastest_before);
        }
        if self.pace == Pace::Behind {
            self.pace = Pace::CatchingUp;
        }
        while self.batches.front().is_some_and(|oldest| oldest.last <= old) {
            self.drop_oldest();
        }
    }

    /// Drops the oldest responses until the ring fits in `bytes_max`. The newest is kept, whatever its size.
    pub(super) fn trim(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max && self.batches.len() > 1 {
            self.drop_oldest();
        }
    }

    /// Waits while the fastest watcher has more than a quarter of `capacity` to read, not counting the newest response.
    /// The rest is for slower watchers. The ring never waits for those, nor once all watchers have fallen out.
    pub(super) fn choose_pace(&mut self, capacity: usize) {
        let fastest = *self.fastest.get_mut();
        // A shared watch begins at the newest revision, so busy watchers must first get there on their own watches.
        let is_within_reach = |next: &&Batch| self.has_all_after(fastest) || next.offset == 0;
        let next = self.batches.get(self.index_after(fastest)).filter(is_within_reach);
        let unread = next.zip(self.batches.back()).map_or(0, |(next, newest)| newest.offset.wrapping_sub(next.offset));
        if unread > capacity / 4 {
            self.pace = Pace::Waiting;
        } else if self.pace == Pace::Waiting {
            self.pace = Pace::Behind;
        }
    }

    /// Records how far a watcher has read. Returns whether the ring was waiting for that.
    pub(super) fn note_read(&self, cursor: &Cursor) -> bool {
        self.fastest.fetch_max(cursor.sent, Ordering::Relaxed) < cursor.sent && self.pace == Pace::Waiting
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.batches.pop_front() {
            self.bytes -= oldest.message.len() + OVERHEAD_BYTES;
            self.base = oldest.last;
        }
    }

    /// Whether to request progress from the replica now, because a watcher is waiting for the revision `wanted`.
    pub(super) fn take_question(&mut self, wanted: i64) -> bool {
        let is_due = (self.asked_for..wanted).contains(&self.through);
        if is_due {
            self.asked_for = wanted;
        }
        is_due
    }

    fn has_all_after(&self, sent: i64) -> bool {
        self.phase == Phase::Running && sent >= self.base
    }

    /// Whether a watcher is the fastest, or in the newer half of the ring. A watcher that is further behind would soon
    /// have to leave the shared watch again. One that is ahead of a ring that lags would have to wait for it.
    pub(super) fn admits(&self, sent: i64) -> bool {
        let would_wait = self.pace != Pace::Replica && sent > self.through;
        let is_fastest = sent >= self.fastest.load(Ordering::Relaxed);
        !would_wait && self.has_all_after(sent) && (is_fastest || self.index_after(sent) >= self.batches.len() / 2)
    }

    /// Returns a cursor for a watcher, if the ring has all events that the watcher still needs.
    pub(super) fn cursor(&self, sent: i64) -> Option<Cursor> {
        self.has_all_after(sent).then(|| Cursor { sent, following: self.following(sent), ticks: self.ticks })
    }

    fn following(&self, sent: i64) -> Upcoming {
        let Some(Batch { message, head, .. }) = self.batches.get(self.index_after(sent)) else {
            return self.upcoming.clone();
        };
        let next = event_ends(message, head).map(|(revision, _)| revision).find(|revision| *revision > sent);
        Arc::new(next.expect("the batch ends above it").into())
    }

    fn index_after(&self, sent: i64) -> usize {
        self.batches.partition_point(|batch| batch.last <= sent)
    }

    /// Returns a watcher's next response, with no revision above `limit`.
    pub(super) fn read(&self, cursor: &mut Cursor, limit: i64) -> Read {
        if !self.has_all_after(cursor.sent) {
            return Read::Missed;
        }
        let Some(batch) = self.batches.get(self.index_after(cursor.sent)) else {
            cursor.following = self.upcoming.clone();
            let revision = self.tick.1.revision;
            if cursor.ticks == self.ticks || !(cursor.sent..=limit).contains(&revision) {
                return Read::Through(self.through);
            }
            cursor.ticks = self.ticks;
            cursor.sent = revision;
            return Read::Response(self.tick.clone());
        };
        let Batch { message, head, .. } = batch;
        if cursor.sent < batch.first && batch.last <= limit {
            cursor.following = batch.following.clone();
            cursor.sent = batch.last;
            return Read::Response((message.clone(), head.clone()));
        }
        let events = offset_after(message, head, cursor.sent)..offset_after(message, head, limit);
        if events.is_empty() {
            return Read::Through(limit);
        }
        cursor.sent = batch.last.min(limit);
        cursor.following = self.following(cursor.sent);
        Read::Response(rebuilt(message, cursor.sent, head.watch_id, &message[events]))
    }

    /// Whether [`Ring::read`] has no more responses for a watcher.
    pub(super) fn is_read(&self, cursor: &Cursor) -> bool {
        self.batches.back().is_none_or(|newest| newest.last <= cursor.sent)
            && (cursor.ticks == self.ticks || self.tick.1.revision < cursor.sent)
    }

    /// Returns the highest revision up to which a watcher is known to have every event. The result is valid even after
    /// the ring has dropped its events.
    pub(super) fn covered(&self, cursor: &Cursor) -> i64 {
        cursor.sent.max(cursor.following.get().map_or(self.through, |next| next - 1))
    }
}

impl Cursor {
    /// Whether the watcher's next event is known to be at this revision.
    pub(super) fn is_next(&self, revision: i64) -> bool {
        self.following.get() == Some(&revision)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tailwater_api::{etcdserverpb as pb, mvccpb};

    use super::*;

    /// A little more than ten events.
    const CAPACITY: usize = 11_000 + 10 * OVERHEAD_BYTES;

    fn push(ring: &mut Ring, revision: i64, response: pb::WatchResponse) {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        ring.push(&pb::WatchResponse { header, ..response }.encode_to_vec());
        ring.trim(CAPACITY);
        ring.choose_pace(CAPACITY);
    }

    /// Adds events until the ring waits, or has reached `last`.
    fn fill(ring: &mut Ring, last: i64) {
        while ring.through < last && ring.pace != Pace::Waiting {
            let kv =
                mvccpb::KeyValue { mod_revision: ring.through + 1, value: vec![0; 1000].into(), ..Default::default() };
            let events = vec![mvccpb::Event { kv: Some(kv), ..Default::default() }];
            push(ring, ring.through + 1, pb::WatchResponse { events, ..Default::default() });
        }
    }

    /// Returns a ring at revision 2, and two watchers that have read all of it.
    fn started() -> (Ring, [Cursor; 2]) {
        let mut ring = Ring::default();
        push(&mut ring, 1, pb::WatchResponse { created: true, ..Default::default() });
        let mut cursors = [(); 2].map(|()| ring.cursor(1).expect("it runs"));
        fill(&mut ring, 2);
        assert!(cursors.iter_mut().all(|cursor| read(&mut ring, cursor)));
        (ring, cursors)
    }

    fn read(ring: &mut Ring, cursor: &mut Cursor) -> bool {
        let has_read = matches!(ring.read(cursor, i64::MAX), Read::Response(_));
        if ring.note_read(cursor) {
            ring.choose_pace(CAPACITY);
        }
        has_read
    }

    #[test]
    fn the_ring_waits_for_its_fastest_watcher_and_for_no_other() {
        let (mut ring, [mut fastest, mut stalled]) = started();
        while fastest.sent < 100 {
            fill(&mut ring, 100);
            assert!(read(&mut ring, &mut fastest));
        }
        assert!(matches!(ring.read(&mut stalled, i64::MAX), Read::Missed));
    }

    #[test]
    fn a_watcher_that_reads_once_in_each_period_stays_in_the_ring() {
        let (mut ring, [mut slow, _]) = started();
        while slow.sent < 30 {
            fill(&mut ring, 100);
            ring.on_period();
            assert!(read(&mut ring, &mut slow));
        }
    }

    #[test]
    fn a_watcher_that_overtakes_the_fastest_sets_the_pace() {
        let (mut ring, [mut stalled, mut other]) = started();
        fill(&mut ring, 100);
        assert!(read(&mut ring, &mut stalled));
        while other.sent < 100 {
            fill(&mut ring, 100);
            assert!(read(&mut ring, &mut other));
        }
    }

    #[test]
    fn a_new_ring_waits_for_watchers_that_are_still_before_its_beginning() {
        let mut ring = Ring::default();
        push(&mut ring, 50, pb::WatchResponse { created: true, ..Default::default() });
        fill(&mut ring, 100);
        assert!(!ring.admits(49) && ring.admits(50));
    }

    #[test]
    fn a_lagging_ring_admits_no_watcher_that_is_ahead_until_it_has_caught_up() {
        let (mut ring, _stalled) = started();
        let progress = || pb::WatchResponse { watch_id: -1, ..Default::default() };
        assert!(ring.admits(100));
        fill(&mut ring, 100);
        assert!(!ring.admits(100) && ring.admits(ring.through));
        // Stalled watchers lose their events after two periods, and the ring moves on.
        for _ in 0..2 {
            assert_eq!(ring.pace, Pace::Waiting);
            ring.on_period();
            ring.choose_pace(CAPACITY);
        }
        fill(&mut ring, 99);
        push(&mut ring, 99, progress());
        assert!(!ring.admits(100));
        ring.on_period();
        push(&mut ring, 99, progress());
        assert!(ring.admits(100));
    }
}
