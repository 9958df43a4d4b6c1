//! Metric names and the code that updates them. Labels never hold keys or client addresses.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use metrics::{Counter, Gauge, counter, gauge};

use crate::StreamEnd;
use crate::hub::{Hub, WatcherState};
use crate::watch::delivery::UNAVAILABLE;
use crate::watch::delivery::quiet::Since;

/// Gauge: watchers on this node. Same name as in etcd.
pub(crate) const WATCHER_TOTAL: &str = "etcd_debugging_mvcc_watcher_total";
/// Gauge: watchers that are catching up. Same name as in etcd.
pub(crate) const SLOW_WATCHER_TOTAL: &str = "etcd_debugging_mvcc_slow_watcher_total";
/// Gauge: open watch streams. Same name as in etcd.
pub(crate) const WATCH_STREAM_TOTAL: &str = "etcd_debugging_mvcc_watch_stream_total";
/// Gauge: queued events; always 0, since nothing is queued per watcher. Same name as in etcd.
pub(crate) const PENDING_EVENTS_TOTAL: &str = "etcd_debugging_mvcc_pending_events_total";
/// Counter: events sent to watchers. Same name as in etcd.
pub(crate) const EVENTS_TOTAL: &str = "etcd_debugging_mvcc_events_total";
/// Gauge: watchers by `state`: `future`, `catching_up`, `live` or `slow` (catching up after it was live).
pub const WATCHERS: &str = "tailwater_fanout_watchers";
/// Counter: watchers that ended, by `reason`: `cancelled` or `closed` (by the client), `compacted`, `refused`, `drained`,
/// `no_leader` or `overrun` (too many requests).
pub(crate) const WATCHERS_ENDED_TOTAL: &str = "tailwater_fanout_watchers_ended_total";
/// Counter: watches that started below the compacted revision, by `outcome`. The outcome is `resumed`, or the reason
/// why the watch was cancelled: `changed` or `unknown` (the node has no records for those revisions).
const COMPACTED_STARTS_TOTAL: &str = "tailwater_fanout_compacted_starts_total";
/// Gauge: seconds until quiet watches can be resumed again. Resuming is suspended when revisions may have been reused.
const QUIET_WATCHES_SUSPENDED_SECONDS: &str = "tailwater_fanout_quiet_watches_suspended_seconds";
/// Counter: progress notifications sent to polling streams without a new request.
const FOLLOW_UPS_TOTAL: &str = "tailwater_fanout_progress_follow_ups_total";
/// Gauge: streams that are currently receiving follow-ups.
const POLLING_STREAMS: &str = "tailwater_fanout_polling_streams";
/// Gauge: how many revisions the slowest stream is behind.
pub const LAG_REVISIONS: &str = "tailwater_fanout_watch_lag_revisions";
/// Gauge: seconds since the slowest stream's oldest undelivered revision was applied.
pub const LAG_SECONDS: &str = "tailwater_fanout_watch_lag_seconds";
/// Gauge: streams with undelivered events.
pub(crate) const STREAMS_BEHIND: &str = "tailwater_fanout_streams_behind";
/// Histogram in Prometheus form (`_bucket` with `le`, `_sum`, `_count`): seconds from applying events to passing them
/// to a live watcher's connection. Uses a fixed set of counters, regardless of traffic.
pub(crate) const DELIVERY_SECONDS: &str = "tailwater_fanout_delivery_seconds";
/// Counter: events sent to watchers that were catching up; its rate is the catch-up rate.
pub const CATCH_UP_EVENTS_TOTAL: &str = "tailwater_fanout_catch_up_events_total";
/// Counter: total size in bytes of the events counted in [`CATCH_UP_EVENTS_TOTAL`].
pub(crate) const CATCH_UP_BYTES_TOTAL: &str = "tailwater_fanout_catch_up_bytes_total";
/// Gauge: size of the window in bytes, including bookkeeping.
pub const WINDOW_BYTES: &str = "tailwater_fanout_window_bytes";
/// Gauge: age of the window's oldest event, in seconds.
const WINDOW_SECONDS: &str = "tailwater_fanout_window_seconds";
/// Gauge: the oldest revision that can be read from the window.
const WINDOW_OLDEST_REVISION: &str = "tailwater_fanout_window_oldest_revision";
/// Counter: watchers, and steps of lists, that needed a revision which had left the window. Always 0 on a member.
const WINDOW_MISSES_TOTAL: &str = "tailwater_fanout_window_misses_total";
/// Gauge: size in bytes of the recent frames kept for other fanouts and for the archive writer.
const RECENT_FRAMES_BYTES: &str = "tailwater_fanout_recent_frames_bytes";
/// Gauge: bytes that streams hold for their clients. An event that is larger than a chunk counts once for all streams.
pub const STREAM_BYTES: &str = "tailwater_fanout_stream_bytes";
/// Gauge: the limit for [`STREAM_BYTES`] (`--watch-memory-bytes`).
pub const STREAM_BYTES_MAX: &str = "tailwater_fanout_stream_bytes_max";
/// Gauge: streamed lists in progress (RangeStream). Their memory counts towards [`STREAM_BYTES`].
pub(crate) const LIST_STREAM_TOTAL: &str = "tailwater_fanout_list_streams";
/// Gauge: bytes held by large single-message lists while they are being sent.
pub const LIST_BYTES: &str = "tailwater_fanout_list_bytes";
/// Gauge: the limit for [`LIST_BYTES`] (`--list-memory-bytes`).
pub const LIST_BYTES_MAX: &str = "tailwater_fanout_list_bytes_max";
/// Counter: lists rejected because other lists had used up the memory.
pub(crate) const LISTS_REFUSED_TOTAL: &str = "tailwater_fanout_lists_refused_total";
/// Gauge: bytes reserved for client sockets and forwarded calls. Counts towards the memory limit for streams.
pub(crate) const SOCKET_BYTES: &str = "tailwater_fanout_socket_bytes";
/// Gauge: groups of watchers with the same range and options.
pub const GROUPS: &str = "tailwater_fanout_groups";
/// Gauge: the newest published revision.
pub const REVISION: &str = "tailwater_fanout_revision";
/// Counter: events taken from the tail.
pub const TAIL_EVENTS_TOTAL: &str = "tailwater_fanout_tail_events_total";
/// Counter: matches between an event and a group. Divide by [`TAIL_EVENTS_TOTAL`] to get matches per event.
pub(crate) const MATCHES_TOTAL: &str = "tailwater_fanout_matches_total";
/// Counter: reads of history from the source.
pub(crate) const HISTORY_READS_TOTAL: &str = "tailwater_fanout_history_reads_total";

