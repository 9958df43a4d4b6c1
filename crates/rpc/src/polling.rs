//! Recognizes a client that polls for progress, as kube-apiserver does while a consistent read waits.
//!
//! Only the node that the client is connected to may decide that the client is polling. A polling client gets
//! *follow-ups*: extra progress notifications for each new revision. Nodes also ask each other for progress, sometimes
//! in response to a progress notification. If those requests counted as polling, two nodes would keep triggering each
//! other's follow-ups forever.

use std::time::{Duration, Instant};

/// Requests at most this far apart count as polling. A client that uses progress as a heartbeat asks less often.
const INTERVAL_MAX: Duration = Duration::from_millis(150);
/// A stream counts as polling after this many requests in quick succession. The Kubernetes `ConsistentList` test sends
/// two, and then expects its cache not to advance.
const REQUESTS_MIN: u8 = 3;

/// Tracks the timing of a stream's progress requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Polling {
    last: Option<Instant>,
    /// The number of requests in quick succession. Once it reaches `REQUESTS_MIN`, it is never reset. Otherwise the
    /// first consistent reads after each pause would be slow until polling was detected again.
    in_a_row: u8,
}

impl Polling {
    /// Records a progress request from the client. Returns whether the client is polling.
    pub fn on_request(&mut self, now: Instant) -> bool {
        if self.in_a_row < REQUESTS_MIN {
            let is_close = self.last.replace(now).is_some_and(|last| now <= last + INTERVAL_MAX);
            self.in_a_row = if is_close { self.in_a_row + 1 } else { 1 };
        }
        self.in_a_row == REQUESTS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_polls_from_its_first_three_close_requests_on() {
        let (mut polling, began) = (Polling::default(), Instant::now());
        let polls = [0, 100, 2000, 2100, 2200, 9000].map(|at| polling.on_request(began + Duration::from_millis(at)));
        assert_eq!(polls, [false, false, false, false, true, true]);
    }
}
