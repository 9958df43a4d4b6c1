//! Shows in the log, the metrics and `tailwater status` when a member's store needs attention.

use std::time::Duration;

use tailwater_consensus::Consensus;

use crate::problems::Problems;
use crate::rounds::next_round;

const PERIOD: Duration = Duration::from_secs(1);
const THROTTLED: &str = "garbage is filling this member's disk, so it slows down or refuses writes while it leads";
const STALLED: &str = "this member's disk can't keep up, so RocksDB holds writes back";
const SLOWED_REMEDY: &str = "see \"Writes are slowed down\" in docs/operating/runbook.md";
const ALLOWED: &str = "this member's store may exceed its quota, because an earlier release counted less";

/// Runs until dropped.
pub(super) async fn report(consensus: Consensus, problems: Problems) {
    let events = consensus.event_log();
    let show = |kind: &'static str, summary: &str, remedy: Option<String>| {
        if remedy.is_some() && problems.get().iter().all(|problem| problem.kind != kind) {
            tracing::warn!(remedy, "{summary}");
        }
        problems.set(kind, summary, remedy);
    };
    loop {
        let is_throttled = consensus.is_throttled();
        metrics::gauge!("tailwater_writes_throttled").set(u8::from(is_throttled));
        show("writes-throttled", THROTTLED, is_throttled.then(|| SLOWED_REMEDY.to_owned()));
        let is_stalled = events.is_stalled();
        metrics::gauge!("tailwater_eventlog_write_stall").set(u8::from(is_stalled));
        show("write-stall", STALLED, is_stalled.then(|| SLOWED_REMEDY.to_owned()));
        let remedy = |bytes| {
            format!(
                "it may grow to {bytes} bytes. A new member may not get this allowance, and its alarm would stop all \
                 writes; set --quota-backend-bytes to at least that on all members"
            )
        };
        show("quota-allowance", ALLOWED, consensus.allowance().map(remedy));
        next_round(PERIOD).await;
    }
}