/// Sets a gauge to a count. Exact up to 2^53.
#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^53")]
fn set(name: &'static str, value: usize) {
    gauge!(name).set(value as f64);
}

/// The metrics that each batch of the tail updates. Looking them up by name would cost more than updating them.
pub(crate) struct TailMetrics {
    events: Counter,
    matches: Counter,
    window_bytes: Gauge,
    revision: Gauge,
}

impl TailMetrics {
    pub(crate) fn register() -> Self {
        Self {
            events: counter!(TAIL_EVENTS_TOTAL),
            matches: counter!(MATCHES_TOTAL),
            window_bytes: gauge!(WINDOW_BYTES),
            revision: gauge!(REVISION),
        }
    }

    pub(crate) fn count_batch(&self, events: usize, pairs: usize) {
        self.events.increment(events as u64);
        self.matches.increment(pairs as u64);
    }

    #[expect(clippy::cast_precision_loss, reason = "revisions stay far below 2^53 within a process's life")]
    pub(crate) fn set_window(&self, bytes: usize, revision: i64) {
        self.window_bytes.set(bytes as f64);
        self.revision.set(revision as f64);
    }
}

/// Registers all metrics at startup, because a rate query misses any increase before a metric's first sample.
pub(crate) fn register(hub: &Hub) {
    report(hub);
    TailMetrics::register().set_window(0, 0);
    counter!(HISTORY_READS_TOTAL).increment(0);
}

