//! Derives a member's freshness from its leader's reports.

use std::time::{Duration, Instant};

use tailwater_model::{Freshness, FreshnessReport, MemberId, Position};

use super::Consensus;
use crate::status::LeaderReport;

/// The stall time reported by a member whose mirrored permissions haven't been confirmed since it started. It is long
/// enough for the member to count as stuck immediately.
const NEVER_CONFIRMED: Duration = Duration::from_secs(7 * 24 * 3600);
/// After a stall this long, mirrored permissions count as unconfirmed. The stuck timeout is never shorter than this.
const UNCONFIRMED_MIN: Duration = Duration::from_secs(4);

/// The freshness of a member's state, or of the fanout in its process. The replica doesn't update it on a timer, so the
/// owner must call [`MemberFreshness::update`] about once per heartbeat.
#[derive(Debug)]
pub struct MemberFreshness {
    freshness: Freshness,
    /// The sequence number of the last report processed.
    report_number: u64,
    received_bytes: u64,
    updated: Instant,
    /// The last time a leader was known to be making progress.
    confirmed: Option<Instant>,
}

impl MemberFreshness {
    /// See [`Freshness::new`].
    #[must_use]
    pub fn new(stuck_timeout: Duration, now: Instant) -> Self {
        Self {
            freshness: Freshness::new(stuck_timeout, now),
            report_number: 0,
            received_bytes: 0,
            updated: now,
            confirmed: None,
        }
    }

    /// Records the position of another member that has a leader, while this member has none.
    pub fn on_other_member(&mut self, position: Position, age: Duration, now: Instant) {
        let report = FreshnessReport { position, age: Some(age), committed: position, ..FreshnessReport::default() };
        self.freshness.on_report(report, now);
    }

    /// Updates the freshness from the replica's current state. `served` is the fanout's position, when tracking the
    /// fanout's freshness. `received_bytes` counts the bytes of entries and of copied state that have arrived from
    /// other members.
    pub fn update(
        &mut self,
        consensus: &Consensus,
        served: Option<Position>,
        received_bytes: u64,
        now: Instant,
    ) -> &Freshness {
        let shared = &consensus.shared;
        let report = *shared.leader_report.lock();
        let status = shared.status.lock().clone();
        let applied = served.unwrap_or_else(|| Position(shared.applied.get()));
        self.freshness.on_applied(applied, now);
        // Received bytes count as progress only if the member has applied all the committed entries that it already
        // has.
        if std::mem::replace(&mut self.received_bytes, received_bytes) != received_bytes
            && applied.0 >= status.committed
        {
            self.freshness.on_progress(now);
        }
        let is_current = status.leader != MemberId(0) && status.term == report.term;
        let is_new = std::mem::replace(&mut self.report_number, report.number) != report.number;
        let LeaderReport { committed, upstream, .. } = if is_current { report } else { LeaderReport::default() };
        // A new report may have arrived at any time since the last update, so assume that it is that old.
        let waited = now - std::mem::replace(&mut self.updated, now);
        if is_new && upstream.age.is_some() {
            self.confirmed = self.confirmed.max(now.checked_sub(upstream.stalled + waited));
        }
        // The source etcd can revoke permissions while its mirror has no leader, so a mirror counts that time as a
        // stall.
        let stalled = if consensus.has_mirrored_rights() {
            self.confirmed.map_or(NEVER_CONFIRMED, |at| now - at)
        } else {
            upstream.stalled
        };
        let report = FreshnessReport {
            position: committed,
            age: upstream.age.filter(|_| is_new).map(|age| age + waited),
            committed: committed.max(Position(status.committed)),
            stalled,
            // A leader can't confirm freshness before it has committed an entry.
            is_leaderless: status.leader == MemberId(0) || is_new && upstream.age.is_none() || upstream.is_unreachable,
        };
        // `Freshness` only takes on a report's stall time once the node has applied the report's position. Set that
        // position to 0, so that the stall always counts. Otherwise each new entry would make the permissions look
        // valid again.
        let report = if stalled >= UNCONFIRMED_MIN && consensus.has_mirrored_rights() {
            FreshnessReport { position: Position(0), age: None, ..report }
        } else {
            report
        };
        self.freshness.on_report(report, now);
        &self.freshness
    }
}
