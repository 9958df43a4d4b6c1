//! Measures a fanout's load for status pages and metrics.

pub(crate) mod census;
pub(crate) mod charge;
pub(crate) mod held;
pub(crate) mod large_events;
pub(crate) mod sockets;
pub(crate) mod text_memory;

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_model::{NodeLoad, Revision, SlowStream};

use crate::hub::Hub;
use crate::watch::Shared;

/// Statistics about slow streams. These are exported only as metrics.
pub(crate) struct Lag {
    /// Streams that have undelivered events.
    pub(crate) streams: usize,
    /// Roughly how long ago the oldest undelivered event was applied.
    pub(crate) age: Duration,
}

impl Hub {
    /// Returns the current load, including at most `slowest_max` of the slowest streams.
    pub(crate) fn load(&self, slowest_max: usize) -> (NodeLoad, Lag) {
        let published = self.published.load_full();
        let mut behind = self.wakeups.behind();
        behind.sort_unstable_by_key(|(oldest, _)| *oldest);
        let oldest = behind.first().map(|(oldest, _)| *oldest);
        // Count writes rather than revision numbers. The two differ when revision numbers are skipped.
        let stride = tailwater_model::stride(published.snapshot.cells.is_some());
        let backlog = |oldest: Revision| ((published.revision().0 - oldest.0) / stride + 1).max(0);
        let slowest = behind.iter().filter_map(|(oldest, shared)| slow_stream(shared, backlog(*oldest)));
        let (watchers, watchers_behind) = self.memory.watchers();
        let load = NodeLoad {
            streams: self.memory.streams.load(Ordering::Relaxed) as u64,
            watchers: watchers as u64,
            watchers_behind: watchers_behind as u64,
            held_bytes: self.memory.bytes() as u64,
            held_bytes_max: self.config.watch_memory_bytes_max as u64,
            window_bytes: self.window.bytes() as u64,
            lag_revisions: oldest.map_or(0, backlog).unsigned_abs(),
            keys: published.keys.live_len() as u64,
            resident_bytes: 0,
            slowest: slowest.take(slowest_max).collect(),
            events: self.flow.events(),
            // The gauges are updated every second. Don't request prefixes for them, or the census thread would never go
            // idle.
            prefixes: if slowest_max == 0 { Vec::new() } else { self.census.prefixes() },
        };
        let age = oldest.map_or(Duration::ZERO, |oldest| self.times.since(oldest, self.now()));
        (load, Lag { streams: behind.len(), age })
    }

    /// Returns roughly how old the window's oldest event is, or zero if it has none.
    pub(crate) fn window_reach(&self) -> Duration {
        self.times.since(self.window.floor().next(), self.now())
    }

    /// Counts a watcher, or a step of a list, that needs `revision` from the source, if a larger window would have had
    /// that revision. Returns whether it was counted. A member counts nothing, because it reads its own disk.
    pub(crate) fn count_window_miss(&self, revision: Revision) -> bool {
        let is_miss =
            !self.config.is_beside_writes && revision <= self.window.floor() && self.times.has_followed(revision);
        if is_miss {
            self.flow.missed_window();
        }
        is_miss
    }
}

/// Returns `None` if the stream has since caught up or ended.
fn slow_stream(shared: &Weak<Shared>, backlog_revisions: i64) -> Option<SlowStream> {
    let shared = shared.upgrade()?;
    let (range_start, range_end) = shared.furthest_behind()?.to_etcd();
    let peer = shared.peer.map(|peer| peer.to_string()).unwrap_or_default();
    Some(SlowStream { peer, range_start, range_end, backlog_revisions, held_bytes: shared.held_bytes() as u64 })
}
