//! Reports another thread's progress to the replica thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A counter that another thread advances and the replica thread reads whenever it wakes. Advancing the counter wakes
/// the replica thread only if it is waiting for progress. Most of the time nothing depends on the counter, and a
/// wake-up would cost more than the resulting work.
pub(crate) struct Progress {
    reached: AtomicU64,
    awaited: AtomicBool,
}

impl Progress {
    /// Creates a counter. The replica thread is assumed to be waiting for progress until it first calls `set_awaited`.
    pub(crate) fn new(reached: u64) -> Self {
        Self { reached: AtomicU64::new(reached), awaited: AtomicBool::new(true) }
    }

    pub(crate) fn get(&self) -> u64 {
        self.reached.load(Ordering::SeqCst)
    }

    /// Advances the counter. Returns `true` if the caller must wake the replica thread.
    #[must_use]
    pub(crate) fn raise(&self, reached: u64) -> bool {
        // This thread writes `reached` and then reads `awaited`, and the replica thread does the opposite. So at least
        // one of them sees the other's write, and no wake-up is lost.
        self.reached.store(reached, Ordering::SeqCst);
        self.awaited.load(Ordering::SeqCst)
    }

    /// Sets whether the replica thread is waiting for a value above `seen`. Returns `true` if the thread is waiting and
    /// the counter is already above `seen`.
    pub(crate) fn set_awaited(&self, awaited: bool, seen: u64) -> bool {
        self.awaited.store(awaited, Ordering::SeqCst);
        awaited && self.get() > seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_woken_or_sees_the_progress_itself() {
        let progress = Progress::new(3);
        assert!(progress.raise(4), "at first it is awaited");
        assert!(!progress.set_awaited(false, 4));
        assert!(!progress.raise(5));
        assert!(progress.set_awaited(true, 4), "5 came in between");
        assert!(!progress.set_awaited(true, 5));
        assert!(progress.raise(6));
        assert_eq!(progress.get(), 6);
    }
}
