//! Metric names for the tail between processes.

/// Gauge, label kind (follow, transfer, history, copy): streams that this node is currently serving.
pub const STREAMS: &str = "tailwater_tail_streams";
/// Counter, label kind (follow, transfer, history, copy): row bytes sent to readers.
pub const SENT_BYTES: &str = "tailwater_tail_sent_bytes_total";
/// Counter: how many times this node has disconnected from a source, to switch sources or to reconnect.
pub(crate) const SOURCES_LEFT: &str = "tailwater_tail_sources_left_total";
/// Gauge, seconds: the age of this node's data; see [`tailwater_model::Freshness`].
pub const CORE_AGE_SECONDS: &str = "tailwater_tail_core_age_seconds";
/// Counter: row bytes received while copying another member's state.
pub(crate) const COPIED_BYTES: &str = "tailwater_tail_member_copy_bytes_total";
/// Gauge: rows received in the latest state transfer.
pub(crate) const TRANSFERRED_ROWS: &str = "tailwater_tail_transfer_rows";
/// Gauge: row bytes received in the latest state transfer.
pub(crate) const TRANSFERRED_BYTES: &str = "tailwater_tail_transfer_bytes";

/// Registers the metrics for serving a tail, so that they are exported from the start. Members also get the copy
/// metrics.
pub(super) fn register_service(is_member: bool) {
    let kinds = ["follow", "transfer", "history", "copy"];
    for kind in kinds.into_iter().filter(|kind| is_member || *kind != "copy") {
        metrics::gauge!(STREAMS, "kind" => kind).increment(0.0);
        metrics::counter!(SENT_BYTES, "kind" => kind).increment(0);
    }
    if is_member {
        metrics::counter!(COPIED_BYTES).increment(0);
    }
}

/// Registers the metrics for following a remote tail, so that they are exported from the start.
pub(super) fn register_reader() {
    metrics::counter!(SOURCES_LEFT).increment(0);
    for name in [TRANSFERRED_ROWS, TRANSFERRED_BYTES] {
        metrics::gauge!(name).increment(0.0);
    }
}
