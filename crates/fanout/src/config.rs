//! Settings and limits for the read plane.

use std::time::Duration;

use tailwater_model::{KeyRange, defaults};

/// A fanout's settings.
#[derive(Clone, Debug)]
pub struct FanoutConfig {
    /// Cluster ID in response headers.
    pub cluster_id: u64,
    /// Member ID in response headers.
    pub member_id: u64,
    /// Bytes of recent events, including superseded versions, kept in memory for reads and watches at older revisions.
    /// Unless [`FanoutConfig::is_beside_writes`] is set, a full window packs its older part, and so holds more events.
    /// Older events are read from the source. `--window-bytes`, default 256 MiB (64 MiB on a member).
    pub window_bytes_max: usize,
    /// Bytes that one watch stream buffers for its client. `--stream-chunk-bytes`, default 64 KiB.
    pub stream_chunk_bytes: usize,
    /// Total bytes that large single-message lists may hold while they are being sent. A list that would exceed the
    /// limit is rejected, unless it is the only one. `--list-memory-bytes`, default 256 MiB.
    pub list_memory_bytes_max: usize,
    /// Total bytes that all streams may hold: watches, streamed lists, and responses converted to text. Chunks get
    /// smaller once a quarter of this is in use. `--watch-memory-bytes`, default 256 MiB.
    pub watch_memory_bytes_max: usize,
    /// Maximum total size of the events in one response to a lagging watcher, in bytes. A revision is never split.
    /// Default 1 MiB.
    pub response_bytes_max: usize,
    /// Maximum response size for a watch that requested fragments: max-request-bytes + 512 KiB.
    pub fragment_bytes_max: usize,
    /// Interval between progress notifications, for watchers that requested them. `--watch-progress-notify-interval`,
    /// default 10 min.
    pub progress_interval: Duration,
    /// The key ranges that this fanout holds and serves. Empty means all keys. `--prefixes`.
    pub ranges: Vec<KeyRange>,
    /// Bytes of frames kept for readers that follow this fanout ([`crate::Fanout::source`]) and lag slightly. Slower
    /// readers use the window. Use 0 if such readers are rare or absent. Default 0.
    pub relay_bytes_max: usize,
    /// If a key's initial value is at least this many bytes long, it is dropped from memory when it leaves the window.
    /// It is fetched from the source when a read first needs it, or when a watch needs it as a previous value. Intended
    /// for a fanout that runs alongside its source's storage; memory use then depends on how much data is read. `None`,
    /// the default, keeps all values.
    pub unread_value_bytes_min: Option<usize>,
    /// Whether this process also writes the log. If so, streams that are far behind get only the CPU time that writes
    /// don't need, and the window stays small while no client is using it. Default false.
    pub is_beside_writes: bool,
    /// Size of the shared cache of history read from the source, in bytes. Default 16 MiB.
    pub history_bytes_max: usize,
}

impl FanoutConfig {
    /// Whether a full window is packed. A member has its disk instead, and needs its CPU for writes.
    pub(crate) fn packs(&self) -> bool {
        !self.is_beside_writes
    }
}

impl Default for FanoutConfig {
    fn default() -> Self {
        Self {
            cluster_id: 0,
            member_id: 0,
            window_bytes_max: defaults::FANOUT_WINDOW_BYTES,
            stream_chunk_bytes: defaults::STREAM_CHUNK_BYTES,
            list_memory_bytes_max: defaults::LIST_MEMORY_BYTES,
            watch_memory_bytes_max: defaults::WATCH_MEMORY_BYTES,
            response_bytes_max: 1 << 20,
            fragment_bytes_max: 2 << 20,
            progress_interval: defaults::PROGRESS_INTERVAL,
            ranges: Vec::new(),
            relay_bytes_max: 0,
            unread_value_bytes_min: None,
            is_beside_writes: false,
            history_bytes_max: 16 << 20,
        }
    }
}
