//! The table of the conditions that follow from metrics. The limits are those of the alerts in `deploy/`, except that
//! a single burst, election or rolling restart must raise nothing here.

use std::collections::BTreeMap;
use std::time::Duration;

use self::Test::{Holds, Rises, Share};
use super::series::Metrics;
use crate::health::Condition;

/// The codes that say that a call has failed because of the server.
const SERVER_CODES: &[&str] = &["Unknown", "ResourceExhausted", "Internal", "Unavailable", "DataLoss"];

pub(super) struct Rule {
    pub(super) condition: Condition,
    /// There is trouble while any of these says so.
    pub(super) tests: &'static [Test],
    /// How long the trouble must last. A rule that raises its condition at once also does so on an unready node.
    pub(super) lasts: Duration,
}

pub(super) enum Test {
    Holds(fn(&Metrics<'_>) -> bool),
    /// A counter has risen by at least this much.
    Rises {
        counter: &'static str,
        by: f64,
        within: Duration,
    },
    /// `counts` gives the bad events and all events. More than the share `above` of the recent ones were bad.
    Share {
        counts: fn(&Metrics<'_>) -> [f64; 2],
        above: f64,
        within: Duration,
    },
}

pub(super) const RULES: &[Rule] = &[
    Rule {
        condition: Condition::StorageErrors,
        tests: &[Rises { counter: "tailwater_eventlog_background_errors_total", by: 1.0, within: minutes(15) }],
        lasts: Duration::ZERO,
    },
    Rule {
        condition: Condition::OpenFiles,
        tests: &[Rises { counter: "tailwater_connections_refused_total", by: 1.0, within: minutes(2) }],
        lasts: Duration::ZERO,
    },
    Rule {
        condition: Condition::SlowDisk,
        tests: &[slow(|it| it.slower_than("etcd_disk_wal_fsync_duration_seconds", 0.1))],
        lasts: minutes(10),
    },
    Rule {
        condition: Condition::SlowApply,
        tests: &[
            slow(|it| it.slower_than("tailwater_apply_seconds", 0.25)),
            slow(|it| it.slower_than("etcd_disk_backend_commit_duration_seconds", 0.25)),
        ],
        lasts: minutes(10),
    },
    Rule {
        condition: Condition::SlowPeers,
        tests: &[slow(|it| it.slower_than("etcd_network_peer_round_trip_time_seconds", 0.15))],
        lasts: minutes(10),
    },
    Rule {
        condition: Condition::SlowWatchers,
        tests: &[slow(|it| it.slower_than("tailwater_fanout_delivery_seconds", 0.25)), Holds(has_slow_streams)],
        lasts: minutes(10),
    },
    Rule {
        condition: Condition::CallsFail,
        tests: &[Share { counts: failed_calls, above: 0.05, within: minutes(5) }],
        lasts: minutes(10),
    },
    Rule {
        condition: Condition::ListsRefused,
        tests: &[Rises { counter: "tailwater_fanout_lists_refused_total", by: 1.0, within: minutes(2) }],
        lasts: minutes(5),
    },
    // Kubernetes repeats its long lists after at most 7.5 minutes.
    Rule {
        condition: Condition::ShortWindow,
        tests: &[Rises { counter: "tailwater_fanout_window_misses_total", by: 1.0, within: minutes(10) }],
        lasts: minutes(20),
    },
    Rule {
        condition: Condition::LeaderChanges,
        tests: &[Rises { counter: "etcd_server_leader_changes_seen_total", by: 1.0, within: minutes(15) }],
        lasts: minutes(45),
    },
    Rule {
        condition: Condition::SourceChanges,
        tests: &[Rises { counter: "tailwater_tail_sources_left_total", by: 3.0, within: minutes(10) }],
        lasts: minutes(20),
    },
    Rule {
        condition: Condition::CleanupBehind,
        tests: &[Holds(|it| it.sum("tailwater_eventlog_fold_lag_revisions") > 0.0)],
        lasts: minutes(120),
    },
    Rule {
        condition: Condition::HealingSlow,
        tests: &[Holds(|it| it.sum("tailwater_members_healing") > 0.0)],
        lasts: minutes(15),
    },
    Rule {
        condition: Condition::MemberAway,
        tests: &[Holds(|it| it.sum("etcd_network_active_peers") < it.sum("etcd_network_known_peers"))],
        lasts: minutes(1),
    },
    Rule {
        condition: Condition::CellAway,
        tests: &[Holds(|it| it.all("tailwater_cell_up").any(|cell| cell.value < 1.0))],
        lasts: minutes(1),
    },
    Rule { condition: Condition::LastReplica, tests: &[Holds(has_one_replica_left)], lasts: minutes(1) },
    Rule { condition: Condition::TenantQuota, tests: &[Holds(has_full_quota)], lasts: minutes(5) },
];

const fn minutes(count: u64) -> Duration {
    Duration::from_mins(count)
}

/// The 99th percentile of the last five minutes is too slow.
const fn slow(counts: fn(&Metrics<'_>) -> [f64; 2]) -> Test {
    Share { counts, above: 0.01, within: minutes(5) }
}

fn has_slow_streams(metrics: &Metrics<'_>) -> bool {
    let value = |name| metrics.sum(name);
    (value("tailwater_fanout_watch_lag_seconds") > 60.0 && value("tailwater_fanout_streams_behind") > 10.0)
        || value("tailwater_fanout_stream_bytes") > 0.7 * value("tailwater_fanout_stream_bytes_max")
}

fn failed_calls(metrics: &Metrics<'_>) -> [f64; 2] {
    const HANDLED: &str = "grpc_server_handled_total";
    [metrics.sum_of(HANDLED, "grpc_code", SERVER_CODES), metrics.sum(HANDLED)]
}

/// A cluster that has only one replica is no trouble.
fn has_one_replica_left(metrics: &Metrics<'_>) -> bool {
    let replicas = |state| metrics.sum_of("tailwater_gateway_replicas", "state", &[state]);
    replicas("ready") < 2.0 && replicas("known") >= 2.0
}

fn has_full_quota(metrics: &Metrics<'_>) -> bool {
    let limits: BTreeMap<_, _> = metrics.all("tailwater_quota_limit").map(|it| (it.labels, it.value)).collect();
    let mut used = metrics.all("tailwater_quota_used");
    used.any(|used| limits.get(&used.labels).is_some_and(|limit| *limit > 0.0 && used.value > 0.9 * limit))
}
