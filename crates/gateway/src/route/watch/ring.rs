//! The recent events of a shared watch. This is synchronous code without IO.
//!
//! Invariant: the ring has every event above `base` and up to `through`.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::route::response::{ResponseHead, event_ends};

/// What a response costs besides its bytes.
const OVERHEAD_BYTES: usize = 256;

/// The revision of the next event, once there is one. A watcher that falls behind resumes there, because the quiet
/// revisions before it may have been compacted long ago.
type Upcoming = Arc<OnceLock<i64>>;

#[derive(Default)]
pub(super) struct Ring {
    /// `None` until the watch is created, and after its end.
    base: Option<i64>,
    pub(super) through: i64,
    batches: VecDeque<Batch>,
    pub(super) bytes: usize,
    upcoming: Upcoming,
    /// The newest periodic progress notification, and how many there have been.
    tick: (Bytes, ResponseHead),
    ticks: u64,
}

/// One response of the replica.
struct Batch {
    message: Bytes,
    head: ResponseHead,
    first: i64,
    last: i64,
    following: Upcoming,
}

/// A watcher's place in a ring.
#[derive(Default)]
pub(super) struct Cursor {
    /// The watcher has every event up to this revision, and none above.
    pub(super) sent: i64,
    following: Option<Upcoming>,
    ticks: u64,
}

pub(super) enum Read {
    Response(Bytes, ResponseHead),
    /// The watcher has all that it may get, which is everything up to this revision.
    Through(i64),
    /// The ring no longer has the watcher's events from this revision on.
    Missed(i64),
}

impl Ring {
    /// Takes a response of the replica. Returns `None` if the watch has ended.
    pub(super) fn push(&mut self, message: &[u8]) -> Option<()> {
        let head = ResponseHead::parse(message).filter(|head| !head.is_canceled)?;
        let mut revisions = event_ends(message, &head).map(|(revision, _)| revision);
        let first = revisions.next();
        let last = revisions.last().or(first).unwrap_or(head.revision);
        self.through = self.through.max(last);
        // The copy holds no larger buffer alive.
        let message = Bytes::copy_from_slice(message);
        if let Some(first) = first {
            std::mem::take(&mut self.upcoming).get_or_init(|| first);
            self.bytes += message.len() + OVERHEAD_BYTES;
            self.batches.push_back(Batch { message, head, first, last, following: self.upcoming.clone() });
        } else if head.is_created {
            self.base = Some(last);
        } else if !head.is_progress_of_all() {
            (self.tick, self.ticks) = ((message, head), self.ticks + 1);
        }
        Some(())
    }

    /// Drops the responses up to a revision, and then the oldest above `bytes_max`. The newest may be of any size.
    pub(super) fn trim(&mut self, revision: i64, bytes_max: usize) {
        loop {
            let is_full = self.bytes > bytes_max && self.batches.len() > 1;
            let Some(oldest) = self.batches.pop_front_if(|oldest| is_full || oldest.last <= revision) else { return };
            self.bytes -= oldest.message.len() + OVERHEAD_BYTES;
            self.base = Some(oldest.last);
        }
    }

    /// Whether a watcher is in the newer half. One that is further back would soon have to leave again.
    pub(super) fn admits(&self, sent: i64) -> bool {
        self.base.is_some_and(|base| sent >= base) && self.index_after(sent) >= self.batches.len() / 2
    }

    pub(super) fn cursor(&self, sent: i64) -> Cursor {
        Cursor { sent, following: None, ticks: self.ticks }
    }

    fn index_after(&self, sent: i64) -> usize {
        self.batches.partition_point(|batch| batch.last <= sent)
    }

    /// Returns a watcher's next response, with no revision above `limit`.
    pub(super) fn read(&self, cursor: &mut Cursor, limit: i64) -> Read {
        if self.base.is_none_or(|base| cursor.sent < base) {
            let following = cursor.following.as_ref().and_then(|following| following.get().copied());
            return Read::Missed(following.unwrap_or(0).max(cursor.sent + 1));
        }
        let Some(batch) = self.batches.get(self.index_after(cursor.sent)) else {
            cursor.following.get_or_insert_with(|| self.upcoming.clone());
            let (message, head) = &self.tick;
            if cursor.ticks == self.ticks || !(cursor.sent..=limit).contains(&head.revision) {
                return Read::Through(self.through);
            }
            (cursor.ticks, cursor.sent) = (self.ticks, head.revision);
            return Read::Response(message.clone(), head.clone());
        };
        let Batch { message, head, .. } = batch;
        if batch.last <= limit {
            cursor.following = Some(batch.following.clone());
            if cursor.sent < batch.first {
                cursor.sent = batch.last;
                return Read::Response(message.clone(), head.clone());
            }
        }
        let end_of = |revision| event_ends(message, head).take_while(|(of_event, _)| *of_event <= revision).last();
        let begin = end_of(cursor.sent).map_or(head.len, |(_, end)| end);
        let Some((last, end)) = end_of(limit).filter(|(_, end)| *end > begin) else { return Read::Through(limit) };
        cursor.sent = last;
        Read::Response([&message[..head.len], &message[begin..end]].concat().into(), head.clone())
    }

    /// Whether [`Ring::read`] has nothing more for a watcher.
    pub(super) fn is_read(&self, cursor: &Cursor) -> bool {
        self.batches.back().is_none_or(|newest| newest.last <= cursor.sent)
            && (cursor.ticks == self.ticks || self.tick.1.revision < cursor.sent)
    }
}
