//! Reads the freshness reports in the heartbeats of one stream.
//!
//! On a slow link, a heartbeat can be queued behind frames for seconds, so its report is already stale on arrival. The
//! fastest recent heartbeat gives the offset between the two nodes' clocks. For any other heartbeat, the extra time it
//! took is treated as queueing delay.

use std::time::{Duration, Instant};

use tailwater_api::tail as wire;
use tailwater_model::{FreshnessReport, Position};

/// A heartbeat counts as recent for between one and two of these periods. Older heartbeats are ignored because the
/// clocks drift apart.
const PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Reports {
    /// Estimates of the instant at which the source's clock was zero: the earliest estimate from this period, and the
    /// earliest from the previous one.
    zeros: [Option<Instant>; 2],
    period_began: Instant,
}

impl Reports {
    pub(super) fn new(now: Instant) -> Self {
        Self { zeros: [None; 2], period_began: now }
    }

    /// Returns the report in a heartbeat that has just arrived.
    pub(super) fn read(&mut self, heartbeat: &wire::Heartbeat, now: Instant) -> FreshnessReport {
        let Some(told) = heartbeat.freshness else {
            let position = Position(heartbeat.reached.map_or(0, |reached| reached.position));
            let age = Some(Duration::from_millis(heartbeat.core_age_ms));
            // A source without a report gives a nonzero age only while it has no leader.
            let is_leaderless = heartbeat.core_age_ms > 0;
            return FreshnessReport { position, age, committed: position, stalled: Duration::ZERO, is_leaderless };
        };
        let waited = self.waited(Duration::from_millis(told.clock_ms), now);
        FreshnessReport {
            position: Position(told.position),
            age: told.age_ms.map(|age| Duration::from_millis(age) + waited),
            committed: Position(told.committed),
            stalled: Duration::from_millis(told.stalled_ms),
            is_leaderless: told.is_leaderless,
        }
    }

    fn waited(&mut self, clock: Duration, now: Instant) -> Duration {
        let Some(zero) = now.checked_sub(clock) else { return Duration::ZERO };
        if now - self.period_began >= PERIOD {
            *self = Self { zeros: [None, self.zeros[0]], period_began: now };
        }
        self.zeros[0] = Some(self.zeros[0].map_or(zero, |earliest| earliest.min(zero)));
        zero - self.zeros.into_iter().flatten().fold(zero, Instant::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_adds_to_the_age_and_a_drifting_clock_does_not() {
        let began = Instant::now();
        let mut reports = Reports::new(began);
        let mut age_ms = |sent_ms: u64, arrived_ms: u64| {
            let freshness = wire::Freshness { age_ms: Some(7), clock_ms: 9_000_000 + sent_ms, ..Default::default() };
            let heartbeat = wire::Heartbeat { freshness: Some(freshness), ..Default::default() };
            reports.read(&heartbeat, began + Duration::from_millis(arrived_ms)).age.expect("it was sent").as_millis()
        };
        assert_eq!([age_ms(0, 50), age_ms(100, 4150), age_ms(5000, 5050)], [7, 4007, 7]);
        for second in 6..100_000 {
            assert!(age_ms(second * 1000, second * 1001) < 200);
        }
    }
}
