//! The flags in etcd 3.5 to 3.7, the kind of value each one takes, and how Tailwater handles it.

use self::Kind::{Bool, Choice, Duration, Gates, Int, Text, Uint, Urls};
use self::Meaning::{As, Nothing, Ours, Refused};

/// The kind of value that a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    Bool,
    Int,
    Uint,
    Duration,
    /// Listen URLs or advertised URLs, separated by commas.
    Urls,
    Choice(&'static [&'static str]),
    /// Feature gates as `name=bool` pairs, separated by commas.
    Gates,
}

/// How Tailwater handles an etcd flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// Maps to our flag of the same name, if this build has one.
    Ours,
    /// Maps to our flag with the given name.
    As(&'static str),
    /// Accepted but ignored. The given reason is logged once.
    Nothing(&'static str),
    /// Rejected with the given reason, unless the flag's value is in the given list.
    Refused(&'static [&'static str], &'static str),
}

/// One of etcd's flags.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) meaning: Meaning,
}

const fn row(name: &'static str, kind: Kind, meaning: Meaning) -> Row {
    Row { name, kind, meaning }
}

const NO_BBOLT: &str = "the storage is not bbolt";
const NO_V2_DISCOVERY: &str = "there is no v2 API; see --discovery-endpoints and --discovery-srv";
pub(super) const NO_V2: &str = "there is no v2 API";
const NO_RAFT_SNAPSHOTS: &str = "raft entries are trimmed by bytes; see --raft-log-bytes";
const ALWAYS: &str = "this is always on";
const IGNORED: &str = "etcd ignores it as well";

