use std::collections::BTreeSet;

use metrics::{Counter, counter, gauge, histogram, with_local_recorder};

use super::*;
use crate::health::Condition;

const SAMPLES_PER_HOUR: u32 = 240;

/// The alerts for which a node has a condition, by its kind.
const SHOWN: &[(&str, &str)] = &[
    ("no-leader", "NoLeader MemberCutOff"),
    ("member-away", "MemberDown FewMembers"),
    ("lagging", "MemberLags FanoutLags FanoutFar"),
    ("quarantined", "TurnedAway"),
    ("healing-slow", "HealingSlow"),
    ("archive", "ArchiveLags ArchiveBaseOverdue ArchiveLoss"),
    ("tenant-quota", "QuotaFull"),
    ("audit-log", "AuditFails"),
    ("mirror", "MirrorProblem"),
    ("leader-changes", "LeaderFlaps"),
    ("slow-disk", "SlowDisk"),
    ("slow-apply", "SlowApply SlowCommit"),
    ("slow-peers", "SlowPeers"),
    ("calls-fail", "FailedProposals FailedCalls FanoutFailedCalls"),
    ("quota-nearly-full", "Space"),
    ("nospace", "NoSpace"),
    ("corrupt", "DataCorruption"),
    ("cleanup-behind", "FoldStands"),
    ("writes-throttled", "WritesHeldBack"),
    ("storage-errors", "StorageErrors"),
    ("disk-nearly-full", "DiskNearlyFull"),
    ("certificate-expires", "CertificateExpires"),
    ("certificate-rejected", "CertificateRejected"),
    ("reload-failed", "ReloadFailed"),
    ("no-tail", "FanoutNotReady"),
    ("memory", "FanoutMemory"),
    ("source-changes", "FanoutRestless"),
    ("slow-watchers", "SlowDelivery SlowWatchers StreamMemory"),
    ("lists-refused", "ListsRefused"),
    ("last-replica", "GatewayEmpty"),
    ("open-files", "FilesShort"),
    ("cell-away", "CellAway"),
];

/// The other alerts, by the reason why they have no condition.
const NOT_SHOWN: &[(&str, &str)] = &[
    ("only Prometheus knows what it can't scrape", "MemberMissing NoMembers FanoutDown"),
    ("it tells of a past event", "MemberReplaced ArchiveGap"),
    ("it is a forecast, and quota-nearly-full comes in time", "SpaceSoon"),
    ("garbage is harmless until writes-throttled or disk-nearly-full", "Fragmented"),
    ("it stands for all other conditions", "Condition"),
    ("its histogram is off by default, and locks and large lists are slow by design", "SlowCalls"),
];

/// Records the metrics of a node that has had the trouble of `condition` for `count` samples. Its gauges are back to
/// normal unless `is_bad`.
fn record(condition: Condition, count: u32, is_bad: bool) {
    let flag = u32::from(is_bad);
    let counted = |counter: Counter| counter.absolute(count.into());
    let slow = |name: &'static str| histogram!(name).record_many(9.0, usize::from(is_bad));
    match condition {
        Condition::StorageErrors => counted(counter!("tailwater_eventlog_background_errors_total")),
        Condition::OpenFiles => counted(counter!("tailwater_connections_refused_total", "port" => "client")),
        Condition::SlowDisk => slow("etcd_disk_wal_fsync_duration_seconds"),
        Condition::SlowApply => slow("tailwater_apply_seconds"),
        Condition::SlowPeers => slow("etcd_network_peer_round_trip_time_seconds"),
        Condition::SlowWatchers => {
            let name = "tailwater_fanout_delivery_seconds";
            counter!(format!("{name}_bucket"), "le" => "0.256").absolute(0);
            counted(counter!(format!("{name}_bucket"), "le" => "+Inf"));
        }
        Condition::CallsFail => {
            counted(counter!("grpc_server_handled_total", "a" => "b", "grpc_code" => "Unavailable"))
        }
        Condition::ListsRefused => counted(counter!("tailwater_fanout_lists_refused_total")),
        Condition::ShortWindow => counted(counter!("tailwater_fanout_window_misses_total")),
        Condition::LeaderChanges => counted(counter!("etcd_server_leader_changes_seen_total")),
        Condition::SourceChanges => counted(counter!("tailwater_tail_sources_left_total")),
        Condition::CleanupBehind => gauge!("tailwater_eventlog_fold_lag_revisions").set(flag),
        Condition::HealingSlow => gauge!("tailwater_members_healing").set(flag),
        Condition::MemberAway => {
            gauge!("etcd_network_known_peers").set(1.0);
            gauge!("etcd_network_active_peers").set(1 - flag);
        }
        Condition::CellAway => {
            gauge!("tailwater_cell_up", "cell" => "a").set(1 - flag);
            gauge!("tailwater_cell_up", "cell" => "b").set(f64::NAN);
        }
        Condition::LastReplica => {
            gauge!("tailwater_gateway_replicas", "state" => "known").set(1 + flag);
            gauge!("tailwater_gateway_replicas", "state" => "ready").set(1.0);
        }
        Condition::TenantQuota => {
            gauge!("tailwater_quota_limit", "prefix" => "a, b").set(1.0);
            gauge!("tailwater_quota_used", "prefix" => "a, b").set(flag);
        }
        other => panic!("{other:?} needs an example"),
    }
}

