//! What a gateway does while no replica is ready, for all keys or for some.
//!
//! At first, calls wait. In a rolling restart, the next replica may be serving already, but not be discovered yet. The
//! same holds for a gateway that has just started. Later its watches end, and those that come back are
//! [told](tailwater_service::unready).

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tailwater_model::{KeyRange, Scope};
use tailwater_rpc::status::Fault;
use tailwater_service::unready::must_tell;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::{Forwarder, Replica};

/// Calls wait until this long after discovery last found a ready replica.
const VACANCY_MAX: Duration = Duration::from_millis(2500);
/// Open watches end after this many election timeouts without a ready replica. Their connections may be silent for much
/// longer before they time out, and clients with another endpoint must have moved before the others are told.
const WATCH_TIMEOUTS: u32 = 3;
/// How many different sets of prefixes are remembered.
const SCOPES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Vacancy {
    /// Signals after each round of discovery.
    last_ready: watch::Sender<Option<Instant>>,
    awaited: Notify,
    rounds: Mutex<Rounds>,
}

/// What the rounds of discovery have found.
#[derive(Default)]
struct Rounds {
    /// The first of the rounds that have found no ready replica at all.
    empty_since: Option<Instant>,
    /// The keys of each kind of replica that has ever been ready, and the first of the rounds in which none was.
    scopes: Vec<(Scope, Option<Instant>)>,
}

impl Rounds {
    fn record(&mut self, ready: &[&Scope], now: Instant) {
        self.empty_since = ready.is_empty().then(|| self.empty_since.unwrap_or(now));
        for (scope, since) in &mut self.scopes {
            *since = ready.iter().all(|ready| ready.ranges() != scope.ranges()).then(|| since.unwrap_or(now));
        }
        for ready in ready {
            if self.scopes.len() < SCOPES_MAX && self.scopes.iter().all(|(scope, _)| scope.ranges() != ready.ranges()) {
                self.scopes.push(((*ready).clone(), None));
            }
        }
    }

    /// Returns for how long no ready replica has held the wanted keys. Keys that none has ever held count only while no
    /// replica is ready at all, since their error says more.
    fn time_without(&self, holds: impl Fn(&Scope) -> bool) -> Duration {
        let time = |since: Option<Instant>| since.map_or(Duration::ZERO, |since| since.elapsed());
        let holders = self.scopes.iter().filter(|(scope, _)| holds(scope));
        holders.map(|(_, since)| time(*since)).min().unwrap_or(time(self.empty_since))
    }
}

impl Vacancy {
    pub(super) fn on_round(&self, has_replica: bool) {
        self.last_ready.send_modify(|last| *last = has_replica.then(Instant::now).or(*last));
    }
}

impl Forwarder {
    /// Lets the calls of the next moments wait for discovery, which hasn't found anything yet.
    pub fn expect_replicas(&self) {
        self.shared.vacancy.on_round(true);
    }

    /// Resolves when a call is waiting for the next round of discovery.
    pub async fn awaits_discovery(&self) {
        self.shared.vacancy.awaited.notified().await;
    }

    /// Call this after each round of discovery, even if no node has answered it.
    pub(super) fn check_vacancy(&self) {
        let (replicas, mut rounds) = (self.shared.replicas.read(), self.shared.vacancy.rounds.lock());
        let ready: Vec<_> = replicas.iter().filter(|replica| replica.is_ready()).map(|it| it.scope()).collect();
        rounds.record(&ready, Instant::now());
        let patience = self.shared.election_timeout.get() * WATCH_TIMEOUTS;
        for replica in replicas.iter().filter(|replica| !replica.is_ready()) {
            if rounds.time_without(|scope| scope.covers_all(replica.ranges())) >= patience {
                replica.end_streams();
            }
        }
    }

    /// Returns the error for a watch on `ranges`, or for its login, that no replica has taken.
    pub(super) fn watch_fault(&self, fault: Fault, ranges: &[KeyRange], headers: &HeaderMap) -> Fault {
        // A member whose disk stalls discovers replicas only meanwhile, so its rounds may be from an earlier stall.
        if fault != super::no_replica() || self.server_here().is_some_and(|here| here.stall().is_on()) {
            return fault;
        }
        let holds = |scope: &Scope| ranges.iter().all(|range| scope.covers(range));
        let time = self.shared.vacancy.rounds.lock().time_without(holds);
        if must_tell(headers, time, self.shared.election_timeout.get()) { Fault::NoLeader } else { fault }
    }

    /// Says why calls don't get through to a replica whose keys no ready one holds, if there is such a replica.
    #[must_use]
    pub fn missing_keys(&self) -> Option<String> {
        let replicas = self.shared.replicas.read();
        let ready = || replicas.iter().filter(|replica| replica.is_ready());
        let is_own = |replica: &Replica| self.shared.here.get().is_some_and(|here| here.id() == replica.id());
        let is_replaced = |lost: &Replica| ready().any(|other| other.scope().covers_all(lost.ranges()));
        let mut lost =
            replicas.iter().filter(|replica| !replica.is_ready() && !is_own(replica) && !is_replaced(replica));
        lost.find_map(|replica| replica.probe()?.with(|health| health.problem()))
    }

    /// Call this when [`Forwarder::pick`] has found nothing.
    pub(super) async fn await_replica(&self, ranges: &[KeyRange], asked: &[u64]) -> Option<Arc<Replica>> {
        // With several cells, calls must get past a lost one quickly.
        if !self.shared.is_main || self.routes().is_some() {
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
        let headers = HeaderMap::from_iter([(tailwater_rpc::call::HAS_LEADER, http::HeaderValue::from_static("true"))]);
        for second in 0..20 {
            forwarder.check_vacancy();
            let is_told = forwarder.watch_fault(crate::route::no_replica(), &[], &headers) == Fault::NoLeader;
            assert_eq!(is_told, second >= 12);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        forwarder.add_served(1, |_| unreachable!("nothing is sent"));
        forwarder.check_vacancy();
        assert_ne!(forwarder.watch_fault(crate::route::no_replica(), &[], &headers), Fault::NoLeader);
    }

    #[tokio::test(start_paused = true)]
    async fn keys_are_missing_from_the_round_in_which_their_last_holder_was_lost() {
        let key = |key: &'static str| KeyRange::from_etcd(key.into(), "".into());
        let (all, only_b, second) = (Scope::default(), Scope::new(&[key("b")]), Duration::from_secs(1));
        let mut rounds = Rounds::default();
        for ready in [&[&only_b][..], &[&only_b], &[&all, &only_b], &[&only_b], &[&only_b], &[]] {
            if rounds.scopes.len() < 2 {
                assert_eq!(rounds.time_without(|scope| scope.covers(&key("a"))), Duration::ZERO);
            }
            rounds.record(ready, Instant::now());
            tokio::time::sleep(second).await;
        }
        let times = ["a", "b"].map(|name| rounds.time_without(|scope| scope.covers(&key(name))));
        assert_eq!(times, [3 * second, second]);
    }
}
