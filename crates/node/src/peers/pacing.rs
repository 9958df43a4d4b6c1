//! Sends the state to new nodes, and history to fanouts, as fast as the write path allows.
//!
//! Meanwhile, the source repeatedly measures the latency of a barrier, which passes through the same threads and links
//! as a write. A member also adds the duration of its last disk sync. A rate rises while this delay stays near its
//! lowest value, and is halved otherwise.
//!
//! A transfer is one long call, but history is read in many short ones. So the pace of history follows the bytes that
//! were sent in each period. A source sends no barriers for readers that the lowest rate satisfies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tailwater_plane::{Plane, Request};
use tailwater_transport::{TailService, TailServiceConfig};
use tokio::time::{Instant, sleep_until};

const PERIOD: Duration = Duration::from_millis(100);
const RATE_MAX: u64 = 2 << 30;
/// A transfer's rate is halved when the delay exceeds twice its lowest value plus this allowance for timer and
/// scheduling jitter. History gets only as much of it as [`HistoryPace::usual_local_delay`] needs: with all of it,
/// history raised the p99 of writes by a fifth.
const SLACK: Duration = Duration::from_millis(3);
/// History keeps this many local delays, the latest that were measured at the lowest rate.
const LOCAL_DELAYS_MAX: usize = 15;
/// History keeps its rate through fewer than this many quiet periods in a row.
const QUIET_PERIODS_MAX: u32 = 10;

/// The delay of a write, in two parts.
#[derive(Clone, Copy)]
struct Delay {
    /// How late the timer fired, plus the last disk sync.
    local: Duration,
    barrier: Duration,
}

struct Pace {
    bytes_per_second: u64,
    rate_min: u64,
    lowest_delay: Duration,
}

/// The pace of history, from when a read is held back until the readers are quiet again.
struct HistoryPace {
    pace: Pace,
    /// The bytes per second that were sent in the last period.
    used: u64,
    quiet_periods: u32,
    local_delays: VecDeque<Duration>,
}

impl Pace {
    /// Starts at the lowest rate.
    fn new(rate_min: u64) -> Self {
        Self { bytes_per_second: rate_min, rate_min, lowest_delay: PERIOD * 10 }
    }

    /// Without a delay, the barrier has failed, and the pace starts again. The rate gets as much of [`SLACK`] as it
    /// needs to rise at a delay of `usual`. Without `usual`, it gets all of it.
    fn on_delay(&mut self, delay: Option<Delay>, usual: Option<Duration>) {
        let Some(delay) = delay.map(|delay| delay.local + delay.barrier) else {
            *self = Self::new(self.rate_min);
            return;
        };
        self.lowest_delay = self.lowest_delay.min(delay);
        let doubled = 2 * self.lowest_delay;
        let limit = usual.unwrap_or(Duration::MAX).clamp(doubled, doubled + SLACK);
        let rate = self.bytes_per_second;
        let next = if delay > limit { rate / 2 } else { rate + self.rate_min };
        self.bytes_per_second = next.clamp(self.rate_min, RATE_MAX);
    }
}

impl HistoryPace {
    fn new() -> Self {
        let pace = Pace::new(TailServiceConfig::default().history_bytes_per_second);
        Self { pace, used: 0, quiet_periods: 0, local_delays: VecDeque::new() }
    }

    /// Notes the bytes per second of the last period. Returns whether the delay must be measured.
    fn on_period(&mut self, used: u64) -> bool {
        self.used = used;
        let is_busy = self.uses_most_of(self.pace.rate_min);
        self.quiet_periods = if is_busy { 0 } else { self.quiet_periods + 1 };
        if self.quiet_periods >= QUIET_PERIODS_MAX {
            self.pace = Pace::new(self.pace.rate_min);
        }
        is_busy
    }

    /// The rate rises only while readers use most of it. Otherwise it would take several halvings to slow them down.
    fn on_delay(&mut self, delay: Option<Delay>) {
        let before = self.pace.bytes_per_second;
        if before == self.pace.rate_min {
            self.local_delays.extend(delay.map(|delay| delay.local));
            if self.local_delays.len() > LOCAL_DELAYS_MAX {
                self.local_delays.pop_front();
            }
        }
        self.pace.on_delay(delay, self.usual_local_delay());
        if !self.uses_most_of(before) {
            self.pace.bytes_per_second = self.pace.bytes_per_second.min(before);
        }
    }