pub(crate) fn history_read() {
    counter!(HISTORY_READS_TOTAL).increment(1);
}

/// Why a watcher ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Cancelled,
    Closed,
    Compacted,
    Refused,
    Drained,
    NoLeader,
    Overrun,
}

impl Ended {
    const ALL: [Self; 7] =
        [Self::Cancelled, Self::Closed, Self::Compacted, Self::Refused, Self::Drained, Self::NoLeader, Self::Overrun];

    /// Maps the way a stream ended to the reason recorded for its watchers.
    pub(crate) fn by(end: &StreamEnd) -> Self {
        match end {
            StreamEnd::ClientClosed => Self::Closed,
            StreamEnd::Status(UNAVAILABLE, _) => Self::Drained,
            StreamEnd::Status(..) => Self::Overrun,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::Closed => "closed",
            Self::Compacted => "compacted",
            Self::Refused => "refused",
            Self::Drained => "drained",
            Self::NoLeader => "no_leader",
            Self::Overrun => "overrun",
        }
    }
}

/// Upper bounds of the histogram's buckets, in microseconds, and their labels.
const BUCKETS: [(u64, &str); 14] = [
    (500, "0.0005"),
    (1_000, "0.001"),
    (2_000, "0.002"),
    (4_000, "0.004"),
    (8_000, "0.008"),
    (16_000, "0.016"),
    (32_000, "0.032"),
    (64_000, "0.064"),
    (128_000, "0.128"),
    (256_000, "0.256"),
    (512_000, "0.512"),
    (1_024_000, "1.024"),
    (4_096_000, "4.096"),
    (16_384_000, "16.384"),
];

/// Delivery counters, updated by the streams.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    live_events: AtomicU64,
    /// Number of responses per delay bucket. The last element is the `+Inf` bucket.
    delays: [AtomicU64; BUCKETS.len() + 1],
    delay_micros: AtomicU64,
    catch_up_events: AtomicU64,
    catch_up_bytes: AtomicU64,
    ended: [AtomicU64; Ended::ALL.len()],
    compacted_starts: [AtomicU64; Since::ALL.len()],
    follow_ups: AtomicU64,
    window_misses: AtomicU64,
}

