//! This crate's metrics. None of them have labels.

use tailwater_model::metrics::TAIL_HOT_BYTES;
/// Counter, rows: events written to the log.
pub(crate) const ROWS_WRITTEN: &str = "tailwater_eventlog_rows_written_total";

/// Counter, rows: events merged from the log into the `base` column family.
pub(crate) const ROWS_FOLDED: &str = "tailwater_eventlog_rows_folded_total";

/// Counter, rows: key versions and tombstones dropped by compactions. Same name as in etcd.
pub(crate) const ROWS_DROPPED: &str = "etcd_debugging_mvcc_db_compaction_keys_total";

/// Gauge, revisions: how many revisions have been compacted but not yet merged into the base; 0 when merging has caught
/// up.
pub(crate) const FOLD_LAG_REVISIONS: &str = "tailwater_eventlog_fold_lag_revisions";

/// Gauge, bytes: the state's files and memtables, including garbage.
pub(crate) const DISK_BYTES: &str = "tailwater_eventlog_disk_bytes";

/// Counter: RocksDB's flushes and file merges that have failed.
pub(crate) const BACKGROUND_ERRORS: &str = "tailwater_eventlog_background_errors_total";

/// Histogram, seconds: duration of a memtable flush, including the sync.
pub(crate) const FLUSH_SECONDS: &str = "tailwater_eventlog_flush_seconds";

/// Histogram, seconds: duration of a memtable flush. Uses etcd's name for saving a snapshot, since both operations
/// allow the raft log to be trimmed.
pub(crate) const SAVE_SECONDS: &str = "etcd_debugging_snap_save_total_duration_seconds";

/// Registers all metrics at startup, because a rate query misses any increase before a metric's first sample.
pub(crate) fn register() {
    for name in [ROWS_WRITTEN, ROWS_FOLDED, ROWS_DROPPED, BACKGROUND_ERRORS] {
        metrics::counter!(name).increment(0);
    }
    for name in [TAIL_HOT_BYTES, FOLD_LAG_REVISIONS, DISK_BYTES] {
        metrics::gauge!(name).increment(0.0);
    }
    for name in [FLUSH_SECONDS, SAVE_SECONDS] {
        drop(metrics::histogram!(name));
    }
}

/// Converts an integer to a gauge value.
#[expect(clippy::cast_precision_loss, reason = "a gauge may be off by a few at 2^53")]
pub(crate) fn gauge(value: u64) -> f64 {
    value as f64
}
