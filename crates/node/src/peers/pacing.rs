//! Sends the state to new nodes, and history to fanouts, as fast as the write path allows.
//!
//! Meanwhile, the source repeatedly measures the latency of a barrier, which passes through the same threads and links
//! as a write. A member also adds the duration of its last disk sync. A rate rises while this delay stays near its
//! lowest value, and is halved otherwise.
//!
//! A transfer is one long call, but history is read in many short ones. So the pace of history follows the bytes that
//! were sent in each period. A source sends no barriers for readers that the lowest rate satisfies.

use std::sync::Arc;
use std::time::Duration;

use tailwater_consensus::plane::{Plane, Request};
use tailwater_transport::{TailService, TailServiceConfig};
use tokio::time::{Instant, sleep_until};

const PERIOD: Duration = Duration::from_millis(100);
const RATE_MAX: u64 = 2 << 30;
/// A transfer's rate is halved when the delay exceeds twice its lowest value plus this allowance for timer and
/// scheduling jitter. History has no allowance: with one, it raised the p99 of writes by a fifth.
const SLACK: Duration = Duration::from_millis(3);
/// History keeps its rate through fewer than this many quiet periods in a row.
const QUIET_PERIODS_MAX: u32 = 10;

struct Pace {
    bytes_per_second: u64,
    rate_min: u64,
    slack: Duration,
    lowest_delay: Duration,
}

/// The pace of history, from when a read is held back until the readers are quiet again.
struct HistoryPace {
    pace: Pace,
    /// The bytes per second that were sent in the last period.
    used: u64,
    quiet_periods: u32,
}

impl Pace {
    /// Starts at the lowest rate.
    fn new(rate_min: u64, slack: Duration) -> Self {
        Self { bytes_per_second: rate_min, rate_min, slack, lowest_delay: PERIOD * 10 }
    }

    /// Without a delay, the barrier has failed, and the pace starts again.
    fn on_delay(&mut self, delay: Option<Duration>) {
        let Some(delay) = delay else {
            *self = Self::new(self.rate_min, self.slack);
            return;
        };
        self.lowest_delay = self.lowest_delay.min(delay);
        let rate = self.bytes_per_second;
        let next = if delay > 2 * self.lowest_delay + self.slack { rate / 2 } else { rate + self.rate_min };
        self.bytes_per_second = next.clamp(self.rate_min, RATE_MAX);
    }
}

impl HistoryPace {
    fn new() -> Self {
        let pace = Pace::new(TailServiceConfig::default().history_bytes_per_second, Duration::ZERO);
        Self { pace, used: 0, quiet_periods: 0 }
    }

    /// Notes the bytes per second of the last period. Returns whether the delay must be measured.
    fn on_period(&mut self, used: u64) -> bool {
        self.used = used;
        let is_busy = self.uses_most_of(self.pace.rate_min);
        self.quiet_periods = if is_busy { 0 } else { self.quiet_periods + 1 };
        if self.quiet_periods >= QUIET_PERIODS_MAX {
            self.pace = Pace::new(self.pace.rate_min, self.pace.slack);
        }
        is_busy
    }

    /// The rate rises only while readers use most of it. Otherwise it would take several halvings to slow them down.
    fn on_delay(&mut self, delay: Option<Duration>) {
        let before = self.pace.bytes_per_second;
        self.pace.on_delay(delay);
        if !self.uses_most_of(before) {
            self.pace.bytes_per_second = self.pace.bytes_per_second.min(before);
        }
    }

    fn uses_most_of(&self, rate: u64) -> bool {
        self.used >= rate / 4 * 3
    }

    fn is_over(&self) -> bool {
        self.quiet_periods > 0 && self.pace.bytes_per_second == self.pace.rate_min
    }
}

