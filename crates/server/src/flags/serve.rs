//! Flags of `tailwater serve`, in the order of its help. `help.rs` defines where each section starts.

use clap::{ArgAction, Args};

use super::units::{milliseconds, seconds, size};
use super::{DiscoveryFlags, TlsFlags};

/// The etcd version that is reported to clients by default.
pub(crate) const REPORTED_VERSION: &str = "3.7.3";

/// Flags of `tailwater serve`. Each may also be given as TAILWATER_NAME or ETCD_NAME in the environment.
#[derive(Clone, Debug, Args)]
pub(crate) struct Flags {
    /// Name of this node
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// Directory for all data [default: NAME.tailwater]
    #[arg(long)]
    pub(crate) data_dir: Option<String>,
    /// URLs to serve clients on, separated by commas [default: http://localhost:2379; none with --roles=consensus]
    #[arg(long)]
    pub(crate) listen_client_urls: Option<String>,
    /// URLs at which clients reach this node; required with --listen-client-urls [default: http://localhost:2379]
    #[arg(long)]
    pub(crate) advertise_client_urls: Option<String>,
    /// URLs to serve other nodes on [default: http://localhost:2380; none for a fanout]
    #[arg(long)]
    pub(crate) listen_peer_urls: Option<String>,
    /// URLs at which other nodes reach this one [default: http://localhost:2380; for a fanout, where it listens]
    #[arg(long)]
    pub(crate) initial_advertise_peer_urls: Option<String>,
    /// The founding members, as NAME=URL separated by commas [default: this member alone]
    #[arg(long)]
    pub(crate) initial_cluster: Option<String>,
    /// "new", or "existing" to join a cluster
    #[arg(long, default_value = "new")]
    pub(crate) initial_cluster_state: String,
    /// Roles to run in this process: "all", "consensus", "fanout,gateway", or "gateway"
    #[arg(long, default_value = "all")]
    pub(crate) roles: String,
    /// Peer URLs of the nodes that a fanout follows, or that a gateway finds replicas by, the preferred one first
    #[arg(long, default_value = "")]
    pub(crate) upstream: String,
    /// Size on disk above which writes are refused; negative: no limit [default: 2GiB]
    #[arg(long, default_value = "0", allow_negative_numbers = true, value_parser = size::<i64>)]
    pub(crate) quota_backend_bytes: i64,
    /// History to keep: a duration or a number of hours, or revisions with --auto-compaction-mode=revision; 0: all of it
    #[arg(long, default_value = "0")]
    pub(crate) auto_compaction_retention: String,

