//! Reports the progress of a fanout's transfer, and whether the data fits in its memory.

use std::time::{Duration, Instant};

use tailwater_fanout::Fanout;
use tailwater_text::progress::Progress;
use tailwater_text::size::binary;
use tailwater_transport::{RemoteSource, fetch_report};

use super::memory::soft_limit;
use crate::config::Config;
use crate::metrics::process::resident_bytes;
use crate::peers::upstream::{Found, TELL_INTERVAL};
use crate::problems::Problems;
use crate::rounds::next_round;

/// The reporting interval during a transfer. A transfer loads at most about 100 MB in this time.
const PERIOD: Duration = Duration::from_millis(100);
const READY_PERIOD: Duration = Duration::from_secs(1);
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Memory overhead per key, in addition to its row.
const KEY_BYTES: u64 = 200;
const REMEDY: &str = "give it more memory, or split the keys across several fanouts with --prefixes";

/// Runs until dropped.
pub(super) async fn report(
    config: &Config,
    problems: &Problems,
    fanout: &Fanout,
    remote: &RemoteSource,
    found: &Found,
) {
    let limit = soft_limit(config.soft_memory_bytes);
    let mut told = Instant::now();
    let mut warned = None::<Instant>;
    let mut keys = None;
    let mut progress = Progress::new(0, 0);
    let mut changes = fanout.changes();
    loop {
        tokio::select! {
            () = next_round(if keys.is_none() && fanout.is_ready() { READY_PERIOD } else { PERIOD }) => {}
            _ = changes.changed(), if fanout.is_ready() => {}
        }
        let is_loading = !fanout.is_ready();
        keys = match keys {
            None if is_loading => Some(keys_in_all(config, found).await),
            known => known.filter(|_| is_loading),
        };
        let total = keys.flatten();
        let (rows, bytes) = remote.transferred();
        let percent = total.map(|total| (rows * 100 / total).min(100));
        if !is_loading || bytes < progress.done() {
            progress = Progress::new(bytes, 0);
        }
        progress.add(bytes - progress.done());
        progress.total = total.map_or(0, |total| total.saturating_mul(bytes / rows.max(1)));
        let share = percent.map(|percent| format!("{percent}% of the keys, ")).unwrap_or_default();
        problems.set("transfer", &format!("copying the state: {share}{progress}"), is_loading.then(String::new));
        if is_loading && told.elapsed() >= TELL_INTERVAL {
            told = Instant::now();
            tracing::info!(rows, bytes, percent, %progress, "transferring the state from an upstream");
        }
        let needed = resident_bytes().saturating_add(total.map_or(0, |total| still_needed(rows, bytes, total, limit)));
        let about = if is_loading && total.is_none() { "more than" } else { "about" };
        let shortage = format!(
            "this fanout needs {about} {} of memory, and should stay below {}: {REMEDY}",
            binary(needed),
            binary(limit)
        );
        problems.set("memory", &shortage, (needed > limit).then(String::new));
        if needed > limit && warned.is_none_or(|warned| warned.elapsed() >= WARN_INTERVAL) {
            warned = Some(Instant::now());
            tracing::error!("{shortage}");
        }
    }
}

/// Estimates the memory needed for the remaining keys. Returns 0 until enough rows have arrived for a reliable
/// estimate.
fn still_needed(rows: u64, bytes: u64, total: u64, limit: u64) -> u64 {
    if bytes < limit / 8 { 0 } else { total.saturating_sub(rows).saturating_mul(bytes / rows.max(1) + KEY_BYTES) }
}

/// Returns the number of keys this fanout will hold, provided that its preferred upstream holds the same ranges and
/// reports a count.
async fn keys_in_all(config: &Config, found: &Found) -> Option<u64> {
    let node =
        fetch_report(found.urls.first()?, found.cluster_id, Duration::from_secs(1), &config.link()).await.ok()?.node;
    (node.ranges == config.ranges && node.load.keys > 0).then_some(node.load.keys)
}