/// Adapts both rates until dropped. If `fixed` is nonzero, that is the rate of transfers, and history keeps its lowest.
pub(crate) async fn run(tail: TailService, fixed: u64, plane: Arc<dyn Plane>, last_sync: impl Fn() -> Duration) {
    if fixed > 0 {
        return tail.set_transfer_rate(fixed);
    }
    tokio::join!(pace_transfers(&tail, &*plane, &last_sync), pace_history(&tail, &*plane, &last_sync));
}

async fn pace_transfers(tail: &TailService, plane: &dyn Plane, last_sync: impl Fn() -> Duration) {
    let mut pace = Pace::new(TailServiceConfig::default().transfer_bytes_per_second, SLACK);
    loop {
        tail.transfer_begun().await;
        let due = Instant::now() + PERIOD;
        sleep_until(due).await;
        let delay = measure(plane, due, &last_sync).await;
        pace.on_delay(delay.filter(|_| tail.is_transferring()));
        tail.set_transfer_rate(pace.bytes_per_second);
    }
}

async fn pace_history(tail: &TailService, plane: &dyn Plane, last_sync: impl Fn() -> Duration) {
    loop {
        tail.history_held_back().await;
        let mut history = HistoryPace::new();
        while !history.is_over() {
            let (began, before) = (Instant::now(), tail.history_bytes());
            sleep_until(began + PERIOD).await;
            let used = u128::from(tail.history_bytes() - before) * 1000 / began.elapsed().as_millis().max(1);
            if history.on_period(u64::try_from(used).unwrap_or(u64::MAX)) {
                history.on_delay(measure(plane, began + PERIOD, &last_sync).await);
            }
            tail.set_history_rate(history.pace.bytes_per_second);
        }
    }
}

/// Returns the delay of a write that was `due`, or `None` if the leader doesn't answer.
async fn measure(plane: &dyn Plane, due: Instant, last_sync: impl Fn() -> Duration) -> Option<Duration> {
    tokio::time::timeout(PERIOD * 10, plane.ask_leader(Request::Barrier)).await.ok()?.ok()?;
    Some(due.elapsed() + last_sync())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a period in which readers want this many MiB/s, and a barrier takes `millis`. Returns the next rate in MiB/s.
    fn period(history: &mut HistoryPace, wanted: u64, millis: u64) -> u64 {
        if history.on_period(history.pace.bytes_per_second.min(wanted << 20)) {
            history.on_delay(Some(Duration::from_millis(millis)));
        }
        history.pace.bytes_per_second >> 20
    }

    #[test]
    fn the_rate_rises_until_the_write_path_slows_down() {
        let mut pace = Pace::new(128 << 20, SLACK);
        let mib = [20, 25, 20, 60, 60, 60, 30].map(|millis| {
            pace.on_delay(Some(Duration::from_millis(millis)));
            pace.bytes_per_second >> 20
        });
        assert_eq!(mib, [256, 384, 512, 256, 128, 128, 256]);
    }

    #[test]
    fn history_rises_as_far_as_its_readers_need_and_gives_way_to_writes() {
        let mut history = HistoryPace::new();
        let mib = [2, 2, 2, 2, 2, 2, 5, 5, 5, 2].map(|millis| period(&mut history, 200, millis));
        assert_eq!(mib, [128, 192, 256, 320, 320, 320, 160, 80, 64, 128]);
        history.on_delay(None);
        assert_eq!(history.pace.bytes_per_second, 64 << 20);
    }

    #[test]
    fn history_keeps_its_rate_through_a_gap_and_falls_back_after_a_second() {
        let mut history = HistoryPace::new();
        assert_eq!([500, 500, 0, 0, 500].map(|wanted| period(&mut history, wanted, 2)), [128, 192, 192, 192, 256]);
        for _ in 1..QUIET_PERIODS_MAX {
            assert_eq!((period(&mut history, 0, 2), history.is_over()), (256, false));
        }
        assert_eq!((period(&mut history, 0, 2), history.is_over()), (64, true));
    }

    #[test]
    fn light_use_of_history_needs_no_barrier() {
        let mut history = HistoryPace::new();
        assert!(!history.on_period(40 << 20) && history.is_over());
    }
}
