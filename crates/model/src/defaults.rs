//! Default values that a flag shares with a crate's configuration or with `docs/reference/limits.md`.
//!
//! Every other default is defined in just one place: on its flag or its configuration field.

use std::time::Duration;

/// The default for `--heartbeat-interval`.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The default for `--election-timeout`, in heartbeat intervals.
pub const ELECTION_TICKS: u32 = 10;
/// The default for `--stuck-timeout`.
pub const STUCK_TIMEOUT: Duration = Duration::from_secs(15);
/// The default for `--max-learners`.
pub const LEARNERS_MAX: u32 = 1;
/// The default for `--max-request-bytes`.
pub const REQUEST_BYTES_MAX: usize = 1536 << 10;
/// The default for `--max-txn-ops`.
pub const TXN_OPS_MAX: u32 = 128;
/// The default for `--quota-backend-bytes`.
pub const QUOTA_BYTES: usize = 2 << 30;
/// The default for `--raft-log-bytes`.
pub const RAFT_LOG_BYTES: usize = 64 << 20;
/// The default for `--cache-bytes`.
pub const CACHE_BYTES: usize = 320 << 20;
/// The default for `--window-bytes` on a fanout, which has to fetch older events from another node.
pub const FANOUT_WINDOW_BYTES: usize = 256 << 20;
/// The default for `--window-bytes` on a member, which has older events on its own disk.
pub const MEMBER_WINDOW_BYTES: usize = 64 << 20;
/// The default for `--stream-chunk-bytes`.
pub const STREAM_CHUNK_BYTES: usize = 64 << 10;
/// The default for `--watch-memory-bytes`.
pub const WATCH_MEMORY_BYTES: usize = 256 << 20;
/// The default for `--list-memory-bytes`.
pub const LIST_MEMORY_BYTES: usize = 256 << 20;
/// The default for `--watch-progress-notify-interval`.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// The default for `--watch-progress-pace`.
pub const PROGRESS_PACE: Duration = Duration::from_millis(2);
