//! Decides what becomes of a new HTTP/2 connection while a node has nothing to serve yet.
//!
//! A client considers a connection healthy after the handshake, and sends it a share of its calls. So the node must not
//! accept one. But each connection that it closes makes a gRPC client pause longer, up to two minutes, and the client
//! would still be pausing when a long copy ends.
//!
//! During a copy, the node therefore holds connections until the end of a cycle, and then
//! [sends their clients back](tailwater_http2::send_back), which ends their backoff. At the start of each cycle it closes
//! connections, so that a client that tries its endpoints one after another goes on to the next. The others pause for
//! one second.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A client that tries its endpoints one after another waits up to this long.
const CYCLE: Duration = Duration::from_secs(4);
/// Connections are closed during this first part of a cycle. gRPC's shortest pause is 0.8 s, so a client meets it once.
const CLOSING: Duration = Duration::from_millis(500);

/// Whether a node takes new HTTP/2 connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admitting {
    Yes,
    No,
    AfterCopy,
}

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct Admission {
    state: watch::Sender<Admitting>,
    began: Instant,
    /// Shifts the cycle for each client address, so that they don't all come back at once.
    shifts: RandomState,
}

impl Admission {
    pub(super) fn new() -> Self {
        Self { state: watch::Sender::new(Admitting::Yes), began: Instant::now(), shifts: RandomState::new() }
    }

    pub(crate) fn set(&self, admitting: Admitting) {
        self.state.send_replace(admitting);
    }

    pub(super) fn is_open(&self) -> bool {
        *self.state.borrow() == Admitting::Yes
    }

    pub(super) async fn opened(&self) {
        self.state.subscribe().wait_for(|state| *state == Admitting::Yes).await.expect("this holds the sender");
    }

    /// Returns for how long to hold a connection that isn't admitted, or `None` if it is to be closed.
    pub(super) fn time_to_hold(&self, client: IpAddr) -> Option<Duration> {
        let shifted = self.began.elapsed().as_nanos() + u128::from(self.shifts.hash_one(client));
        let passed = Duration::from_nanos_u128(shifted % CYCLE.as_nanos());
        (*self.state.borrow() != Admitting::No && passed >= CLOSING).then(|| CYCLE.saturating_sub(passed))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn during_a_copy_a_client_is_held_and_closed_in_turn() {
        let admission = Admission::new();
        admission.set(Admitting::AfterCopy);
        for (last, pause_ms) in (0..100).zip([800, 1200].into_iter().cycle()) {
            let client = IpAddr::from([10, 0, 0, last]);
            let mut was_closed = None;
            for _ in 0..20 {
                let held = admission.time_to_hold(client);
                assert_ne!(was_closed.replace(held.is_none()), Some(held.is_none()));
                sleep(held.map_or(Duration::from_millis(pause_ms), |held| held + Duration::from_millis(300))).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_is_held_before_the_copy() {
        let admission = Admission::new();
        admission.set(Admitting::No);
        assert!((0..100).all(|last| admission.time_to_hold(IpAddr::from([10, 0, 0, last])).is_none()));
    }
}
