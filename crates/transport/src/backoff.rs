//! How long to wait before the next attempt.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// An exponential backoff: the delay doubles with each failure, from a minimum up to a maximum.
#[derive(Debug)]
pub struct Backoff {
    policy: ExponentialBuilder,
    pauses: ExponentialBackoff,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `min` and is capped at `max`.
    #[must_use]
    pub fn new(min: Duration, max: Duration) -> Self {
        // The library's jitter adds up to 100 %, also to the maximum.
        let halves = ExponentialBuilder::new().with_min_delay(min / 2).with_max_delay(max / 2);
        let policy = halves.with_jitter().without_max_times();
        Self { policy, pauses: policy.build() }
    }

    /// Records a failure and returns 50 % to 100 % of the delay, so that nodes that failed together don't all retry
    /// together.
    pub(crate) fn jittered_pause(&mut self) -> Duration {
        self.pauses.next().expect("the attempts are unlimited")
    }

    /// Records a failure and sleeps for a jittered delay.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.jittered_pause()).await;
    }

    /// Resets the delay to its minimum after a successful attempt.
    pub fn reset(&mut self) {
        self.pauses = self.policy.build();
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
        for delays in [&[50, 100, 200, 300, 300][..], &[50, 100]] {
            for delay in delays {
                let pause = backoff.jittered_pause().as_millis();
                assert!((delay / 2..=*delay).contains(&pause), "{pause} of {delay} ms");
            }
            backoff.reset();
        }
    }
}
