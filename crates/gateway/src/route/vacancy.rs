//! Lets calls wait when a gateway has just lost its last replica. In a rolling restart, the next one may be serving
//! already, but not be discovered yet. The same holds for a gateway that has just started.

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
    /// Lets the calls of the next moments wait for discovery, which hasn't found anything yet.
    #[doc(hidden)]
    pub fn expect_replicas(&self) {
        self.shared.vacancy.on_round(true);
    }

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
        // Discovery may have found that there are several cells, and this call hasn't been routed to one.
        self.pick(ranges, asked).filter(|_| self.routes().is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_at_a_new_gateway_waits_for_the_first_replica_but_not_for_long() {
        for (found_after, is_served) in [(VACANCY_MAX / 2, true), (VACANCY_MAX * 2, false)] {
            let forwarder = Forwarder::new(1 << 20, None);
            forwarder.expect_replicas();
            let discovery = async {
                tokio::time::sleep(found_after).await;
                forwarder.add_served(1, |_| unreachable!("nothing is sent"));
                forwarder.shared.vacancy.on_round(true);
            };
            let (replica, ()) = tokio::join!(forwarder.await_replica(&[], &[]), discovery);
            assert_eq!(replica.is_some(), is_served);
        }
    }
}
