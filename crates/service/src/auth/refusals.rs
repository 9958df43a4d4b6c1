//! Remembers which credentials were refused, so that a client that repeats them doesn't cost a full check each time.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const REFUSALS_MAX: usize = 4096;

/// Recent refusals, each with a detail of type `T`, by a hash of the credentials.
pub(super) struct Refusals<T> {
    lifetime: Duration,
    entries: Mutex<HashMap<[u8; 32], (Instant, T)>>,
}

impl<T: Copy> Refusals<T> {
    pub(super) fn new(lifetime: Duration) -> Self {
        Self { lifetime, entries: Mutex::default() }
    }

    pub(super) fn get(&self, hash: &[u8; 32]) -> Option<T> {
        let (refused, detail) = *self.entries.lock().get(hash)?;
        (refused.elapsed() < self.lifetime).then_some(detail)
    }

    pub(super) fn insert(&self, hash: [u8; 32], detail: T) {
        let mut entries = self.entries.lock();
        if entries.len() >= REFUSALS_MAX {
            // Credentials that are still repeated get one more full check.
            entries.clear();
        }
        entries.insert(hash, (Instant::now(), detail));
    }
}

#[cfg(test)]
mod tests {
    use super::super::simple::digest;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_are_bounded_in_number_and_time() {
        let refusals = Refusals::new(Duration::from_secs(1));
        for number in 0..=REFUSALS_MAX {
            refusals.insert(digest(&number.to_string()), number);
            assert!(refusals.entries.lock().len() <= REFUSALS_MAX);
        }
        let last = digest(&REFUSALS_MAX.to_string());
        assert_eq!(refusals.get(&last), Some(REFUSALS_MAX));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(refusals.get(&last), None);
    }
}
