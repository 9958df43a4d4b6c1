//! Limits the rate of the merge into the base and of the merges of the base's files. They share one limit, because the
//! raft log's syncs wait behind both.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::EventLog;

/// A file merge pauses each time it has handled this many bytes.
const STEP_BYTES: usize = 512 << 10;
/// Work that has fallen behind the limit may make up for this much time.
const CREDIT: Duration = Duration::from_millis(20);
/// A huge record doesn't keep the caller from its other work for longer than this.
const PAUSE_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Pace {
    /// 0 means no limit.
    bytes_per_second: AtomicU64,
    /// How many callers are waiting for the merges. No limit applies while there is one.
    waiting: AtomicUsize,
    /// The bytes handled since the last pause.
    handled: AtomicUsize,
    /// When the latest pause ends.
    resumes: Mutex<Option<Instant>>,
}

impl Pace {
    /// Counts bytes towards the next pause, and returns their sum.
    pub(super) fn count(&self, bytes: usize) -> usize {
        self.handled.fetch_add(bytes, Relaxed) + bytes
    }

    /// Counts bytes, and sleeps if that is due.
    pub(super) fn wait_for(&self, bytes: usize) {
        if self.count(bytes) >= STEP_BYTES {
            std::thread::sleep(self.pause(Instant::now()));
        }
    }

    /// Lifts the limit while `work` runs.
    pub(super) fn unlimited<T>(&self, work: impl FnOnce() -> T) -> T {
        self.waiting.fetch_add(1, Relaxed);
        let result = work();
        self.waiting.fetch_sub(1, Relaxed);
        result
    }

    pub(super) fn limit(&self) -> Option<u64> {
        Some(self.bytes_per_second.load(Relaxed)).filter(|limit| *limit > 0 && self.waiting.load(Relaxed) == 0)
    }

    fn pause(&self, now: Instant) -> Duration {
        let bytes = self.handled.swap(0, Relaxed) as u64;
        let Some(micros) = self.limit().map(|limit| bytes * 1_000_000 / limit) else { return Duration::ZERO };
        let mut resumes = self.resumes.lock();
        let from = (*resumes).max(now.checked_sub(CREDIT)).unwrap_or(now);
        resumes.insert((from + Duration::from_micros(micros)).min(now + PAUSE_MAX)).saturating_duration_since(now)
    }
}

impl EventLog {
    /// Limits merges to this many bytes of rows a second, before compression. `None` lifts the limit.
    pub fn limit_merges(&self, bytes_per_second: Option<u64>) {
        self.current.load().engine.pace.bytes_per_second.store(bytes_per_second.unwrap_or(0), Relaxed);
    }

    /// Returns how long to pause after a step of the merge into the base.
    #[must_use]
    pub fn merge_pause(&self) -> Duration {
        self.current.load().engine.pace.pause(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_spread_unless_a_caller_waits_for_it() {
        let pace = Pace { bytes_per_second: 10_000_000.into(), ..Pace::default() };
        let time_for_ten_megabytes = |began: Instant| {
            let mut now = began;
            for _ in 0..100 {
                pace.count(100_000);
                now += pace.pause(now);
            }
            now - began
        };
        assert_eq!(pace.unlimited(|| time_for_ten_megabytes(Instant::now())), Duration::ZERO);
        for idle in [10, 1000] {
            let took = time_for_ten_megabytes(Instant::now() + Duration::from_secs(idle));
            assert_eq!(took + CREDIT, Duration::from_secs(1), "an idle time allows no burst");
        }
    }
}
