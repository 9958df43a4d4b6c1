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
use tailwater_plane::ProposeError;

use super::shared::{Shared, spawn};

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
/// How long to wait after a failed attempt to free garbage.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Whether there is enough garbage to justify merging the whole store.
fn is_worthwhile(Space { counted, on_disk, uncompressed, dropped }: Space, quota: u64) -> bool {
    let garbage = dropped.min(uncompressed.saturating_sub(counted));
    let part = if quota > 0 && on_disk > quota { 4 } else { 2 };
    garbage >= GARBAGE_BYTES_MIN.max(counted / part) || garbage >= NEARLY_EMPTY_GARBAGE_BYTES_MIN.max(4 * counted)
}

/// Returns how much more disk space the state may plan to use.
pub(crate) fn room(on_disk: u64, quota: u64) -> u64 {
    if quota == 0 { u64::MAX } else { quota.saturating_mul(2).saturating_sub(on_disk) }
}

/// Whether garbage must be freed at full speed.
pub(crate) fn is_urgent(on_disk: u64, quota: u64) -> bool {
    room(on_disk, quota) < quota / 4 * 3
}

/// Whether writes will soon be throttled, unless garbage is freed.
pub(crate) fn is_nearly_throttled(on_disk: u64, quota: u64) -> bool {
    is_throttled(on_disk + SPARE_BYTES / 2, quota)
}

pub(crate) fn is_throttled(on_disk: u64, quota: u64) -> bool {
    slowed_rate(on_disk, quota).is_some()
}

/// Returns the write rate limit in bytes per second, or `None` if writes aren't throttled.
fn slowed_rate(on_disk: u64, quota: u64) -> Option<f64> {
    let limit = quota.saturating_mul(2).saturating_add(SPARE_BYTES);
    let slowed_bytes = quota / 2;
    let room = limit.saturating_sub(on_disk);
    (room < slowed_bytes).then(|| SLOWED_BYTES_PER_SECOND * room as f64 / slowed_bytes as f64)
}

/// Runs a thread while there is garbage to free.
#[derive(Default)]
pub(crate) struct Reclaimer(Mutex<Option<JoinHandle<()>>>);

impl Reclaimer {
    /// Starts the thread if it is needed. The merge into the base must be up to date.
    pub(crate) fn look(&self, shared: &Arc<Shared>, events: &EventLog) {
        let quota = shared.config.quota_bytes;
        let mut thread = self.0.lock();
        if thread.as_ref().is_some_and(|thread| !thread.is_finished()) || !is_worthwhile(events.space(), quota) {
            return;
        }
        // RocksDB is already freeing the garbage.
        if events.is_merging_behind() {
            return;
        }
        let own = Arc::clone(shared);
        let events = events.clone();
        let reclaim = move || {
            if let Err(error) = events.reclaim(|space| is_worthwhile(space, quota))
                && !own.stopping()
            {
                tracing::warn!(%error, "failed to free disk space; trying again in a minute");
                std::thread::park_timeout(RETRY_AFTER);
            }
            Ok(())
        };
        // If the thread can't be spawned, the next round tries again.
        *thread = spawn("reclaim", Arc::clone(shared), reclaim).ok();
    }

    /// Ends the thread. Call this after the last flush.
    pub(crate) fn stop(&self, events: &EventLog) {
        let Some(thread) = self.0.lock().take().filter(|thread| !thread.is_finished()) else { return };
        events.cancel_file_merges();
        thread.thread().unpark();
        // `spawn` has already reported any panic.
        drop(thread.join());
    }
}

/// Throttles writes while garbage accumulates faster than it is freed.
#[derive(Default)]
pub(crate) struct Throttle {
    /// When the next write may start.
    free_at: Mutex<Option<Instant>>,
}

impl Throttle {
    /// Returns how long a write of `cost` bytes must wait, if at all.
    ///
    /// # Errors
    /// Fails with `TooManyRequests` if the wait would be too long.
    pub(crate) fn delay(&self, on_disk: u64, quota: u64, cost: u64) -> Result<Option<Duration>, ProposeError> {
        let Some(rate) = slowed_rate(on_disk, quota) else { return Ok(None) };
        let now = Instant::now();
        let mut free_at = self.free_at.lock();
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
            let [counted, on_disk, dropped] = [counted, on_disk, dropped].map(|mib| mib << 20);
            is_worthwhile(Space { counted, on_disk, uncompressed: on_disk, dropped }, 2 << 30)
        };
        assert!(is_merged(1000, 1500, 500) && !is_merged(1000, 1400, 5000) && !is_merged(1000, 1600, 100));
        assert!(is_merged(1800, 2300, 500), "above the quota, less is enough");
        assert!(is_merged(1, 6, 5) && !is_merged(20, 70, 50));
        let compressed = Space { counted: 1 << 30, on_disk: 1 << 29, uncompressed: 2 << 30, dropped: 1 << 30 };
        assert!(is_worthwhile(compressed, 2 << 30));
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
