//! The names of the raft log's metrics.

use metrics::{Counter, Histogram, counter, histogram};

/// Histogram: the duration of one raft log sync in seconds, including any artificial delay. Uses etcd's metric name.
pub const SYNC_SECONDS: &str = "etcd_disk_wal_fsync_duration_seconds";
/// Counter: bytes written to the raft log, including sync marks and headers.
pub const WRITTEN_BYTES: &str = "tailwater_raft_log_written_bytes_total";
/// Gauge: bytes of entries kept in memory until they are written, applied locally and replicated to all live peers.
pub const RECENT_BYTES: &str = "tailwater_raft_log_recent_bytes";
/// Histogram: entries made durable by one sync.
pub const ENTRIES_PER_SYNC: &str = "tailwater_raft_log_entries_per_sync";

/// The metrics that each write updates. Looking them up by name would cost more than updating them.
pub(crate) struct WriteMetrics {
    pub(crate) written_bytes: Counter,
    pub(crate) sync_seconds: Histogram,
    pub(crate) entries_per_sync: Histogram,
}

impl WriteMetrics {
    pub(crate) fn register() -> Self {
        Self {
            written_bytes: counter!(WRITTEN_BYTES),
            sync_seconds: histogram!(SYNC_SECONDS),
            entries_per_sync: histogram!(ENTRIES_PER_SYNC),
        }
    }
}
