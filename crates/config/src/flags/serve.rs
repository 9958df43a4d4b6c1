//! Flags for `tailwater serve`, in the order they appear in its help. `help.rs` defines where each section starts.

use clap::{ArgAction, Args};
use tailwater_model::defaults;
use tailwater_text::size;

use super::archive::ArchivingFlags;
use super::audit::AuditFlags;
use super::discovery::DiscoveryFlags;
use super::follow::FollowFlags;
use super::given::Given;
use super::tls::TlsFlags;
use super::traces::TraceFlags;
use super::units::{milliseconds, seconds};
use crate::allowed::Unsafe;

/// The etcd version that is reported to clients by default.
pub const REPORTED_VERSION: &str = "3.7.3";

/// Flags of `tailwater serve`. Each may also be given as TAILWATER_NAME or ETCD_NAME in the environment.
#[derive(Clone, Debug, Args)]
pub struct Flags {
    // This must come first, because parsing a later field removes its flag from the matches.
    #[command(flatten)]
    pub(crate) given: Given,

    /// Name of this node
    #[arg(long, default_value = "default")]
    pub name: String,
    /// Directory for all data [default: NAME.tailwater]
    #[arg(long)]
    pub data_dir: Option<String>,
    /// URLs to listen on for client traffic, separated by commas [default: http://localhost:2379; none with --roles=consensus]
    #[arg(long)]
    pub listen_client_urls: Option<String>,
    /// URLs at which clients reach this node; required with --listen-client-urls [default: http://localhost:2379]
    #[arg(long)]
    pub(crate) advertise_client_urls: Option<String>,
    /// URLs to listen on for peer traffic [default: http://localhost:2380; none for a fanout]
    #[arg(long)]
    pub(crate) listen_peer_urls: Option<String>,
    /// URLs at which other nodes reach this one [default: http://localhost:2380; for a fanout, where it listens]
    #[arg(long)]
    pub(crate) initial_advertise_peer_urls: Option<String>,
    /// The initial members, as NAME=URL separated by commas [default: this member alone]
    #[arg(long)]
    pub initial_cluster: Option<String>,
    /// "new", or "existing" to join a cluster
    #[arg(long, default_value = "new")]
    pub(crate) initial_cluster_state: String,
    /// "member", "fanout", "gateway", or "consensus" for a member without clients. "all" is the same as "member", and "fanout,gateway" as "fanout"
    #[arg(long, default_value = "member")]
    pub roles: String,
    /// Peer URLs of the nodes that a fanout follows or a gateway uses to discover replicas, in order of preference
    #[arg(long, default_value = "")]
    pub(crate) upstream: String,
    /// Size of the keys and their history above which writes are refused; negative: no limit [default: 2GiB]
    #[arg(long, default_value = "0", allow_negative_numbers = true, value_parser = size::parse::<i64>)]
    pub quota_backend_bytes: i64,
    /// History to keep: a duration or a number of hours, or revisions with --auto-compaction-mode=revision; 0: all of it
    #[arg(long, default_value = "0")]
    pub(crate) auto_compaction_retention: String,