    /// Returns the median. With a fast disk, jitter alone can make it more than twice the lowest delay. That is no
    /// reason to stay at the lowest rate. The barrier is left out, because history does slow it down.
    fn usual_local_delay(&self) -> Option<Duration> {
        let mut delays = Vec::from(self.local_delays.clone());
        delays.sort_unstable();
        delays.get(delays.len().saturating_sub(1) / 2).copied()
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
    let mut pace = Pace::new(TailServiceConfig::default().transfer_bytes_per_second);
    loop {
        tail.transfer_begun().await;
        let due = Instant::now() + PERIOD;
        sleep_until(due).await;
        let delay = measure(plane, due, &last_sync).await;
        pace.on_delay(delay.filter(|_| tail.is_transferring()), None);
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
async fn measure(plane: &dyn Plane, due: Instant, last_sync: impl Fn() -> Duration) -> Option<Delay> {
    let asked = Instant::now();
    tokio::time::timeout(PERIOD * 10, plane.ask_leader(Request::Barrier)).await.ok()?.ok()?;
    Some(Delay { local: asked.saturating_duration_since(due) + last_sync(), barrier: asked.elapsed() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow_barrier(millis: u64) -> Delay {
        Delay { local: Duration::ZERO, barrier: Duration::from_millis(millis) }
    }

    fn slow_sync(millis: u64) -> Delay {
        Delay { local: Duration::from_millis(millis), barrier: Duration::ZERO }
    }

    /// Runs a period in which readers want this many MiB/s. Returns the next rate in MiB/s.
    fn period_with(history: &mut HistoryPace, wanted: u64, delay: Delay) -> u64 {
        if history.on_period(history.pace.bytes_per_second.min(wanted << 20)) {
            history.on_delay(Some(delay));
        }
        history.pace.bytes_per_second >> 20
    }

    /// Runs a period in which a barrier takes `millis`.
    fn period(history: &mut HistoryPace, wanted: u64, millis: u64) -> u64 {
        period_with(history, wanted, slow_barrier(millis))
    }

    #[test]
    fn the_rate_rises_until_the_write_path_slows_down() {
        let mut pace = Pace::new(128 << 20);
        let mib = [20, 25, 20, 60, 60, 60, 30].map(|millis| {
            pace.on_delay(Some(slow_barrier(millis)), None);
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
    fn one_fast_sync_does_not_keep_history_at_its_lowest_rate() {
        let mut history = HistoryPace::new();
        let mib = [1, 3, 3, 3, 3, 4, 3].map(|millis| period_with(&mut history, 200, slow_sync(millis)));
        assert_eq!(mib, [128, 64, 64, 128, 192, 96, 160]);
    }

    #[test]
    fn slow_barriers_keep_history_at_its_lowest_rate() {
        let mut history = HistoryPace::new();
        let mib = [1, 3, 3, 3, 3, 4, 3].map(|millis| period(&mut history, 200, millis));
        assert_eq!(mib, [128, 64, 64, 64, 64, 64, 64]);
    }

    #[test]
    fn history_stays_at_its_lowest_rate_while_syncs_are_slower_than_jitter_explains() {
        let mut history = HistoryPace::new();
        assert_eq!(period_with(&mut history, 200, slow_sync(1)), 128);
        for _ in 0..2 * LOCAL_DELAYS_MAX {
            assert_eq!(period_with(&mut history, 200, slow_sync(6)), 64);
        }
        assert_eq!(history.local_delays.len(), LOCAL_DELAYS_MAX);
    }

    #[test]
    fn delays_that_a_higher_rate_causes_never_become_usual() {
        let mut history = HistoryPace::new();
        let mut mib = 64;
        for _ in 0..4 * LOCAL_DELAYS_MAX {
            mib = period_with(&mut history, 500, slow_sync(if mib == 64 { 1 } else { 3 }));
            assert!(mib <= 128, "{mib} MiB/s");
        }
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
