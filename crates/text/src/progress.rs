//! Describes how far long work has come: its bytes, its rate and the time left.

use std::fmt;
use std::time::{Duration, Instant};

use crate::{duration, size};

/// The log target for progress that a command shows on a terminal, even if it otherwise logs only warnings.
pub const LOG_TARGET: &str = "tailwater::progress";
/// Progress is due this long after the work has begun, and then at this interval.
const INTERVAL: Duration = Duration::from_secs(5);

/// Counts the bytes of one piece of work. It is displayed as `1.5 GiB of 2.0 GiB, 100 MiB/s, 6s left`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Progress {
    began: Instant,
    reported: Instant,
    /// The bytes of earlier attempts, which don't count towards the rate.
    resumed_at: u64,
    done: u64,
    /// The expected bytes in all. 0 if unknown.
    pub total: u64,
}

impl Progress {
    /// Begins work of which `done` bytes are already there.
    #[must_use]
    pub fn new(done: u64, total: u64) -> Self {
        let now = Instant::now();
        Self { began: now, reported: now, resumed_at: done, done, total }
    }

    /// Returns the bytes so far.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.done
    }

    /// Counts `bytes` more. Returns whether the caller should log the progress now.
    pub fn add(&mut self, bytes: u64) -> bool {
        self.done = self.done.saturating_add(bytes);
        let is_due = self.reported.elapsed() >= INTERVAL;
        if is_due {
            self.reported = Instant::now();
        }
        is_due
    }

    fn describe(&self, elapsed: Duration) -> String {
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        let per_second = (self.done - self.resumed_at).saturating_mul(1000) / millis;
        let (done, total, rate) = (size::binary(self.done), size::binary(self.total), size::binary(per_second));
        // The total may be an estimate that has turned out too low.
        match self.total.checked_sub(self.done).filter(|_| self.total > 0) {
            None => format!("{done} so far, {rate}/s"),
            Some(_) if per_second == 0 => format!("{done} of {total}"),
            Some(left) => {
                let left = duration::format(Duration::from_secs(left.div_ceil(per_second)));
                format!("{done} of {total}, {rate}/s, {left} left")
            }
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.describe(self.began.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_ten_seconds(resumed_mib: u64, added_mib: u64, total_mib: u64) -> String {
        let mut progress = Progress::new(resumed_mib << 20, total_mib << 20);
        progress.add(added_mib << 20);
        progress.describe(Duration::from_secs(10))
    }

    #[test]
    fn the_time_left_follows_from_the_rate_of_this_attempt() {
        assert_eq!(after_ten_seconds(0, 1024, 10_240), "1.0 GiB of 10.0 GiB, 102 MiB/s, 1m31s left");
        assert_eq!(after_ten_seconds(900, 50, 1000), "950 MiB of 1000 MiB, 5.0 MiB/s, 10s left");
    }

    #[test]
    fn no_time_is_given_without_a_total_or_a_rate() {
        assert_eq!(after_ten_seconds(0, 100, 0), "100 MiB so far, 10.0 MiB/s");
        assert_eq!(after_ten_seconds(0, 100, 90), "100 MiB so far, 10.0 MiB/s");
        assert_eq!(after_ten_seconds(100, 0, 200), "100 MiB of 200 MiB");
    }

    #[test]
    fn progress_is_due_once_per_interval() {
        let mut progress = Progress::new(0, 0);
        progress.reported -= INTERVAL;
        assert_eq!([progress.add(1), progress.add(1)], [true, false]);
    }
}
