//! What a gateway does while no replica is ready.
//!
//! At first, calls wait. In a rolling restart, the next replica may be serving already, but not be discovered yet. The
//! same holds for a gateway that has just started. Later its watches end, and those that come back are
//! [told](crate::service::unready).

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tailwater_model::KeyRange;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::{Forwarder, Replica};
use crate::service::unready::must_tell;
use crate::wire::status::Fault;

/// Calls wait until this long after discovery last found a ready replica.
const VACANCY_MAX: Duration = Duration::from_millis(2500);
/// Open watches end after this many election timeouts without a ready replica. Their connections may be silent for much
/// longer before they time out, and clients with another endpoint must have moved before the others are told.
const WATCH_TIMEOUTS: u32 = 3;

#[derive(Default)]
pub(super) struct Vacancy {
    /// Signals after each round of discovery.
    last_ready: watch::Sender<Option<Instant>>,
    awaited: Notify,
    /// The first of the rounds that have found no ready replica.
    since: Mutex<Option<Instant>>,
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

    /// Call this after each round of discovery, even if no node has answered it.
    pub(super) fn check_vacancy(&self) {
        let is_vacant = !self.has_replica();
        let mut since = self.shared.vacancy.since.lock();
        *since = is_vacant.then(|| since.unwrap_or_else(Instant::now));
        if since.is_some_and(|since| since.elapsed() >= self.shared.election_timeout.get() * WATCH_TIMEOUTS) {
            self.shared.replicas.read().iter().for_each(|replica| replica.end_streams());
        }
    }

    /// Returns the error for a watch that no replica has taken.
    pub(super) fn watch_fault(&self, fault: Fault, headers: &HeaderMap) -> Fault {
        // A member whose disk stalls discovers replicas only meanwhile, so its rounds may be from an earlier stall.
        let is_stalled = self.gateway_here().is_some_and(|here| here.stall().is_on());
        let time = self.shared.vacancy.since.lock().map_or(Duration::ZERO, |since| since.elapsed());
        let is_told =
            !is_stalled && !self.has_replica() && must_tell(headers, time, self.shared.election_timeout.get());
        if is_told && fault == super::no_replica() { Fault::NoLeader } else { fault }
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

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_requires_a_leader_is_told_after_a_long_time_without_replicas() {
        let forwarder = Forwarder::new(1 << 20, None);
        let headers = HeaderMap::from_iter([(crate::wire::call::HAS_LEADER, http::HeaderValue::from_static("true"))]);
        for second in 0..20 {
            forwarder.check_vacancy();
            let is_told = forwarder.watch_fault(crate::route::no_replica(), &headers) == Fault::NoLeader;
            assert_eq!(is_told, second >= 12);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        forwarder.add_served(1, |_| unreachable!("nothing is sent"));
        assert_ne!(forwarder.watch_fault(crate::route::no_replica(), &headers), Fault::NoLeader);
    }
}
