//! Names of the writer's metrics. None has labels.

/// Gauge, seconds: the archive can restore every write that was acknowledged at least this long ago.
pub(crate) const LAG_SECONDS: &str = "tailwater_archive_lag_seconds";
/// Gauge: the newest revision that the archive can restore, as far as this node knows.
pub(crate) const REVISION: &str = "tailwater_archive_revision";
/// Gauge, 0 or 1: whether this node writes the segments. It is 0 on a waiting writer.
pub(crate) const IS_WRITING: &str = "tailwater_archive_is_writing";
/// Gauge, seconds: how long the next base has been overdue. 0 unless this node is the writer.
pub(crate) const BASE_OVERDUE_SECONDS: &str = "tailwater_archive_base_overdue_seconds";
/// Gauge, bytes: changes queued in memory for upload.
pub(crate) const QUEUE_BYTES: &str = "tailwater_archive_queue_bytes";
/// Counter, bytes: total size of the objects that this node has created.
pub(crate) const WRITTEN_BYTES: &str = "tailwater_archive_written_bytes_total";
/// Counter: failed requests to the object store.
pub(crate) const FAILURES: &str = "tailwater_archive_failures_total";
/// Counter: gaps that this node has had to leave in the history.
pub(crate) const GAPS: &str = "tailwater_archive_gaps_total";
/// Counter: how many times this node has started a new base because an object needed for the latest point was missing.
pub(crate) const LOSSES: &str = "tailwater_archive_losses_total";

/// Initializes each metric with a first sample.
pub(crate) fn register() {
    for name in [WRITTEN_BYTES, FAILURES, GAPS, LOSSES] {
        metrics::counter!(name).increment(0);
    }
    for name in [REVISION, IS_WRITING, BASE_OVERDUE_SECONDS, QUEUE_BYTES] {
        metrics::gauge!(name).set(0.0);
    }
}
