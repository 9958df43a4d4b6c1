//! Measures the CPU time of a call.

use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::time::sleep;

use crate::server::{exact_cpu_seconds, exited_children_cpu_seconds};

/// A call is repeated this many times, or until [`REPEATING_MAX`] has passed.
const CALLS_MAX: u32 = 100;
const REPEATING_MAX: Duration = Duration::from_millis(200);
/// etcd commits its database up to 100 ms after it has answered a write.
const COMMIT_DELAY: Duration = Duration::from_millis(110);
/// The servers count as quiet once they use less than [`QUIET_SHARE`] of a core for this long.
const QUIET_TIME: Duration = Duration::from_millis(10);
const QUIET_SHARE: f64 = 0.05;
const IDLE_TIME: Duration = Duration::from_secs(2);

/// What one call took, and what it gave.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    pub(super) cpu_seconds: f64,
    /// The number of keys, events or other items in the answer.
    pub(super) count: usize,
}

/// Whose CPU time is measured.
pub(super) enum Stopwatch {
    /// These processes, less the share of a core that they use when idle.
    Servers { processes: Vec<u32>, idle_share: f64 },
    /// The commands that this process runs to their end.
    Commands,
}

impl Stopwatch {
    /// Returns the mean cost of `call` after one call to warm up. Each call must return the same count.
    pub(super) async fn repeat(&self, mut call: impl AsyncFnMut() -> anyhow::Result<usize>) -> anyhow::Result<Cost> {
        let count = call().await?;
        let (cpu_seconds, calls) = self
            .measure(async {
                let begin = Instant::now();
                let mut calls = 0;
                while calls < CALLS_MAX && (calls == 0 || begin.elapsed() < REPEATING_MAX) {
                    let next = call().await?;
                    ensure!(next == count, "the first call gave {count} items, and a later one {next}");
                    calls += 1;
                }
                Ok(calls)
            })
            .await?;
        Ok(Cost { cpu_seconds: cpu_seconds / f64::from(calls), count })
    }

    /// Returns the cost of a call that can't be repeated.
    pub(super) async fn once(&self, call: impl Future<Output = anyhow::Result<usize>>) -> anyhow::Result<Cost> {
        let (cpu_seconds, count) = self.measure(call).await?;
        Ok(Cost { cpu_seconds, count })
    }

    async fn measure<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<(f64, T)> {
        let origin = Instant::now();
        let before = self.read(origin).await?;
        let result = work.await?;
        let seconds = self.read(origin).await? - before;
        // The idle use varies, so the difference can be negative. A ratio needs a positive one.
        Ok((seconds.max(1e-6), result))
    }

    /// Waits for work that follows an answer. Then returns the CPU seconds so far, less the idle use since `origin`.
    async fn read(&self, origin: Instant) -> anyhow::Result<f64> {
        match self {
            Self::Commands => exited_children_cpu_seconds(),
            Self::Servers { processes, idle_share } => {
                wait_until_quiet(processes).await?;
                Ok(exact_cpu_seconds(processes)? - idle_share * origin.elapsed().as_secs_f64())
            }
        }
    }
}

/// Returns the share of a core that servers use without calls.
pub(super) async fn idle_share(processes: &[u32]) -> anyhow::Result<f64> {
    wait_until_quiet(processes).await?;
    share_during(IDLE_TIME, processes).await
}

async fn wait_until_quiet(processes: &[u32]) -> anyhow::Result<()> {
    sleep(COMMIT_DELAY).await;
    while share_during(QUIET_TIME, processes).await? > QUIET_SHARE {}
    Ok(())
}

async fn share_during(time: Duration, processes: &[u32]) -> anyhow::Result<f64> {
    let begin = Instant::now();
    let before = exact_cpu_seconds(processes)?;
    sleep(time).await;
    Ok((exact_cpu_seconds(processes)? - before) / begin.elapsed().as_secs_f64())
}
