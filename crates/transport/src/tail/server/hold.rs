//! Retains rows in the `log` and `base` column families during a copy or transfer. After a transfer, the rows are kept
//! until its reader has caught up with the tail. This delays compactions that wait for history to be physically
//! removed.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_eventlog::{CopyPoint, EventLog, MergeHold};
use tailwater_model::{Cursor, MemberId};

use super::TailServiceConfig;

/// Retains the data that a reader needs for as long as the reader makes progress, up to a time limit.
pub(super) struct Hold {
    hold: MergeHold,
    until: Instant,
    lifetime: Duration,
}

impl Hold {
    /// Starts retaining the data. The hold expires unless it is renewed, but lasts long enough to survive a stall while
    /// one message is being sent.
    pub(super) fn take(log: &EventLog, config: &TailServiceConfig) -> Self {
        let lifetime = config.stall_max * 2;
        Self { hold: log.copy_begin(lifetime), until: Instant::now() + config.hold_max, lifetime }
    }

    pub(super) fn point(&self) -> CopyPoint {
        self.hold.point()
    }

    pub(super) fn renew(&self) {
        if Instant::now() < self.until {
            self.hold.renew(self.lifetime);
        }
    }
}

/// Keeps retaining data for finished transfers whose readers haven't started following the tail yet.
#[derive(Default)]
pub(super) struct Handovers {
    waiting: Mutex<Vec<Waiting>>,
}

struct Waiting {
    reader: MemberId,
    /// The transfer's starting cursor, from which its reader will follow.
    at: Cursor,
    hold: Hold,
    /// When the hold expires.
    until: Instant,
}

impl Handovers {
    pub(super) fn leave(&self, reader: MemberId, at: Cursor, hold: Hold) {
        hold.renew();
        let now = Instant::now();
        let mut waiting = self.waiting.lock();
        waiting.retain(|other| other.until > now);
        waiting.push(Waiting { reader, at, until: now + hold.lifetime, hold });
    }

    /// Removes and returns the guard that retains data for a reader that starts following at `at`.
    /// A reader with several prefixes has made a transfer for each. The first guard retains the most.
    pub(super) fn take(&self, reader: MemberId, at: Cursor) -> Option<Hold> {
        let mut waiting = self.waiting.lock();
        let own: Vec<_> = waiting.extract_if(.., |waiting| (waiting.reader, waiting.at) == (reader, at)).collect();
        own.into_iter().next().map(|first| first.hold)
    }
}