/// Lets the trouble last for `bad` samples, followed by a quiet hour. Returns every kind that was raised.
fn run(health: &Health, condition: Condition, bad: u32) -> BTreeSet<String> {
    let start = Instant::now();
    let before = health.last_seen().problems();
    let recorder = Recorder::new();
    let mut alerts = Alerts::new(start);
    let mut kinds = BTreeSet::new();
    for sample in 1..=bad + SAMPLES_PER_HOUR {
        with_local_recorder(&recorder, || record(condition, sample.min(bad), sample <= bad));
        alerts.look(health, &recorder, start + SLOW_ROUND * sample);
        kinds.extend(health.last_seen().problems().into_iter().filter(|it| !before.contains(it)).map(|it| it.kind));
    }
    assert_eq!(health.last_seen().problems(), before, "{condition:?} doesn't end");
    kinds
}

#[test]
fn each_rule_raises_its_condition_while_the_trouble_lasts() {
    for Rule { condition, .. } in RULES {
        let kinds = run(&Health::default(), *condition, 3 * SAMPLES_PER_HOUR);
        assert_eq!(kinds, BTreeSet::from([condition.row().kind.to_owned()]));
    }
}

#[test]
fn a_burst_and_a_lost_quorum_raise_nothing() {
    for Rule { condition, .. } in RULES.iter().filter(|rule| !rule.lasts.is_zero()) {
        let health = Health::default();
        assert_eq!(run(&health, *condition, 4), BTreeSet::new());
        health.set(Condition::NoLeader, true);
        assert_eq!(run(&health, *condition, 3 * SAMPLES_PER_HOUR), BTreeSet::new());
    }
}

#[test]
fn periodic_lists_below_the_window_warn_and_one_long_list_does_not() {
    assert_eq!(run(&Health::default(), Condition::ShortWindow, SAMPLES_PER_HOUR / 8), BTreeSet::new());
    let (health, start) = (Health::default(), Instant::now());
    let recorder = Recorder::new();
    let mut alerts = Alerts::new(start);
    for sample in 1..=SAMPLES_PER_HOUR {
        let lists = sample.div_ceil(SAMPLES_PER_HOUR / 8);
        with_local_recorder(&recorder, || record(Condition::ShortWindow, lists, true));
        alerts.look(&health, &recorder, start + SLOW_ROUND * sample);
        assert_eq!(health.last_seen().has(Condition::ShortWindow), sample > SAMPLES_PER_HOUR / 3, "{sample}");
    }
}

#[test]
fn slow_samples_are_counted_in_all_series_of_a_histogram() {
    let recorder = Recorder::new();
    with_local_recorder(&recorder, || {
        for (to, seconds) in [("a", 0.01), ("a", 0.12), ("a", 0.2), ("b", 0.01), ("b", 9.0)] {
            histogram!("took_seconds", "To" => to).record(seconds);
        }
    });
    let counts = Metrics(&recorder).slower_than("took_seconds", 0.1);
    assert_eq!(format!("{counts:?}"), "[2.0, 5.0]");
}

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).expect("a file")
}

fn alert_files() -> String {
    ["tailwater", "cells"].map(|name| read(&format!("deploy/helm/tailwater/files/rules/{name}.yaml"))).concat()
}

#[test]
fn each_alert_has_a_condition_or_a_reason_to_have_none() {
    let files = alert_files();
    let alerts: BTreeSet<_> = files.lines().filter_map(|line| line.trim().strip_prefix("- alert: Tailwater")).collect();
    let listed: BTreeSet<_> = SHOWN.iter().chain(NOT_SHOWN).flat_map(|(_, alerts)| alerts.split(' ')).collect();
    assert_eq!(alerts, listed);
    for (kind, _) in SHOWN {
        assert!(Condition::of_kind(kind).is_some(), "{kind}");
    }
}

#[test]
fn the_general_alert_covers_each_condition_that_has_no_other() {
    let files = alert_files();
    let lists: Vec<_> = files.split("kind!~\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert_eq!(lists.len(), 2, "one for members, and one for fanouts");
    for left_out in lists {
        assert_eq!(left_out.split('|').collect::<BTreeSet<_>>(), SHOWN.iter().map(|(kind, _)| *kind).collect());
    }
}

/// A misspelt name would read as 0. The tests of `deploy/` check that running nodes have the alerts' metrics.
#[test]
fn the_rules_read_only_documented_metrics() {
    let known = alert_files() + &read("docs/reference/metrics.md");
    let is_metric = |text: &&str| ["tailwater_", "etcd_", "grpc_server_"].iter().any(|it| text.starts_with(it));
    for name in include_str!("rules.rs").split('"').filter(is_metric) {
        assert!(known.contains(&format!("`{name}`")) || known.contains(&format!("{name}{{")), "{name}");
    }
}
