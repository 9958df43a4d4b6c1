//! Follows the progress of a fanout's transfer, and checks whether the data fits in its memory.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tailwater_config::Config;
use tailwater_model::KeyRange;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_report::metrics::process::resident_bytes;
use tailwater_text::progress::Progress;
use tailwater_text::size::binary;
use tailwater_transport::{LinkConfig, RemoteSource, fetch_report};

use crate::roles::memory::SoftLimit;
use crate::upstream::{Found, TELL_INTERVAL};

/// Memory overhead per key, in addition to its row.
const KEY_BYTES: u64 = 200;
/// A shortage of memory ends below this percentage of the limit.
const RELIEF_PERCENT: u64 = 95;

pub(in crate::roles) struct Loading {
    limit: SoftLimit,
    counter: KeyCounter,
    /// The number of keys in the transfer that is under way, once the upstream has said it.
    keys: Option<Arc<OnceLock<u64>>>,
    progress: Progress,
    told: Instant,
}

/// Asks the preferred upstream how many keys it holds.
#[derive(Clone)]
struct KeyCounter {
    url: Option<String>,
    cluster_id: u64,
    link: LinkConfig,
    ranges: Vec<KeyRange>,
}

impl Loading {
    pub(in crate::roles) fn new(config: &Config, found: &Found) -> Self {
        let counter = KeyCounter {
            url: found.urls.first().cloned(),
            cluster_id: found.cluster_id,
            link: config.link(),
            ranges: config.ranges.clone(),
        };
        let limit = SoftLimit::new(config.soft_memory_bytes);
        Self { limit, counter, keys: None, progress: Progress::new(0, 0), told: Instant::now() }
    }

    /// Checks the memory, and describes the transfer.
    pub(super) fn look(&mut self, health: &Health, remote: &RemoteSource, is_loading: bool) -> Specifics {
        let (rows, bytes) = remote.transferred();
        let limit = self.limit.bytes();
        if !is_loading || bytes < self.progress.done() {
            self.progress = Progress::new(bytes, 0);
        }
        if !is_loading {
            self.keys = None;
            check_memory(health, limit, "about", 0);
            return Specifics::default();
        }
        let total = self.keys.get_or_insert_with(|| self.counter.start()).get().copied();
        match total {
            Some(total) => check_memory(health, limit, "about", still_needed(rows, bytes, total, limit)),
            None => check_memory(health, limit, "more than", 0),
        }
        let progress = &mut self.progress;
        progress.add(bytes - progress.done());
        progress.total = total.map_or(0, |total| total.saturating_mul(bytes / rows.max(1)));
        let percent = total.map(|total| (rows * 100 / total).min(100));
        if self.told.elapsed() >= TELL_INTERVAL {
            self.told = Instant::now();
            tracing::info!(rows, bytes, percent, %progress, "transferring the state from an upstream");
        }
        let share = percent.map(|percent| format!("{percent}% of the keys, ")).unwrap_or_default();
        Specifics::default().summary(format!("copying the state: {share}{progress}"))
    }
}

impl KeyCounter {
    /// The result stays empty unless the upstream holds the same ranges, and reports a count.
    fn start(&self) -> Arc<OnceLock<u64>> {
        let keys = Arc::new(OnceLock::new());
        let (Self { url, cluster_id, link, ranges }, counted) = (self.clone(), keys.clone());
        tokio::spawn(async move {
            let node = fetch_report(&url?, cluster_id, Duration::from_secs(1), &link).await.ok()?.node;
            (node.ranges == ranges && node.load.keys > 0).then(|| counted.set(node.load.keys))
        });
        keys
    }
}

fn check_memory(health: &Health, limit: u64, about: &str, still_needed: u64) {
    let needed = resident_bytes().saturating_add(still_needed);
    let was_short = health.last_seen().has(Condition::Memory);
    let is_short = needed > if was_short { limit / 100 * RELIEF_PERCENT } else { limit };
    let summary = || {
        let (needed, limit) = (binary(needed), binary(limit));
        format!("this fanout needs {about} {needed} of memory, and should stay below {limit}")
    };
    health.report(Condition::Memory, is_short.then(|| Specifics::default().summary(summary())));
}

/// Estimates the memory needed for the remaining keys. Returns 0 until enough rows have arrived for a reliable
/// estimate.
fn still_needed(rows: u64, bytes: u64, total: u64, limit: u64) -> u64 {
    if bytes < limit / 8 { 0 } else { total.saturating_sub(rows).saturating_mul(bytes / rows.max(1) + KEY_BYTES) }
}
