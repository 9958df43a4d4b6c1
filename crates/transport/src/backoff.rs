//! How long to wait before the next attempt.

use std::time::Duration;

/// An exponential backoff: the delay doubles with each failure, from a minimum up to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `min` and is capped at `max`.
    #[must_use]
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    /// Records a failure and returns how long to wait.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (self.next * 2).min(self.max);
        pause
    }

    /// Records a failure and returns 50 % to 100 % of the delay, so that nodes that failed together don't all retry
    /// together.
    pub(crate) fn jittered_pause(&mut self) -> Duration {
        self.pause().mul_f64(rand::random_range(0.5..=1.0))
    }

    /// Records a failure and sleeps for a jittered delay.
    #[doc(hidden)]
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.jittered_pause()).await;
    }

    /// Resets the delay to its minimum after a successful attempt.
    pub fn reset(&mut self) {
        self.next = self.min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_differ_and_never_exceed_the_pause() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(1));
        let mut waits = std::collections::BTreeSet::new();
        for _ in 0..50 {
            let begun = tokio::time::Instant::now();
            backoff.wait().await;
            waits.insert(begun.elapsed().as_millis());
        }
        assert!(waits.len() > 10 && waits.iter().all(|wait| (500..=1001).contains(wait)), "{waits:?}");
    }

    #[test]
    fn the_pause_doubles_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(300));
        let pauses: Vec<_> = (0..5).map(|_| backoff.pause().as_millis()).collect();
        assert_eq!(pauses, [50, 100, 200, 300, 300]);
        backoff.reset();
        assert_eq!(backoff.pause().as_millis(), 50);
    }
}
