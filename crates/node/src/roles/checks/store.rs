//! The conditions of a member's disk and store.

use std::time::Instant;

use tailwater_consensus::Consensus;
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_text::size::binary;

use super::USUAL_PERIOD;
use crate::roles::stalled_disk::{SYNC_MAX, WELL_FOR};

/// A store is near its quota from the first percentage on, and until it is below the second.
const NEARLY_FULL_PERCENT: (u64, u64) = (80, 75);

pub(in crate::roles) fn check(health: &Health, consensus: &Consensus) {
    let (replica, woken) = (consensus.clone(), health.clone());
    consensus.observe_ticks(move || {
        if replica.current_sync() >= SYNC_MAX {
            woken.wake();
        }
    });
    let consensus = consensus.clone();
    let mut stalled_at = None;
    health.check(move |health| {
        if consensus.current_sync() >= SYNC_MAX {
            stalled_at = Some(Instant::now());
        }
        health.set(Condition::DiskStalled, stalled_at.is_some_and(|at: Instant| at.elapsed() < WELL_FOR));
        check_speed(health, &consensus);
        check_size(health, &consensus);
        USUAL_PERIOD
    });
}

fn check_speed(health: &Health, consensus: &Consensus) {
    let is_throttled = consensus.is_throttled();
    metrics::gauge!("tailwater_writes_throttled").set(u8::from(is_throttled));
    health.set(Condition::WritesThrottled, is_throttled);
    let is_stalled = consensus.event_log().is_stalled();
    metrics::gauge!("tailwater_eventlog_write_stall").set(u8::from(is_stalled));
    health.set(Condition::WriteStall, is_stalled);
}

fn check_size(health: &Health, consensus: &Consensus) {
    let allowance = |bytes| {
        Specifics::default().detail(format!(
            "it may grow to {bytes} bytes. A new member may not get this allowance, and its alarm would stop all \
             writes; set --quota-backend-bytes to at least that on all members"
        ))
    };
    health.report(Condition::QuotaAllowance, consensus.allowance().map(allowance));
    let store = consensus.store_load();
    let was_near = health.last_seen().has(Condition::QuotaNearlyFull);
    let percent = if was_near { NEARLY_FULL_PERCENT.1 } else { NEARLY_FULL_PERCENT.0 };
    let is_near = store.quota_bytes > 0 && store.bytes >= store.quota_bytes / 100 * percent;
    let how = if store.bytes < store.quota_bytes { "near" } else { "over" };
    let summary =
        || format!("this member's store is {how} its quota: {} of {}", binary(store.bytes), binary(store.quota_bytes));
    health.report(Condition::QuotaNearlyFull, is_near.then(|| Specifics::default().summary(summary())));
}
