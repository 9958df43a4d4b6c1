//! Recognizes a client that polls for progress, as kube-apiserver does while a consistent read waits.
//!
//! Only the node that faces the client may decide this. Nodes also ask each other for progress, some in answer to
//! progress, and would keep each other's follow-ups going for ever.

use std::time::{Duration, Instant};

/// Two requests within this time make a stream a polling one. A client that uses progress as a heartbeat is slower.
const INTERVAL_MAX: Duration = Duration::from_millis(150);

/// What a stream's progress requests have shown so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Polling {
    #[default]
    NotAsked,
    AskedAt(Instant),
    /// The stream stays so, or the first read after each pause would wait again.
    Polls,
}

impl Polling {
    /// Notes a progress request of the client. Returns whether the stream polls.
    pub(crate) fn on_request(&mut self, now: Instant) -> bool {
        *self = match *self {
            Self::AskedAt(last) if now <= last + INTERVAL_MAX => Self::Polls,
            Self::NotAsked | Self::AskedAt(_) => Self::AskedAt(now),
            Self::Polls => Self::Polls,
        };
        matches!(self, Self::Polls)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_polls_from_its_first_two_close_requests_on() {
        let (mut polling, began) = (Polling::default(), Instant::now());
        let polls = [0, 1000, 2000, 2100, 9000].map(|at| polling.on_request(began + Duration::from_millis(at)));
        assert_eq!(polls, [false, false, false, true, true]);
    }
}
