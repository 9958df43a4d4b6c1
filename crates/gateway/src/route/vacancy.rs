//! Lets calls wait when a gateway has just lost its last replica. In a rolling restart, the next one may be serving
//! already, but not be discovered yet.

use std::sync::Arc;
use std::time::Duration;

use tailwater_model::KeyRange;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::{Forwarder, Replica};

/// Calls wait until this long after discovery last found a ready replica.
const VACANCY_MAX: Duration = Duration::from_millis(2500);

#[derive(Default)]
pub(super) struct Vacancy {
    /// Signals after each round of discovery.
    last_ready: watch::Sender<Option<Instant>>,
    awaited: Notify,
}

impl Vacancy {
    pub(super) fn on_round(&self, has_replica: bool) {
        self.last_ready.send_modify(|last| *last = has_replica.then(Instant::now).or(*last));
    }
}

impl Forwarder {
    /// Resolves when a call is waiting for the next round of discovery.
    #[doc(hidden)]
    pub async fn awaits_discovery(&self) {
        self.shared.vacancy.awaited.notified().await;
    }

    /// Call this when [`Forwarder::pick`] has found nothing.
    pub(super) async fn await_replica(&self, ranges: &[KeyRange], asked: &[u64]) -> Option<Arc<Replica>> {
        // With several cells, calls must get past a lost one quickly.
        if !self.shared.is_counted || self.routes().is_some() {
            return None;
        }
        let mut rounds = self.shared.vacancy.last_ready.subscribe();
        let until = (*rounds.borrow())? + VACANCY_MAX;
        while !self.has_replica() && Instant::now() < until {
            self.shared.vacancy.awaited.notify_one();
            timeout_at(until, rounds.changed()).await.ok()?.ok()?;
        }
        self.pick(ranges, asked)
    }
}
