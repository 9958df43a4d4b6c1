//! Ends a gateway's watch streams one by one when the node drains.
//!
//! A few connections carry the streams of all of a gateway's clients. If they ended with their connection, all those
//! clients would resume at once.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use tailwater_http2::Call;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::ending::end_at;
use super::{Draining, drained, part_of};

/// The watch streams that a gateway has opened for its clients on one connection.
pub(super) struct GatewayWatches {
    draining: watch::Receiver<Draining>,
    /// Each stream counts as a connection, so that the drain takes longer.
    tracker: TaskTracker,
    has_any: AtomicBool,
}

impl GatewayWatches {
    pub(super) fn new(draining: watch::Receiver<Draining>, tracker: TaskTracker) -> Self {
        Self { draining, tracker, has_any: AtomicBool::new(false) }
    }

    /// Whether the connection has ever had such a stream.
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// Makes a stream end at a random time of the drain.
    pub(super) fn spread(&self, answer: Call<Body>) -> Call<Body> {
        self.has_any.store(true, Ordering::Relaxed);
        let mut draining = self.draining.clone();
        let turn = self.tracker.track_future(async move {
            let within = drained(&mut draining).await;
            tokio::time::sleep(part_of(within, rand::random())).await;
        });
        end_at(answer, turn)
    }
}
