//! A rate limiter for bulk streams, in bytes per second.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Streams may make up for this much time. Otherwise each read from the disk, and each timer that fires late, would
/// lower the rate.
const CREDIT: Duration = Duration::from_millis(10);

/// A rate limit shared by all streams of one kind. Each stream may burst by about one message, plus [`CREDIT`].
#[derive(Debug)]
pub(super) struct ByteRate {
    /// 0 means unlimited.
    pub(super) bytes_per_second: AtomicU64,
    /// The earliest time at which more bytes may be sent.
    free_at: Mutex<Option<Instant>>,
    /// All bytes reserved so far.
    pub(super) taken_bytes: AtomicU64,
    /// Notified when a stream has to wait.
    pub(super) held_back: Notify,
}

impl ByteRate {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.into(),
            free_at: Mutex::new(None),
            taken_bytes: AtomicU64::new(0),
            held_back: Notify::new(),
        }
    }

    /// Reserves `bytes` and returns how long to wait before sending them.
    pub(super) fn take(&self, bytes: usize, now: Instant) -> Duration {
        self.taken_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let bytes_per_second = self.bytes_per_second.load(Ordering::Relaxed);
        if bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let nanos = (bytes as u64).saturating_mul(1_000_000_000) / bytes_per_second;
        let mut free_at = self.free_at.lock();
        let begin = free_at.max(now.checked_sub(CREDIT)).unwrap_or(now);
        *free_at = Some(begin + Duration::from_nanos(nanos));
        drop(free_at);
        if begin > now {
            self.held_back.notify_one();
        }
        begin.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn streams_share_the_rate_and_idle_time_earns_little_credit() {
        let rate = ByteRate::new(1000);
        let now = Instant::now();
        assert_eq!(rate.take(500, now), Duration::ZERO);
        assert_eq!(rate.take(500, now), Duration::from_millis(500) - CREDIT);
        assert_eq!(rate.take(500, now + Duration::from_millis(200)), Duration::from_millis(800) - CREDIT);
        let later = now + Duration::from_secs(60);
        assert_eq!(rate.take(100, later), Duration::ZERO);
        assert_eq!(rate.take(100, later), Duration::from_millis(100) - CREDIT);
        assert_eq!(ByteRate::new(0).take(1 << 40, now), Duration::ZERO);
    }

    #[test]
    fn only_a_stream_that_waits_is_announced() {
        let (rate, now) = (ByteRate::new(1000), Instant::now());
        let is_announced_after = |bytes| {
            rate.take(bytes, now);
            rate.held_back.notified().now_or_never().is_some()
        };
        assert_eq!([5, 500, 1].map(is_announced_after), [false, false, true]);
        assert_eq!(rate.taken_bytes.load(Ordering::Relaxed), 506);
    }

    #[test]
    fn late_timers_do_not_lower_the_rate() {
        let (rate, began) = (ByteRate::new(1_000_000), Instant::now());
        let mut now = began;
        for _ in 0..4000 {
            let wait = rate.take(250, now);
            now += if wait.is_zero() { wait } else { wait + Duration::from_millis(2) };
        }
        assert!((980..1010).contains(&(now - began).as_millis()), "{:?}", now - began);
    }
}
