//! Pauses merging into the base while the `base` column family is being copied. Each request for a pause is called a
//! *hold*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::CopyPoint;

/// The longest continuous pause allowed, even if copies run back to back.
const STRETCH_MAX: Duration = Duration::from_secs(2 * 3600);

/// The active holds and their expiry times.
#[derive(Debug, Default)]
pub(super) struct Holds {
    held: Mutex<Held>,
}

#[derive(Debug, Default)]
struct Held {
    /// The expiry time of each copy's hold. The caller limits the number of copies.
    until: BTreeMap<u64, Instant>,
    /// The holds of the backups that haven't been ended.
    backups: BTreeSet<u64>,
    last: u64,
    /// When the current continuous pause began.
    since: Option<Instant>,
}

impl Holds {
    /// Whether any hold is currently active.
    pub(super) fn is_held(&self) -> bool {
        self.held.lock().is_held(Instant::now())
    }

    /// Ends the holds of all backups, and returns their number.
    pub(super) fn end_backups(&self) -> usize {
        let mut held = self.held.lock();
        let ended = std::mem::take(&mut held.backups);
        held.until.retain(|id, _| !ended.contains(id));
        ended.len()
    }
}

impl Held {
    fn is_held(&mut self, now: Instant) -> bool {
        self.until.retain(|_, until| *until > now);
        if self.until.is_empty() {
            self.since = None;
            return false;
        }
        now.duration_since(*self.since.get_or_insert(now)) < STRETCH_MAX
    }
}

/// Pauses merging into the base for a copy of the state. The hold expires unless renewed, and ends when dropped. Expiry
/// is safe for readers, because [`super::EventLog::copy_base`] fails if the merge point has moved.
#[derive(Debug)]
pub struct MergeHold {
    holds: Arc<Holds>,
    id: u64,
    point: CopyPoint,
}

impl MergeHold {
    pub(super) fn new(holds: &Arc<Holds>, point: CopyPoint, lifetime: Duration) -> Self {
        let mut held = holds.held.lock();
        held.last += 1;
        let id = held.last;
        held.until.insert(id, Instant::now() + lifetime);
        drop(held);
        Self { holds: Arc::clone(holds), id, point }
    }

    /// Lets [`Holds::end_backups`] end this hold.
    pub(super) fn for_backup(self) -> Self {
        self.holds.held.lock().backups.insert(self.id);
        self
    }

    /// Like [`MergeHold::renew`], but returns `false` instead if the backup was ended.
    pub(super) fn renew_for_backup(&self, lifetime: Duration) -> bool {
        let mut held = self.holds.held.lock();
        let lasts = held.backups.contains(&self.id);
        if lasts {
            held.until.insert(self.id, Instant::now() + lifetime);
        }
        lasts
    }

    /// Identifies the version of the `base` column family at the time the hold was taken.
    #[must_use]
    pub fn point(&self) -> CopyPoint {
        self.point
    }

    /// Makes the hold last for `lifetime` from now, even if it had expired.
    pub fn renew(&self, lifetime: Duration) {
        self.holds.held.lock().until.insert(self.id, Instant::now() + lifetime);
    }
}

impl Drop for MergeHold {
    fn drop(&mut self) {
        let mut held = self.holds.held.lock();
        held.backups.remove(&self.id);
        held.until.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_holds_share_one_time_limit() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut held = Held::default();
        assert!(!held.is_held(begin));
        held.until.insert(1, at(100));
        assert!(held.is_held(begin));
        held.until.insert(2, at(100_000));
        assert!(held.is_held(at(7199)), "the first has expired, the second has not");
        assert!(!held.is_held(at(7200)));
        held.until.clear();
        assert!(!held.is_held(at(7201)));
        held.until.insert(3, at(100_000));
        assert!(held.is_held(at(7202)), "a new stretch");
    }
}
