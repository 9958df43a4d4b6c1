//! Bytes that count against a memory limit for as long as their owner exists.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Adds bytes to a counter, and subtracts them when dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    counter: Arc<AtomicUsize>,
    bytes: usize,
}

impl Charge {
    pub(crate) fn new(counter: &Arc<AtomicUsize>, bytes: usize) -> Self {
        counter.fetch_add(bytes, Ordering::Relaxed);
        Self { counter: counter.clone(), bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.counter.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
