//! Gathers the periodic renewals of many clients, so that they share a round of the quorum.
//!
//! Such a renewal waits for the node's next *tick* before it is sent. The leader confirms its leadership once for all
//! renewals that arrive together. Each still gets its own answer from the leader.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time between ticks. etcd's client repeats a renewal that has had no answer for half a second.
const TICK: Duration = Duration::from_millis(250);
/// Renewals wait only while a node gets at least this many periodic ones in a tick.
const CROWD_MIN: usize = 8;
/// A lease with a shorter TTL is renewed at once.
const TTL_MIN: Duration = Duration::from_secs(10);
/// A renewal isn't periodic if its stream had an answer less than this long ago.
const PERIOD_MIN: Duration = Duration::from_secs(1);
/// Number of leases that a stream remembers. The others are renewed at once.
const LEASES_MAX: usize = 8;

/// A node's ticks.
#[derive(Default)]
pub(crate) struct RenewalTicks(Mutex<Option<Tick>>);

struct Tick {
    at: Instant,
    renewals: usize,
    /// The number of renewals in the tick before.
    earlier: usize,
}

impl RenewalTicks {
    /// Counts a periodic renewal. Returns when to send it, or `None` if too few would share the round.
    pub(super) fn join(&self, now: Instant) -> Option<Instant> {
        let mut next = self.0.lock();
        let passed = next.take_if(|tick| tick.at <= now).filter(|tick| now < tick.at + TICK);
        let earlier = passed.map_or(0, |tick| tick.renewals);
        let tick = next.get_or_insert(Tick { at: now + TICK, renewals: 0, earlier });
        tick.renewals += 1;
        (tick.renewals.max(tick.earlier) >= CROWD_MIN).then_some(tick.at)
    }
}

/// The last renewals of one stream.
#[derive(Default)]
pub(super) struct LastRenewals {
    answered: Option<Instant>,
    /// The leases with a long TTL, each with the time at which half of it has passed.
    leases: Vec<(i64, Instant)>,
}

impl LastRenewals {
    /// Records the IDs and TTLs that the leader has answered to a request that was `sent` earlier.
    pub(super) fn note(&mut self, renewed: &[(i64, i64)], sent: Instant, now: Instant) {
        self.answered = Some(now);
        for &(id, ttl) in renewed {
            self.leases.retain(|(known, half)| *known != id && *half > now);
            let ttl = Duration::from_secs(ttl.try_into().unwrap_or(0));
            if ttl >= TTL_MIN && self.leases.len() < LEASES_MAX {
                self.leases.extend(sent.checked_add(ttl / 2).map(|half| (id, half)));
            }
        }
    }

    /// Whether these renewals are periodic, and their leases still have half of their time after a tick.
    pub(super) fn can_wait(&self, ids: &[i64], now: Instant) -> bool {
        let has_time = |id: &i64| self.leases.iter().any(|(known, half)| known == id && now + TICK <= *half);
        self.answered.is_some_and(|answered| now >= answered + PERIOD_MIN) && ids.iter().all(has_time)
    }
}