    /// Part of the ids of a new cluster, so that two clusters never mix
    #[arg(long, default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// Time between two heartbeats of the leader; a plain number is milliseconds
    #[arg(long, default_value = "100ms", value_parser = milliseconds)]
    pub(crate) heartbeat_interval: u32,
    /// Time without a leader before an election; a plain number is milliseconds
    #[arg(long, default_value = "1s", value_parser = milliseconds)]
    pub(crate) election_timeout: u32,
    /// Maximum number of learners in the cluster
    #[arg(long, default_value_t = 1)]
    pub(crate) max_learners: u32,
    /// Refuse a change of membership that could cost the group its quorum
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) strict_reconfig_check: bool,
    /// Compare this member's data with that of the others before it serves; each of them reads its whole store
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) initial_corrupt_check: bool,
    /// Time between two comparisons of the members' data by the leader; 0: never
    #[arg(long, default_value = "0s")]
    pub(crate) corrupt_check_time: String,
    /// Go on alone with the data of this directory, as a group of one with a new history
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) force_new_cluster: bool,
    /// With --force-new-cluster: skip raft log entries that this version can't apply
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) skip_unreadable_entries: bool,

    /// How to interpret --auto-compaction-retention: "periodic" or "revision"
    #[arg(long, default_value = "periodic")]
    pub(crate) auto_compaction_mode: String,
    /// Directory for the raft log, such as a disk of its own; a log that lies elsewhere is moved there [default: in --data-dir]
    #[arg(long)]
    pub(crate) wal_dir: Option<String>,
    /// Size of the raft log kept for members that are away; one that is away for longer copies the state
    #[arg(long, default_value = "64MiB", value_parser = size::<u64>)]
    pub(crate) raft_log_bytes: u64,
    /// Size of a member's caches: a fifth each for unflushed writes, the newest raft entries and the newest frames for its readers, two fifths for blocks of files
    #[arg(long, default_value = "320MiB", value_parser = size::<usize>)]
    pub(crate) cache_bytes: usize,
    /// Size of the recent events kept in memory [default: 256MiB; 64MiB on a member, which has older ones on its disk]
    #[arg(long, value_parser = size::<usize>)]
    pub(crate) window_bytes: Option<usize>,
    /// Size of what one watch stream holds ready for its client
    #[arg(long, default_value = "64KiB", value_parser = size::<usize>)]
    pub(crate) stream_chunk_bytes: usize,
    /// Total memory limit for watch streams and streamed lists
    #[arg(long, default_value = "256MiB", value_parser = size::<usize>)]
    pub(crate) watch_memory_bytes: usize,
    /// Size of what big lists in one message may hold together; lists beyond that are refused
    #[arg(long, default_value = "256MiB", value_parser = size::<usize>)]
    pub(crate) list_memory_bytes: usize,
    /// Accepted for compatibility with etcd and ignored: the raft log is trimmed by size
    #[arg(long, default_value_t = 10_000)]
    pub(crate) snapshot_count: u64,

    /// Prefixes that a fanout holds, separated by commas [default: every key]
    #[arg(long, default_value = "")]
    pub(crate) prefixes: String,
    /// Maximum size of a request
    #[arg(long, default_value = "1.5MiB", value_parser = size::<u32>)]
    pub(crate) max_request_bytes: u32,
    /// Maximum number of operations in a transaction
    #[arg(long, default_value_t = 128)]
    pub(crate) max_txn_ops: u32,
    /// Maximum number of concurrent calls per connection [default: no limit]
    #[arg(long, default_value_t = u32::MAX)]
    pub(crate) max_concurrent_streams: u32,
    /// Time between progress notifications of a watch [default: 10m]
    #[arg(long, default_value = "0s")]
    pub(crate) watch_progress_notify_interval: String,
    /// Shortest time between two pings of a client; clients that ping more often are sent away; 0: no limit
    #[arg(long, default_value = "5s")]
    pub(crate) grpc_keepalive_min_time: String,
    /// Idle time after which the server pings a client; 0: never
    #[arg(long, default_value = "2h")]
    pub(crate) grpc_keepalive_interval: String,
    /// How long a client has to answer a keepalive ping
    #[arg(long, default_value = "20s")]
    pub(crate) grpc_keepalive_timeout: String,
    /// Age at which a connection is asked to end, 10 % more or less, so that new replicas get load; 0: never
    #[arg(long, default_value = "0s")]
    pub(crate) max_connection_age: String,
    /// Time that the calls of such a connection have left
    #[arg(long, default_value = "10s")]
    pub(crate) max_connection_age_grace: String,
    /// How long clients have to disconnect when the server stops
    #[arg(long, default_value = "5s")]
    pub(crate) drain_grace: String,
    /// The etcd version to report to clients
    #[arg(long, default_value = REPORTED_VERSION)]
    pub(crate) reported_version: String,

    /// URLs that serve everything but gRPC, which the client URLs then serve alone [default: the client URLs serve both]
    #[arg(long, default_value = "")]
    pub(crate) listen_client_http_urls: String,
    /// Serve the API as JSON too, under /v3/
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) enable_grpc_gateway: bool,
    /// Origins whose pages may read answers over plain HTTP, separated by commas
    #[arg(long, default_value = "*")]
    pub(crate) cors: String,
    /// Host names that clients without TLS may use for this server, separated by commas
    #[arg(long, default_value = "*")]
    pub(crate) host_whitelist: String,

    /// Additional URLs that serve only metrics, health and /ui [default: none]
    #[arg(long, default_value = "")]
    pub(crate) listen_metrics_urls: String,
    /// "basic", or "extensive" to record the duration of every call
    #[arg(long, default_value = "basic", value_parser = ["basic", "extensive"])]
    pub(crate) metrics: String,
    /// "debug", "info", "warn", "error", "panic" or "fatal"
    #[arg(long, default_value = "info")]
    pub(crate) log_level: String,
    /// "json", or "console" for lines with tabs [default: lines for reading on a terminal, json elsewhere]
    #[arg(long)]
    pub(crate) log_format: Option<String>,
    /// Where the log goes: "stderr", "stdout", or files to append to, separated by commas [default: stderr]
    #[arg(long, default_value = "default")]
    pub(crate) log_outputs: String,
    /// Begin a new log file when one is full; --log-outputs names the file
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) enable_log_rotation: bool,
    /// Log rotation settings: file size in MB (maxsize), old files to keep (maxbackups), days to keep them (maxage), and compression
    #[arg(long, default_value = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "compress": false}"#)]
    pub(crate) log_rotation_config_json: String,
    /// Log unary calls that take longer than this
    #[arg(long, default_value = "300ms")]
    pub(crate) warning_unary_request_duration: String,

    /// "simple", or "jwt" with its options: jwt,pub-key=FILE,priv-key=FILE,sign-method=METHOD,ttl=DURATION
    #[arg(long, default_value = "simple")]
    pub(crate) auth_token: String,
    /// Time that a simple token lives after its last use; a plain number is seconds
    #[arg(long, default_value = "5m", value_parser = seconds)]
    pub(crate) auth_token_ttl: u32,
    /// Work factor of password hashes, 4 to 31
    #[arg(long, default_value_t = 10)]
    pub(crate) bcrypt_cost: u32,

    #[command(flatten)]
    pub(crate) discovery: DiscoveryFlags,

    #[command(flatten)]
    pub(crate) tls: TlsFlags,
}