    /// Token that goes into the IDs of a new cluster, to keep different clusters apart
    #[arg(long, default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// Time between two heartbeats of the leader; a plain number is milliseconds
    #[arg(long, default_value = format!("{:?}", defaults::HEARTBEAT_INTERVAL), value_parser = milliseconds)]
    pub(crate) heartbeat_interval: u32,
    /// Time without a leader before an election; a plain number is milliseconds
    #[arg(long, default_value = format!("{:?}", defaults::HEARTBEAT_INTERVAL * defaults::ELECTION_TICKS), value_parser = milliseconds)]
    pub(crate) election_timeout: u32,
    /// Elect a new leader as soon as the connections of the old one have ended; false: wait for --election-timeout, as etcd does
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) early_election: bool,
    /// Let a member with an empty data directory take the place of the dead member that has its name and peer URLs
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) replace_lost_members: bool,
    /// File with the wanted members, written like --initial-cluster. The leader admits those that are missing, and removes others after 120 election timeouts of silence [default: none]
    #[arg(long)]
    pub(crate) members_file: Option<String>,
    /// Maximum number of learners in the cluster
    #[arg(long, default_value_t = defaults::LEARNERS_MAX)]
    pub max_learners: u32,
    /// Reject membership changes that could cause a loss of quorum
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub strict_reconfig_check: bool,
    /// Compare this member's data with the other members' before serving; each member reads its whole store
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub initial_corrupt_check: bool,
    /// Interval at which the leader compares the members' data; 0: never
    #[arg(long, default_value = "0s")]
    pub(crate) corrupt_check_time: String,
    /// Let the leader compare the members' data after each compaction; each member reads its whole store
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) compact_hash_check: bool,
    /// Interval at which --compact-hash-check looks for a new compaction
    #[arg(long, default_value = "1m")]
    pub(crate) compact_hash_check_time: String,
    /// Connect to other nodes from the first IP address in --initial-advertise-peer-urls that isn't loopback
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) set_member_localaddr: bool,
    /// Start a single-member cluster with a new history from the data in this directory
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) force_new_cluster: bool,
    /// With --force-new-cluster: skip raft log entries that this version can't apply
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) skip_unreadable_entries: bool,

    /// How to interpret --auto-compaction-retention: "periodic" or "revision"
    #[arg(long, default_value = "periodic")]
    pub(crate) auto_compaction_mode: String,
    /// Directory for the raft log, for example on a dedicated disk; an existing log is moved there [default: in --data-dir]
    #[arg(long)]
    pub(crate) wal_dir: Option<String>,
    /// Size of the raft log kept for lagging members; a member that falls further behind copies the whole state
    #[arg(long, default_value = size::exact(defaults::RAFT_LOG_BYTES), value_parser = size::parse::<u64>)]
    pub(crate) raft_log_bytes: u64,
    /// End a NOSPACE alarm that this member has raised, once a tenth of its quota is free, and let Kubernetes compact meanwhile; false: wait for `alarm disarm`, as etcd does
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) auto_disarm_nospace: bool,
    /// Size of a member's caches: a fifth each for unflushed writes, recent raft entries and recent tail frames, and two fifths for the block cache
    #[arg(long, default_value = size::exact(defaults::CACHE_BYTES), value_parser = size::parse::<usize>)]
    pub(crate) cache_bytes: usize,
    /// Memory use above which a member drops values from memory, and reads them from its disk; a fanout warns [default: three quarters of the container's or machine's memory]
    #[arg(long, value_parser = size::parse::<u64>)]
    pub(crate) soft_memory_bytes: Option<u64>,
    /// Bytes per second for sending the state to new fanouts and members; with 0, the rate rises from 128MiB while writes don't slow down, and that of history for fanouts from 64MiB
    #[arg(long, default_value = "0", value_parser = size::parse::<u64>)]
    pub(crate) transfer_rate_bytes: u64,
    /// Size of the recent events kept in memory [default: 256MiB; 64MiB on a member, which has older ones on its disk]
    #[arg(long, value_parser = size::parse::<usize>)]
    pub(crate) window_bytes: Option<usize>,
    /// Size of the output buffer of each watch stream
    #[arg(long, default_value = size::exact(defaults::STREAM_CHUNK_BYTES), value_parser = size::parse::<usize>)]
    pub(crate) stream_chunk_bytes: usize,
    /// Total memory limit for watch streams, streamed lists, and the buffers for distant clients and replicas
    #[arg(long, default_value = size::exact(defaults::WATCH_MEMORY_BYTES), value_parser = size::parse::<usize>)]
    pub(crate) watch_memory_bytes: usize,
    /// Total memory limit for large single-message lists; lists that would exceed it are rejected
    #[arg(long, default_value = size::exact(defaults::LIST_MEMORY_BYTES), value_parser = size::parse::<usize>)]
    pub(crate) list_memory_bytes: usize,
    /// Accepted for compatibility with etcd and ignored: the raft log is trimmed by size
    #[arg(long, default_value_t = 10_000)]
    pub(crate) snapshot_count: u64,

    /// Prefixes that a fanout holds, separated by commas [default: every key]
    #[arg(long, default_value = "")]
    pub(crate) prefixes: String,
    /// Maximum size of a request
    #[arg(long, default_value = size::exact(defaults::REQUEST_BYTES_MAX), value_parser = size::parse::<u32>)]
    pub(crate) max_request_bytes: u32,
    /// Maximum number of operations in a transaction
    #[arg(long, default_value_t = defaults::TXN_OPS_MAX)]
    pub(crate) max_txn_ops: u32,
    /// Maximum number of concurrent calls per connection [default: no limit]
    #[arg(long, default_value_t = u32::MAX)]
    pub(crate) max_concurrent_streams: u32,
    /// Time between progress notifications of a watch [default: 10m]
    #[arg(long, default_value = "0s")]
    pub(crate) watch_progress_notify_interval: String,
    /// Minimum time between the extra progress notifications for a client that polls, as kube-apiserver does; at most 100ms; 0: none, as in etcd
    #[arg(long, default_value = format!("{}ms", defaults::PROGRESS_PACE.as_millis()))]
    pub(crate) watch_progress_pace: String,
    /// Accept a watch from a compacted revision if its keys haven't changed since; false: cancel it, as etcd does [default: true, except for a day after a cold start]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) resume_quiet_watches: Option<bool>,
    /// Minimum interval between a client's pings; clients that ping more often are disconnected; over TLS only if given; 0: no limit
    #[arg(long, default_value = "5s")]
    pub(crate) grpc_keepalive_min_time: String,
    /// Idle time after which the server pings a client; 0: never
    #[arg(long, default_value = "2h")]
    pub(crate) grpc_keepalive_interval: String,
    /// How long a client has to answer a keepalive ping
    #[arg(long, default_value = "20s")]
    pub(crate) grpc_keepalive_timeout: String,
    /// Age at which a connection is closed gracefully, with 10% jitter, so that new replicas get load; 0: never
    #[arg(long, default_value = "0s")]
    pub(crate) max_connection_age: String,
    /// How long calls may continue after their connection reaches --max-connection-age; waiting locks, elections and lease renewals have no limit
    #[arg(long, default_value = "10s")]
    pub(crate) max_connection_age_grace: String,
    /// Which upstream a fanout follows. "ordered": the first fresh one that isn't the leader; "strict": the first fresh one; "equal": relays before followers, and among those the one with fewer readers [default: ordered]
    #[arg(long, value_name = "POLICY", value_parser = ["ordered", "strict", "equal"])]
    pub(crate) upstream_policy: Option<String>,
    /// A name for the fanouts behind one load balancer; one with far more watching connections than the others closes some, slowly
    #[arg(long, default_value = "")]
    pub(crate) rebalance_tier: String,
    /// In the member list, show a few ready fanouts or gateways that have this flag, even if the members have client URLs; for clients that take their endpoints from that list
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) advertise_tier: bool,
    /// Send all watchers a progress notification before closing their connection, so that quiet ones can resume after a compaction. Otherwise a fanout with --rebalance-tier, or a gateway with false, sends it to watchers that asked for progress, and keeps connections whose watchers couldn't resume
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) progress_on_close: Option<bool>,
    /// How long a node may be behind the leader without progress, until it turns unready and ends its watches [default: 15s, or five election timeouts if that is longer]
    #[arg(long)]
    pub(crate) stuck_timeout: Option<String>,
    /// How long clients have to disconnect when the server stops
    #[arg(long, default_value = "5s")]
    pub(crate) drain_grace: String,
    /// Let other processes listen on the same ports (SO_REUSEPORT), so that a new fanout can start before the old one stops
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) socket_reuse_port: bool,
    /// The etcd version to report to clients
    #[arg(long, default_value = REPORTED_VERSION)]
    pub(crate) reported_version: String,

    /// URLs that serve everything except gRPC; the client URLs then serve only gRPC [default: the client URLs serve both]
    #[arg(long, default_value = "")]
    pub(crate) listen_client_http_urls: String,
    /// Serve the API as JSON too, under /v3/
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) enable_grpc_gateway: bool,
    /// Other sites whose web pages may call this node, as origins separated by commas; "*" allows all [default: none]
    #[arg(long, default_value = "")]
    pub(crate) cors: String,
    /// Host names that clients without TLS may use for this server, separated by commas
    #[arg(long, default_value = "*")]
    pub(crate) host_whitelist: String,

    /// Additional URLs that serve only metrics, health and /ui [default: none]
    #[arg(long, default_value = "")]
    pub(crate) listen_metrics_urls: String,
    /// With auth, show the prefixes and users of quotas in /metrics of the client URLs to everyone, not only to root
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) public_quota_metrics: bool,
    /// "basic", or "extensive" to record the duration of every call
    #[arg(long, default_value = "basic", value_parser = ["basic", "extensive"])]
    pub(crate) metrics: String,
    /// "debug", "info", "warn", "error", "panic" or "fatal"
    #[arg(long, default_value = "info")]
    pub(crate) log_level: String,
    /// "json", or "console" for tab-separated lines [default: lines for reading on a terminal, json elsewhere]
    #[arg(long)]
    pub log_format: Option<String>,
    /// Where the log goes: "stderr", "stdout", or files to append to, separated by commas [default: stderr]
    #[arg(long, default_value = "default")]
    pub(crate) log_outputs: String,
    /// Rotate the log file given in --log-outputs when it is full
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) enable_log_rotation: bool,
    /// Log rotation settings: file size in MB (maxsize), old files to keep (maxbackups), days to keep them (maxage), and compression
    #[arg(long, default_value = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "compress": false}"#)]
    pub(crate) log_rotation_config_json: String,
    /// Log unary calls that take longer than this
    #[arg(long, default_value = "300ms")]
    pub(crate) warning_unary_request_duration: String,
    /// Log batches of writes that take longer than this to apply
    #[arg(long, default_value = "100ms")]
    pub(crate) warning_apply_duration: String,

    /// "simple", or "jwt" with its options: jwt,pub-key=FILE,priv-key=FILE,sign-method=METHOD,ttl=DURATION
    #[arg(long, default_value = "simple")]
    pub(crate) auth_token: String,
    /// How long a simple token stays valid after its last use; a plain number is seconds
    #[arg(long, default_value = "5m", value_parser = seconds)]
    pub(crate) auth_token_ttl: u32,
    /// Work factor of password hashes, 4 to 31
    #[arg(long, default_value_t = 10)]
    pub(crate) bcrypt_cost: u32,
    /// What this node may do although it is unsafe, separated by commas [default: nothing]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) allow_unsafe: Vec<Unsafe>,

    #[command(flatten)]
    pub(crate) archiving: ArchivingFlags,

    /// The flags of a mirror.
    #[command(flatten)]
    pub follow: FollowFlags,

    #[command(flatten)]
    pub(crate) audit: AuditFlags,

    #[command(flatten)]
    pub(crate) traces: TraceFlags,

    /// The flags that find the founding members.
    #[command(flatten)]
    pub discovery: DiscoveryFlags,

    /// The TLS flags.
    #[command(flatten)]
    pub tls: TlsFlags,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_and_the_manual_state_the_real_defaults() {
        let command = Flags::augment_args(clap::Command::new("serve"));
        let flag = |name| command.get_arguments().find(|flag| flag.get_long() == Some(name)).expect("a flag");
        for (name, default) in [
            ("quota-backend-bytes", size::exact(defaults::QUOTA_BYTES)),
            ("window-bytes", size::exact(defaults::FANOUT_WINDOW_BYTES)),
            ("window-bytes", size::exact(defaults::MEMBER_WINDOW_BYTES)),
            ("watch-progress-notify-interval", format!("{}m", defaults::PROGRESS_INTERVAL.as_secs() / 60)),
        ] {
            assert!(flag(name).get_help().expect("a help text").to_string().contains(&default), "--{name}");
        }
        let page = include_str!("../../../../docs/reference/limits.md").replace(' ', "");
        for (name, default) in [
            ("max-request-bytes", size::exact(defaults::REQUEST_BYTES_MAX)),
            ("max-txn-ops", defaults::TXN_OPS_MAX.to_string()),
            ("max-learners", defaults::LEARNERS_MAX.to_string()),
            ("quota-backend-bytes", size::exact(defaults::QUOTA_BYTES)),
            ("list-memory-bytes", size::exact(defaults::LIST_MEMORY_BYTES)),
            ("watch-memory-bytes", size::exact(defaults::WATCH_MEMORY_BYTES)),
        ] {
            assert!(page.lines().any(|row| row.contains(name) && row.contains(&format!("|{default}|"))), "--{name}");
        }
    }
}
