//! Decides when to reclaim the disk space used by obsolete data (garbage), and throttles writes while garbage is
//! filling the disk.
//!
//! The manual calls for enough disk space to hold twice the quota, the raft log and an extra 1 GiB. Writes are refused
//! once only half of that extra space is left, because a merge writes new files before it deletes the old ones.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_eventlog::{EventLog, Space};

use super::shared::{Shared, spawn};
use crate::ProposeError;

/// The minimum amount of garbage that justifies rewriting the store.
const GARBAGE_BYTES_MIN: u64 = 64 << 20;
/// The corresponding threshold for a store that is nearly all garbage.
const NEARLY_EMPTY_GARBAGE_BYTES_MIN: u64 = 4 << 20;
/// Disk space that the state may use beyond twice the quota.
const SPARE_BYTES: u64 = 512 << 20;
/// The write rate when throttling starts. It falls to 0 as disk usage reaches the limit.
const SLOWED_BYTES_PER_SECOND: f64 = 64e6;
/// Writes that would have to wait longer than this are refused.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// How often to check for a stop request during a pause.
const PAUSE_STEP: Duration = Duration::from_millis(50);

/// Whether there is enough garbage to justify merging the whole store.
fn is_worthwhile(Space { counted, on_disk, dropped }: Space, quota: u64) -> bool {
    // Garbage is normally the size on disk minus the size that counts against the quota. In a compressed store, the
    // counted size itself includes garbage, so that estimate is too low. `dropped` gives an upper bound instead.
    let is_nearly_full = quota > 0 && counted > quota / 4 * 3;
    let hides_garbage = is_nearly_full && counted >= on_disk && dropped >= counted / 2;
    let garbage = dropped.min(on_disk.saturating_sub(counted));
    let part = if quota > 0 && on_disk > quota { 4 } else { 2 };
    hides_garbage
        || garbage >= GARBAGE_BYTES_MIN.max(counted / part)
        || garbage >= NEARLY_EMPTY_GARBAGE_BYTES_MIN.max(4 * counted)
}

/// Returns the write rate limit in bytes per second, or `None` if writes aren't throttled.
fn slowed_rate(on_disk: u64, quota: u64) -> Option<f64> {
    let limit = quota.saturating_mul(2).saturating_add(SPARE_BYTES);
    let slowed_bytes = quota / 2;
    let room = limit.saturating_sub(on_disk);
    (room < slowed_bytes).then(|| SLOWED_BYTES_PER_SECOND * room as f64 / slowed_bytes as f64)
}

/// Runs a thread while there is garbage to free. Dropping the reclaimer joins the thread.
#[derive(Default)]
pub(crate) struct Reclaimer(Option<JoinHandle<()>>);

impl Reclaimer {
    /// Starts the thread if it is needed. The merge into the base must be up to date.
    pub(crate) fn look(&mut self, shared: &Arc<Shared>, events: &EventLog) {
        let quota = shared.config.quota_bytes;
        if self.0.as_ref().is_some_and(|thread| !thread.is_finished()) || !is_worthwhile(events.space(), quota) {
            return;
        }
        let own = Arc::clone(shared);
        let events = events.clone();
        let reclaim = move || {
            // Merges run only half the time, to leave disk bandwidth for writes, unless writes are waiting on them.
            let pause = |took| {
                let until = Instant::now() + took;
                let is_urgent = || slowed_rate(events.space().on_disk, quota).is_some();
                while Instant::now() < until && !own.stopping() && !is_urgent() {
                    std::thread::sleep(PAUSE_STEP.min(took));
                }
                !own.stopping()
            };
            events.reclaim(|space| is_worthwhile(space, quota), pause).map_err(|error| error.to_string())
        };
        // If the thread can't be spawned, the next round tries again.
        self.0 = spawn("reclaim", Arc::clone(shared), reclaim).ok();
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        // `spawn` has already reported any panic.
        drop(self.0.take().map(JoinHandle::join));
    }
}

/// Throttles writes while garbage accumulates faster than it is freed.
#[derive(Default)]
pub(crate) struct Throttle {
    /// When the next write may start, and when the last warning was logged.
    times: Mutex<(Option<Instant>, Option<Instant>)>,
}

impl Throttle {
    /// Returns how long a write of `cost` bytes must wait, if at all.
    ///
    /// # Errors
    /// Fails with `TooManyRequests` if the wait would be too long.
    pub(crate) fn delay(&self, on_disk: u64, quota: u64, cost: u64) -> Result<Option<Duration>, ProposeError> {
        let Some(rate) = slowed_rate(on_disk, quota) else { return Ok(None) };
        let now = Instant::now();
        let (free_at, warned_at) = &mut *self.times.lock();
        if warned_at.is_none_or(|at| now - at > Duration::from_secs(60)) {
            *warned_at = Some(now);
            tracing::warn!(
                on_disk,
                quota,
                "throttling writes: obsolete data is accumulating on disk faster than it can be reclaimed"
            );
        }
        let queued = free_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        let delay = Duration::try_from_secs_f64(cost as f64 / rate).ok().and_then(|own| own.checked_add(queued));
        let delay = delay.filter(|delay| *delay <= DELAY_MAX).ok_or(ProposeError::TooManyRequests)?;
        *free_at = Some(now + delay);
        Ok(Some(delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_merged_only_for_much_new_garbage() {
        let is_merged = |counted: u64, on_disk: u64, dropped: u64| {
            is_worthwhile(Space { counted: counted << 20, on_disk: on_disk << 20, dropped: dropped << 20 }, 2 << 30)
        };
        assert!(is_merged(1000, 1500, 500) && !is_merged(1000, 1400, 5000) && !is_merged(1000, 1600, 100));
        assert!(is_merged(1800, 2300, 500), "above the quota, less is enough");
        assert!(is_merged(1, 6, 5) && !is_merged(20, 70, 50));
        assert!(is_merged(1800, 1800, 900) && !is_merged(1000, 1000, 900), "compressed");
    }

    #[test]
    fn writes_slow_down_and_then_are_refused() {
        let quota = 2 << 30;
        let delay = |on_disk: u64| Throttle::default().delay(on_disk << 20, quota, 64_000);
        assert!(matches!(delay(3584), Ok(None)));
        assert!(matches!(delay(4096), Ok(Some(delay)) if delay.as_millis() == 2));
        assert!(matches!(delay(4608), Err(ProposeError::TooManyRequests)));
        assert!(matches!(Throttle::default().delay(u64::MAX, 0, 1), Ok(None)), "no quota");
        let shared = Throttle::default();
        assert!((0..1000).any(|_| shared.delay(4096 << 20, quota, 1 << 20).is_err()), "all writes share the rate");
    }
}
