//! Aligns a process's periodic tasks so that they wake up together. For most of them, waking up costs more than the
//! work itself.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The period of what is not urgent. A gateway has no faster round.
pub const SLOW_ROUND: Duration = Duration::from_secs(15);

static FIRST_ROUND: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Waits until the next multiple of `period`, counted from the first call in this process.
pub async fn next_round(period: Duration) {
    sleep_until(*FIRST_ROUND + next_multiple(FIRST_ROUND.elapsed(), period)).await;
}

fn next_multiple(elapsed: Duration, period: Duration) -> Duration {
    elapsed + period - Duration::from_nanos_u128(elapsed.as_nanos() % period.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_begin_apart_wake_together() {
        let next = |elapsed, period| next_multiple(Duration::from_millis(elapsed), Duration::from_millis(period));
        assert_eq!([next(1500, 500), next(1001, 1000), next(7, 2000)], [Duration::from_secs(2); 3]);
    }
}
