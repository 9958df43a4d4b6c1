//! Metric names for the write plane. The metrics have no labels unless noted.

use tailwater_raft_log::metrics as raft_log;

/// Gauge, 0 or 1: whether a leader is known.
pub const HAS_LEADER: &str = "etcd_server_has_leader";
/// Gauge, 0 or 1: whether this member is the leader.
pub(crate) const IS_LEADER: &str = "etcd_server_is_leader";
/// Counter: leader changes seen by this member.
pub(crate) const LEADER_CHANGES: &str = "etcd_server_leader_changes_seen_total";
/// Gauge: the committed raft index.
pub(crate) const PROPOSALS_COMMITTED: &str = "etcd_server_proposals_committed_total";
/// Gauge: the applied raft index.
pub(crate) const PROPOSALS_APPLIED: &str = "etcd_server_proposals_applied_total";
/// Gauge: commands waiting for a response.
pub(crate) const PROPOSALS_PENDING: &str = "etcd_server_proposals_pending";
/// Counter: puts applied by this member.
pub const PUTS: &str = "etcd_mvcc_put_total";
/// Counter: key deletions applied by this member.
pub(crate) const DELETES: &str = "etcd_mvcc_delete_total";
/// Counter: multi-change writes applied by this member.
pub(crate) const TXNS: &str = "etcd_mvcc_txn_total";
/// Counter: lease grants applied by this member.
pub(crate) const LEASES_GRANTED: &str = "etcd_debugging_lease_granted_total";
/// Counter: lease revocations and expiries applied by this member.
pub(crate) const LEASES_REVOKED: &str = "etcd_debugging_lease_revoked_total";
/// Gauge: the cluster's format level, as applied by this member.
pub const FORMAT_LEVEL: &str = "tailwater_format_level";
/// A quota's limit, or 0 once it is removed. Labels: prefix, user, resource.
pub(crate) const QUOTA_LIMIT: &str = "tailwater_quota_limit";
/// How much of a quota is used. Labels: prefix, user, resource.
pub(crate) const QUOTA_USED: &str = "tailwater_quota_used";
/// Writes and leases rejected by a quota. Labels: prefix, user.
pub(crate) const QUOTA_REFUSALS: &str = "tailwater_quota_refusals_total";
/// Gauge: on the leader, how many more voters may fail before writes stop. 0 on other members.
pub(crate) const SPARE_VOTERS: &str = "tailwater_spare_voters";
/// Gauge: on the leader, the other cells between which and this one revisions may not follow real time.
pub const CELLS_UNORDERED: &str = "tailwater_cells_unordered";
/// Gauge: learners that the leader will promote once they have caught up.
pub(crate) const MEMBERS_HEALING: &str = "tailwater_members_healing";
/// Counter: members with empty data directories that this member has admitted as leader.
pub(crate) const MEMBERS_ADMITTED: &str = "tailwater_members_admitted_total";
/// Histogram, seconds: one write to the event log.
pub(crate) const COMMIT_SECONDS: &str = "etcd_disk_backend_commit_duration_seconds";
/// Histogram: commands in one raft entry.
pub(crate) const COMMANDS_PER_ENTRY: &str = "tailwater_commands_per_entry";
/// Histogram, seconds: one round of applying queued entries, including the write.
pub(crate) const APPLY_SECONDS: &str = "tailwater_apply_seconds";
/// Counter: apply rounds that took longer than 100 ms.
pub(crate) const SLOW_APPLIES: &str = "etcd_server_slow_apply_total";
/// Counter: heartbeats that this member, as leader, sent more than one interval late.
pub(crate) const LATE_HEARTBEATS: &str = "etcd_server_heartbeat_send_failures_total";
/// Counter: rounds of heartbeats with which this member, as leader, has confirmed reads and renewals.
pub(crate) const READ_ROUNDS: &str = "tailwater_read_rounds_total";
/// Counter: followers' questions that this member, as leader, has answered without such a round.
pub(crate) const WITNESSED_READS: &str = "tailwater_read_rounds_spared_total";

/// Registers these metrics and those of the raft log at startup, because a rate query misses any increase before a
/// metric's first sample.
pub(crate) fn register() {
    let counters = [LEADER_CHANGES, PUTS, DELETES, TXNS, LEASES_GRANTED, LEASES_REVOKED, SLOW_APPLIES, LATE_HEARTBEATS];
    for name in counters.into_iter().chain([MEMBERS_ADMITTED, READ_ROUNDS, WITNESSED_READS, raft_log::WRITTEN_BYTES]) {
        metrics::counter!(name).increment(0);
    }
    let gauges = [HAS_LEADER, IS_LEADER, PROPOSALS_COMMITTED, PROPOSALS_APPLIED, PROPOSALS_PENDING, FORMAT_LEVEL];
    for name in gauges.into_iter().chain([SPARE_VOTERS, MEMBERS_HEALING, CELLS_UNORDERED, raft_log::RECENT_BYTES]) {
        metrics::gauge!(name).increment(0.0);
    }
    let histograms = [COMMIT_SECONDS, COMMANDS_PER_ENTRY, APPLY_SECONDS];
    for name in histograms.into_iter().chain([raft_log::SYNC_SECONDS, raft_log::ENTRIES_PER_SYNC]) {
        drop(metrics::histogram!(name));
    }
}
