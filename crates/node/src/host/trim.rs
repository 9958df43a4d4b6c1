//! Returns free memory to the system when a process becomes idle. glibc's allocator would keep most of it.
//!
//! Trimming locks each of the allocator's arenas in turn, so it runs only twice after each burst of work.

use tailwater_report::metrics::process::used_cpu_seconds;
use tailwater_report::rounds::{SLOW_ROUND, next_round};

/// A process that uses less than this fraction of a core is idle.
const IDLE_CORES: f64 = 0.02;
/// A period in which the process uses more than this fraction of a core counts as a burst. The gap between the idle and
/// burst thresholds keeps a steady light load from causing trims.
const BURST_CORES: f64 = 0.1;
/// Trim after these numbers of idle periods: first when the memtables have been flushed, and again when the in-memory
/// window of recent events has shrunk.
const TRIM_AFTER: [u32; 2] = [1, 22];

/// Counts the idle periods since the last burst.
#[derive(Default)]
struct Idle(u32);

impl Idle {
    /// Records a period's CPU use, and returns whether to trim now.
    fn step(&mut self, cores: f64) -> bool {
        let is_idle = cores < IDLE_CORES;
        self.0 = if cores > BURST_CORES { 0 } else { self.0.saturating_add(is_idle.into()) };
        is_idle && TRIM_AFTER.contains(&self.0)
    }
}

/// Never returns.
pub(crate) async fn when_idle() {
    let mut idle = Idle::default();
    let mut used = used_cpu_seconds();
    loop {
        next_round(SLOW_ROUND).await;
        let before = std::mem::replace(&mut used, used_cpu_seconds());
        if idle.step((used - before) / SLOW_ROUND.as_secs_f64()) {
            // This fails only if the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(trim).await;
            used = used_cpu_seconds();
        }
    }
}

pub(crate) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "without it, an idle member stays near its peak memory")]
    // SAFETY: malloc_trim takes no pointers, is thread-safe, and only releases memory that is already free.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trims_twice_after_each_burst_and_never_under_load() {
        let mut idle = Idle::default();
        let mut trims = |loads: &[f64]| loads.repeat(100).into_iter().filter(|cores| idle.step(*cores)).count();
        assert_eq!(trims(&[1.0, 0.05]), 0);
        assert_eq!(trims(&[0.0]), 2);
        assert_eq!(trims(&[0.01, 0.03]), 0);
        assert_eq!(trims(&[1.0]), 0);
        assert_eq!(trims(&[0.0]), 2);
    }
}