/// All of etcd's flags.
pub(super) const ROWS: &[Row] = &[
    // Member.
    row("name", Text, Ours),
    row("data-dir", Text, Ours),
    row("wal-dir", Text, Ours),
    row("snapshot-count", Uint, Ours),
    row("snapshot-catchup-entries", Uint, Nothing(NO_RAFT_SNAPSHOTS)),
    row("experimental-snapshot-catchup-entries", Uint, Nothing(NO_RAFT_SNAPSHOTS)),
    row("heartbeat-interval", Uint, Ours),
    row("election-timeout", Uint, Ours),
    row("initial-election-tick-advance", Bool, Nothing("startup waits at most one election timeout")),
    row("listen-peer-urls", Urls, Ours),
    row("listen-client-urls", Urls, Ours),
    row("listen-client-http-urls", Urls, Ours),
    row("listen-metrics-urls", Urls, Ours),
    row("max-snapshots", Uint, Nothing(NO_RAFT_SNAPSHOTS)),
    row("max-wals", Uint, Nothing(NO_RAFT_SNAPSHOTS)),
    row("quota-backend-bytes", Int, Ours),
    row("backend-bbolt-freelist-type", Text, Nothing(NO_BBOLT)),
    row("experimental-backend-bbolt-freelist-type", Text, Nothing(NO_BBOLT)),
    row("backend-batch-interval", Duration, Nothing(NO_BBOLT)),
    row("backend-batch-limit", Int, Nothing(NO_BBOLT)),
    row("max-txn-ops", Uint, Ours),
    row("max-request-bytes", Uint, Ours),
    row("max-concurrent-streams", Uint, Ours),
    row("grpc-keepalive-min-time", Duration, Ours),
    row("grpc-keepalive-interval", Duration, Ours),
    row("grpc-keepalive-timeout", Duration, Ours),
    row("socket-reuse-port", Bool, Ours),
    row("socket-reuse-address", Bool, Nothing(ALWAYS)),
    row("raft-read-timeout", Duration, Nothing("links between members have their own timeouts")),
    row("raft-write-timeout", Duration, Nothing("links between members have their own timeouts")),
    row("memory-mlock", Bool, Nothing(NO_BBOLT)),
    row("experimental-memory-mlock", Bool, Nothing(NO_BBOLT)),
    row("warning-apply-duration", Duration, Ours),
    row("experimental-warning-apply-duration", Duration, As("warning-apply-duration")),
    row("warning-unary-request-duration", Duration, Ours),
    row("experimental-warning-unary-request-duration", Duration, As("warning-unary-request-duration")),
    row("bootstrap-defrag-threshold-megabytes", Uint, Nothing(NO_BBOLT)),
    row("experimental-bootstrap-defrag-threshold-megabytes", Uint, Nothing(NO_BBOLT)),
    row("max-learners", Int, Ours),
    row("experimental-max-learners", Int, As("max-learners")),
    row("compaction-batch-limit", Int, Nothing("compaction does not block clients")),
    row("experimental-compaction-batch-limit", Int, Nothing("compaction does not block clients")),
    row("compaction-sleep-interval", Duration, Nothing("compaction does not block clients")),
    row("experimental-compaction-sleep-interval", Duration, Nothing("compaction does not block clients")),
    row("watch-progress-notify-interval", Duration, Ours),
    row("experimental-watch-progress-notify-interval", Duration, As("watch-progress-notify-interval")),
    row("feature-gates", Gates, Ours),
    // Clustering.
    row("initial-advertise-peer-urls", Urls, Ours),
    row("initial-cluster", Text, Ours),
    row("initial-cluster-state", Choice(&["new", "existing"]), Ours),
    row("initial-cluster-token", Text, Ours),
    row("advertise-client-urls", Urls, Ours),
    row("discovery", Text, Refused(&[""], NO_V2_DISCOVERY)),
    row("discovery-proxy", Text, Nothing(NO_V2_DISCOVERY)),
    row("discovery-token", Text, Ours),
    row("discovery-endpoints", Text, Ours),
    row("discovery-dial-timeout", Duration, Ours),
    row("discovery-request-timeout", Duration, Ours),
    row("discovery-keepalive-time", Duration, Ours),
    row("discovery-keepalive-timeout", Duration, Ours),
    row("discovery-insecure-transport", Bool, Ours),
    row("discovery-insecure-skip-tls-verify", Bool, Ours),
    row("discovery-cert", Text, Ours),
    row("discovery-key", Text, Ours),
    row("discovery-cacert", Text, Ours),
    row("discovery-user", Text, Ours),
    row("discovery-password", Text, Ours),
    row("discovery-fallback", Text, Nothing(NO_V2_DISCOVERY)),
    row("discovery-srv", Text, Ours),
    row("discovery-srv-name", Text, Ours),
    row("strict-reconfig-check", Bool, Ours),
    row("pre-vote", Bool, Nothing(ALWAYS)),
    row("auto-compaction-mode", Text, Ours),
    row("auto-compaction-retention", Text, Ours),
    row("force-new-cluster", Bool, Ours),
    row("unsafe-no-fsync", Bool, Nothing("writes are always synced to disk before they are acknowledged")),
    row(
        "v2-deprecation",
        Choice(&["", "not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
        Nothing(NO_V2),
    ),
    row("enable-v2", Bool, Refused(&["false"], NO_V2)),
    row("experimental-enable-v2v3", Text, Refused(&[""], NO_V2)),
    row("proxy", Text, Refused(&["", "off", "false"], NO_V2)),
    row("proxy-failure-wait", Uint, Nothing(NO_V2)),
    row("proxy-refresh-interval", Uint, Nothing(NO_V2)),
    row("proxy-dial-timeout", Uint, Nothing(NO_V2)),
    row("proxy-write-timeout", Uint, Nothing(NO_V2)),
    row("proxy-read-timeout", Uint, Nothing(NO_V2)),
    // Security.
    row("cert-file", Text, Ours),
    row("key-file", Text, Ours),
    row("client-cert-file", Text, Ours),
    row("client-key-file", Text, Ours),
    row("client-cert-auth", Bool, Ours),
    row("client-crl-file", Text, Ours),
    row("client-cert-allowed-hostname", Text, Ours),
    row("trusted-ca-file", Text, Ours),
    row("auto-tls", Bool, Ours),
    row("peer-cert-file", Text, Ours),
    row("peer-key-file", Text, Ours),
    row("peer-client-cert-file", Text, Ours),
    row("peer-client-key-file", Text, Ours),
    row("peer-client-cert-auth", Bool, Ours),
    row("peer-trusted-ca-file", Text, Ours),
    row("peer-auto-tls", Bool, Ours),
    row("peer-crl-file", Text, Ours),
    row("peer-cert-allowed-cn", Text, Ours),
    row("peer-cert-allowed-hostname", Text, Ours),
    row("peer-skip-client-san-verification", Bool, Ours),
    row("experimental-peer-skip-client-san-verification", Bool, As("peer-skip-client-san-verification")),
    row("self-signed-cert-validity", Uint, Ours),
    row("cipher-suites", Text, Ours),
    row("tls-min-version", Text, Ours),
    row("tls-max-version", Text, Ours),
    row("cors", Text, Ours),
    row("host-whitelist", Text, Ours),
    row("auth-token", Text, Ours),
    row("auth-token-ttl", Uint, Ours),
    row("bcrypt-cost", Uint, Ours),
    // Logging, metrics and miscellaneous.
    row("logger", Choice(&["zap"]), Nothing("the log always uses etcd's format")),
    row("log-outputs", Text, Ours),
    row("log-level", Text, Ours),
    row("log-format", Text, Ours),
    row("log-package-levels", Text, Nothing("see --log-level")),
    row("debug", Bool, Nothing("see --log-level")),
    row("enable-log-rotation", Bool, Ours),
    row("log-rotation-config-json", Text, Ours),
    row("metrics", Choice(&["basic", "extensive"]), Ours),
    row("enable-pprof", Bool, Nothing("the profiler is specific to Go")),
    row("enable-grpc-gateway", Bool, Ours),
    row("experimental-enable-distributed-tracing", Bool, As("enable-distributed-tracing")),
    row("enable-distributed-tracing", Bool, Ours),
    row("experimental-distributed-tracing-address", Text, As("distributed-tracing-address")),
    row("distributed-tracing-address", Text, Ours),
    row("experimental-distributed-tracing-service-name", Text, As("distributed-tracing-service-name")),
    row("distributed-tracing-service-name", Text, Ours),
    row("experimental-distributed-tracing-instance-id", Text, As("distributed-tracing-instance-id")),
    row("distributed-tracing-instance-id", Text, Ours),
    row("experimental-distributed-tracing-sampling-rate", Int, As("distributed-tracing-sampling-rate")),
    row("distributed-tracing-sampling-rate", Int, Ours),
    row("corrupt-check-time", Duration, Ours),
    row("experimental-corrupt-check-time", Duration, As("corrupt-check-time")),
    row("experimental-initial-corrupt-check", Bool, As("initial-corrupt-check")),
    row("compact-hash-check-time", Duration, Ours),
    row("experimental-compact-hash-check-enabled", Bool, As("compact-hash-check")),
    row("experimental-compact-hash-check-time", Duration, As("compact-hash-check-time")),
    row("downgrade-check-time", Duration, Nothing("the cluster version changes without a periodic check")),
    row("experimental-downgrade-check-time", Duration, Nothing("the cluster version changes without a periodic check")),
    row("experimental-enable-lease-checkpoint", Bool, Nothing(ALWAYS)),
    row("experimental-enable-lease-checkpoint-persist", Bool, Nothing(ALWAYS)),
    row("experimental-txn-mode-write-with-shared-buffer", Bool, Nothing(NO_BBOLT)),
    row("experimental-stop-grpc-service-on-defrag", Bool, Nothing("defragmentation does not block clients")),
    row("experimental-set-member-localaddr", Bool, As("set-member-localaddr")),
    row("experimental-wait-cluster-ready-timeout", Duration, Nothing("clients are served once there is a leader")),
    row("config-file", Text, Ours),
    row("version", Bool, Ours),
    // Flags from etcd's earliest versions.
    row("cluster-active-size", Text, Nothing(IGNORED)),
    row("cluster-remove-delay", Text, Nothing(IGNORED)),
    row("cluster-sync-interval", Text, Nothing(IGNORED)),
    row("config", Text, Nothing(IGNORED)),
    row("force", Bool, Nothing(IGNORED)),
    row("max-result-buffer", Text, Nothing(IGNORED)),
    row("max-retry-attempts", Text, Nothing(IGNORED)),
    row("peer-heartbeat-interval", Text, Nothing(IGNORED)),
    row("peer-election-timeout", Text, Nothing(IGNORED)),
    row("retry-interval", Text, Nothing(IGNORED)),
    row("snapshot", Bool, Nothing(IGNORED)),
    row("v", Bool, Nothing(IGNORED)),
    row("vv", Bool, Nothing(IGNORED)),
];

/// etcd's feature gates, each with the flag that it maps to, if any.
pub(super) const GATES: &[(&str, Option<&str>)] = &[
    ("AllAlpha", None),
    ("AllBeta", None),
    ("StopGRPCServiceOnDefrag", None),
    ("InitialCorruptCheck", Some("initial-corrupt-check")),
    ("CompactHashCheck", Some("compact-hash-check")),
    ("TxnModeWriteWithSharedBuffer", None),
    ("LeaseCheckpoint", None),
    ("LeaseCheckpointPersist", None),
    ("SetMemberLocalAddr", Some("set-member-localaddr")),
    ("FastLeaseKeepAlive", None),
    ("PriorityRequest", None),
];

/// Looks up a flag by name.
pub(super) fn find(name: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.name == name)
}

/// Whether etcd has a flag with this name.
pub fn has_flag(name: &str) -> bool {
    find(name).is_some()
}
