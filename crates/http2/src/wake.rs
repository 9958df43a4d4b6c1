//! Tracks which streams need polling. Waking any number of streams only wakes the connection's task once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// The set of woken streams on a connection.
#[derive(Default)]
pub(crate) struct Woken {
    /// The woken slots, without duplicates.
    slots: Mutex<Vec<usize>>,
    task: AtomicWaker,
    /// Set while the connection is being polled. The connection checks `slots` again before it sleeps.
    is_busy: AtomicBool,
}

impl Woken {
    /// Marks the start of a poll of the connection.
    pub(crate) fn begin(&self, cx: &Context<'_>) {
        self.task.register(cx.waker());
        self.is_busy.store(true, Ordering::SeqCst);
    }

    /// Marks the end of a poll. Returns true if a stream was woken in the meantime, so another poll is needed.
    pub(crate) fn end(&self) -> bool {
        self.is_busy.store(false, Ordering::SeqCst);
        !self.slots.lock().is_empty()
    }

    /// Removes the woken slots and appends them to `into`.
    pub(crate) fn take(&self, into: &mut impl Extend<usize>) {
        into.extend(self.slots.lock().drain(..));
    }

    fn push(&self, slot: usize) {
        let is_first = {
            let mut slots = self.slots.lock();
            slots.push(slot);
            slots.len() == 1
        };
        // Only the first slot in the list needs to wake the task. For later slots, that wakeup has already happened or
        // is about to.
        if is_first && !self.is_busy.load(Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

/// Wakes one stream. The waker belongs to a slot and is reused by successive streams, since spurious wakeups are cheap.
pub(crate) struct SlotWaker {
    woken: Arc<Woken>,
    slot: usize,
    /// Whether the slot is in `Woken` or in the connection's own queue.
    is_queued: AtomicBool,
}

impl SlotWaker {
    pub(crate) fn new(woken: Arc<Woken>, slot: usize) -> Arc<Self> {
        Arc::new(Self { woken, slot, is_queued: AtomicBool::new(false) })
    }

    /// Marks the slot as queued. Returns true if it wasn't already, in which case the caller must queue it.
    pub(crate) fn queue(&self) -> bool {
        !self.is_queued.swap(true, Ordering::AcqRel)
    }

    /// Marks the slot as dequeued, so that the next wakeup queues it again.
    pub(crate) fn leave(&self) {
        self.is_queued.store(false, Ordering::Release);
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.queue() {
            self.woken.push(self.slot);
        }
    }
}
