//! Notices that nothing compacts a member's store.

use std::time::Duration;

use tailwater_consensus::Consensus;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_service::config::AutoCompaction;
use tailwater_text::size::binary;
use tokio::time::Instant;

/// Shorter than the time for which the leader keeps the nodes' reports.
const PERIOD: Duration = Duration::from_secs(5);
/// Something compacts the store if it has done so within this time.
const COMPACTED_WITHIN: Duration = Duration::from_secs(3600);
/// kube-apiserver tries to compact every five minutes.
const DENIED_WITHIN: Duration = Duration::from_secs(660);
/// Measuring the history visits every key, so it is done at most this often.
const MEASURED_EVERY: Duration = Duration::from_secs(300);
/// The history is too large from the quota divided by this number on.
const QUOTA_PART: u64 = 4;

/// Runs until dropped, unless the member compacts by itself.
pub(in crate::roles) async fn watch(mode: AutoCompaction, health: &Health, consensus: &Consensus) {
    if !matches!(mode, AutoCompaction::Off) {
        return;
    }
    let compacted = || consensus.event_log().state().compacted;
    let is_recent = |at: Option<Instant>, within| at.is_some_and(|at| at.elapsed() < within);
    let (mut compacted_at, mut denied_at, mut measured_at) = (None, None, None);
    let (mut seen, mut history_bytes) = (compacted(), 0);
    loop {
        tokio::time::sleep(PERIOD).await;
        if std::mem::replace(&mut seen, compacted()) != seen {
            (compacted_at, history_bytes) = (Some(Instant::now()), 0);
        }
        // A mirror follows its etcd's compactions, and any other cell those of the home.
        let is_responsible = consensus.is_home() && consensus.mirror().borrow().state.takes_writes();
        if !is_responsible || is_recent(compacted_at, COMPACTED_WITHIN) {
            health.set(Condition::NoCompaction, false);
            continue;
        }
        if consensus.has_denied_compaction() {
            denied_at = Some(Instant::now());
        }
        let store = consensus.store_load();
        let too_large = if store.quota_bytes == 0 { u64::MAX } else { store.quota_bytes / QUOTA_PART };
        if store.bytes >= too_large && !is_recent(measured_at, MEASURED_EVERY) {
            measured_at = Some(Instant::now());
            history_bytes = consensus.history_bytes().await.unwrap_or(history_bytes);
        }
        let summary = if history_bytes >= too_large {
            Some(format!("nothing compacts this store, and its history has grown to {}", binary(history_bytes)))
        } else {
            let denied = "nothing compacts this store: a client tries to, but isn't root";
            is_recent(denied_at, DENIED_WITHIN).then(|| denied.to_owned())
        };
        health.report(Condition::NoCompaction, summary.map(|summary| Specifics::default().summary(summary)));
    }
}
