//! Searches for the most watchers that a shape serves in time.

use crate::server::Program;
use crate::{suite, workload};

pub(super) const MOST: &str = "most watchers";

/// Each watcher gets every put.
const LOAD: &str = "watch --clients=16 --conns=6 --rate=20";
/// The limit for both puts and deliveries.
const P99_MS_MAX: f64 = 100.0;
const STEPS: [u32; 15] = [250, 350, 500, 700, 1000, 1400, 2000, 2800, 4000, 5600, 8000, 11_000, 16_000, 22_000, 32_000];

/// Returns the last step before the first that misses the limit twice. One miss may be the machine's noise.
pub(super) async fn most(program: &Program, endpoints: &str, seconds: u64) -> anyhow::Result<u32> {
    let is_in_time = async |watchers: u32| {
        let line = format!("{LOAD} --streams={watchers} --seconds={seconds} {}", program.client_flags());
        let report = workload::measure(suite::parse_with(&line, endpoints, None)?).await?;
        let deliveries = report.latency_ms.as_ref().map_or(f64::INFINITY, |latency| latency.p99);
        let puts = report.figures["put p99 ms"];
        eprintln!("  {watchers} watchers: the p99 is {puts:.0} ms for puts, and {deliveries:.0} ms for deliveries");
        anyhow::Ok(report.is_good() && puts.max(deliveries) <= P99_MS_MAX)
    };
    let mut most = 0;
    for watchers in STEPS {
        if !is_in_time(watchers).await? && !is_in_time(watchers).await? {
            break;
        }
        most = watchers;
    }
    Ok(most)
}