impl Flow {
    /// Records a response to a live watcher.
    pub(crate) fn live(&self, events: usize, delay: Duration) {
        let micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
        self.live_events.fetch_add(events as u64, Ordering::Relaxed);
        self.delays[BUCKETS.partition_point(|(end, _)| *end < micros)].fetch_add(1, Ordering::Relaxed);
        self.delay_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Records a response to a watcher that is catching up.
    pub(crate) fn caught_up(&self, events: usize, bytes: usize) {
        self.catch_up_events.fetch_add(events as u64, Ordering::Relaxed);
        self.catch_up_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn ended(&self, reason: Ended, watchers: usize) {
        self.ended[reason as usize].fetch_add(watchers as u64, Ordering::Relaxed);
    }

    pub(crate) fn began_compacted(&self, since: Since) {
        self.compacted_starts[since as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn followed_up(&self) {
        self.follow_ups.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn missed_window(&self) {
        self.window_misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Total number of events sent, both live and during catch-up.
    pub(crate) fn events(&self) -> u64 {
        self.live_events.load(Ordering::Relaxed) + self.catch_up_events.load(Ordering::Relaxed)
    }

    fn report(&self) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let caught_up = count(&self.catch_up_events);
        counter!(EVENTS_TOTAL).absolute(self.events());
        counter!(CATCH_UP_EVENTS_TOTAL).absolute(caught_up);
        counter!(CATCH_UP_BYTES_TOTAL).absolute(count(&self.catch_up_bytes));
        for reason in Ended::ALL {
            counter!(WATCHERS_ENDED_TOTAL, "reason" => reason.name()).absolute(count(&self.ended[reason as usize]));
        }
        for since in Since::ALL {
            let starts = count(&self.compacted_starts[since as usize]);
            counter!(COMPACTED_STARTS_TOTAL, "outcome" => since.name()).absolute(starts);
        }
        // No range has too many keys, but queries may still select this series.
        counter!(COMPACTED_STARTS_TOTAL, "outcome" => "too_many_keys").absolute(0);
        counter!(FOLLOW_UPS_TOTAL).absolute(count(&self.follow_ups));
        counter!(WINDOW_MISSES_TOTAL).absolute(count(&self.window_misses));
        let labels = BUCKETS.iter().map(|(_, label)| *label).chain(["+Inf"]);
        let mut sum = 0;
        for (bucket, label) in self.delays.iter().zip(labels) {
            sum += count(bucket);
            counter!(format!("{DELIVERY_SECONDS}_bucket"), "le" => label).absolute(sum);
        }
        counter!(format!("{DELIVERY_SECONDS}_count")).absolute(sum);
        gauge!(format!("{DELIVERY_SECONDS}_sum")).set(Duration::from_micros(count(&self.delay_micros)).as_secs_f64());
    }
}

/// Updates the metrics that the delivery worker reports once a second.
pub(crate) fn report(hub: &Hub) {
    let (load, lag) = hub.load(0);
    gauge!(WATCH_STREAM_TOTAL).set(load.streams as f64);
    gauge!(WATCHER_TOTAL).set(load.watchers as f64);
    gauge!(SLOW_WATCHER_TOTAL).set(load.watchers_behind as f64);
    set(PENDING_EVENTS_TOTAL, 0);
    gauge!(STREAM_BYTES).set(load.held_bytes as f64);
    gauge!(STREAM_BYTES_MAX).set(load.held_bytes_max as f64);
    set(SOCKET_BYTES, hub.memory.sockets.load(Ordering::Relaxed));
    set(RECENT_FRAMES_BYTES, hub.ring.load().as_ref().map_or(0, |ring| ring.hot_bytes()));
    gauge!(WINDOW_SECONDS).set(hub.window_reach().as_secs_f64());
    gauge!(WINDOW_OLDEST_REVISION).set(hub.window.floor().0 as f64);
    set(STREAMS_BEHIND, lag.streams);
    set(POLLING_STREAMS, hub.wakeups.count_polling(hub.now()));
    let suspended = hub.published.load().deletes.lock().summary().reuse_left(SystemTime::now());
    gauge!(QUIET_WATCHES_SUSPENDED_SECONDS).set(suspended.as_secs_f64());
    set(GROUPS, hub.registry.lock().groups());
    gauge!(LAG_REVISIONS).set(u32::try_from(load.lag_revisions).unwrap_or(u32::MAX));
    gauge!(LAG_SECONDS).set(lag.age.as_secs_f64());
    for state in WatcherState::ALL {
        let watchers = u32::try_from(hub.memory.watchers_in(state)).unwrap_or(u32::MAX);
        gauge!(WATCHERS, "state" => state.name()).set(watchers);
    }
    hub.flow.report();
    set(LIST_STREAM_TOTAL, hub.memory.lists.load(Ordering::Relaxed));
    set(LIST_BYTES, hub.lists.held());
    set(LIST_BYTES_MAX, hub.config.list_memory_bytes_max);
    counter!(LISTS_REFUSED_TOTAL).absolute(hub.lists.refused() as u64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_counted_in_the_first_bucket_that_holds_it() {
        let flow = Flow::default();
        for (micros, bucket) in [(0, 0), (500, 0), (501, 1), (16_384_000, 13), (16_384_001, 14)] {
            flow.live(1, Duration::from_micros(micros));
            assert!(flow.delays[bucket].swap(0, Ordering::Relaxed) > 0, "{micros}");
        }
    }
}
