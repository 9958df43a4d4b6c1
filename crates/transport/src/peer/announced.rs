//! Tracks the format levels that members announce. A level is only valid while the stream that announced it is open,
//! because a member may restart with a different release.

use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_model::MemberId;

/// The format levels that members announce.
#[derive(Clone, Debug, Default)]
pub(super) struct Announced {
    streams: Arc<Mutex<Streams>>,
}

#[derive(Debug, Default)]
struct Streams {
    /// Number, sender, and level of each open stream, the oldest first.
    open: Vec<(u64, MemberId, u32)>,
    next: u64,
}

/// Represents an open stream. Dropped when the stream ends.
#[derive(Debug)]
pub(super) struct Announcement {
    streams: Arc<Mutex<Streams>>,
    number: u64,
}

impl Announced {
    /// Records a new stream from a member, together with the format level that the member supports.
    pub(super) fn begin(&self, from: MemberId, level: u32) -> Announcement {
        let mut streams = self.streams.lock();
        let number = streams.next;
        streams.next += 1;
        streams.open.push((number, from, level));
        Announcement { streams: Arc::clone(&self.streams), number }
    }

    /// Returns the members that have an open stream, sorted.
    pub(super) fn senders(&self) -> Vec<MemberId> {
        let mut senders: Vec<_> = self.streams.lock().open.iter().map(|(_, from, _)| *from).collect();
        senders.sort_unstable();
        senders.dedup();
        senders
    }

    /// Returns the level that a member announced last, or 1 if it has no open stream. Only the newest stream counts,
    /// because streams from a machine that lost power can take a long time to close.
    pub(super) fn level(&self, of: MemberId) -> u32 {
        let streams = self.streams.lock();
        streams.open.iter().rfind(|(_, from, _)| *from == of).map_or(1, |(_, _, level)| (*level).max(1))
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.streams.lock().open.retain(|(number, ..)| *number != self.number);
    }
}
