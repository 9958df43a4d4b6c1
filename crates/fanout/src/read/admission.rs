//! Limits the total memory of large lists.
//!
//! A single-message list pins every version that it returns until its last byte is sent, even versions that the store
//! has since replaced. The memory used by large lists is therefore tracked, and a large list fails immediately if the
//! budget is exhausted. The API server decides which of the failed lists wait and retry. Small lists are not tracked.
//!
//! Invariant: `held` exceeds the limit only while a single response is larger than the limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::ReadError;

/// Single-key responses and responses up to this size don't count towards the limit.
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;

/// Tracks the memory used by all large lists.
#[derive(Debug, Default)]
pub(crate) struct ListMemory {
    held: Arc<AtomicUsize>,
    refused: AtomicUsize,
    bytes_max: usize,
}

impl ListMemory {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Bytes held by lists that are being sent.
    pub(crate) fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of lists rejected so far.
    pub(crate) fn refused(&self) -> usize {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns an empty permit; see [`ListMemory::resize`]. `beside` is the number of bytes held by other lists in the
    /// same response.
    pub(crate) fn begin(&self, beside: usize) -> ListPermit {
        ListPermit { held: self.held.clone(), beside, bytes: 0 }
    }

    /// Sets a list's share to `bytes` bytes.
    ///
    /// # Errors
    /// [`ReadError::TooManyRequests`] if the share grows, and other responses hold too much memory. If no other response
    /// holds any, there is no size limit.
    pub(crate) fn resize(&self, permit: &mut ListPermit, bytes: usize) -> Result<(), ReadError> {
        let bytes = if bytes <= SMALL_BYTES_MAX { 0 } else { bytes };
        let own = permit.bytes;
        if bytes == own {
            return Ok(());
        }
        let admit = |held: usize| {
            let resized = held - own + bytes;
            (bytes < own || held == permit.beside + own || resized <= self.bytes_max).then_some(resized)
        };
        self.held.try_update(Ordering::Relaxed, Ordering::Relaxed, admit).map_err(|_| ReadError::TooManyRequests)?;
        permit.bytes = bytes;
        Ok(())
    }
}

/// One list's share of the list memory budget. Dropping the permit releases it.
#[derive(Debug, Default)]
pub struct ListPermit {
    held: Arc<AtomicUsize>,
    beside: usize,
    bytes: usize,
}

impl ListPermit {
    /// Bytes that the list holds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for ListPermit {
    fn drop(&mut self) {
        self.held.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_lists_are_not_counted() {
        let memory = ListMemory::new(0);
        let mut permits: Vec<_> = (0..3).map(|_| memory.begin(0)).collect();
        for permit in &mut permits {
            assert!(memory.resize(permit, SMALL_BYTES_MAX).is_ok());
        }
        assert_eq!((memory.held(), memory.refused()), (0, 0));
    }

    #[test]
    fn a_list_is_refused_while_others_hold_the_memory() {
        let memory = ListMemory::new(1 << 20);
        let (mut one, mut other) = (memory.begin(0), memory.begin(0));
        assert!(memory.resize(&mut one, 3 << 18).is_ok());
        assert!(matches!(memory.resize(&mut other, 1 << 19), Err(ReadError::TooManyRequests)));
        assert_eq!(memory.held(), 3 << 18);
        drop(one);
        let mut other = memory.begin(0);
        assert!(memory.resize(&mut other, 1 << 19).is_ok());
        assert_eq!(memory.held(), 1 << 19);
    }

    #[test]
    fn a_list_that_is_alone_may_be_larger_than_the_bound() {
        let memory = ListMemory::new(1 << 20);
        let (mut one, mut other) = (memory.begin(0), memory.begin(0));
        for megabytes in 1..=4 {
            assert!(memory.resize(&mut one, megabytes << 20).is_ok());
        }
        assert!(memory.resize(&mut other, 1 << 17).is_err());
        let mut second = memory.begin(one.bytes());
        assert!(memory.resize(&mut second, 1 << 20).is_ok(), "of the same answer");
        assert!(memory.resize(&mut one, 5 << 20).is_err(), "its place was taken");
        assert!(memory.resize(&mut one, 3 << 20).is_ok(), "it can still give some back");
        assert_eq!(memory.held(), 4 << 20);
        drop((one, second));
        assert_eq!(memory.held(), 0);
    }
}
