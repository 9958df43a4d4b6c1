//! Shares a single source read among all readers that need the same range at about the same revision.
//!
//! When a fanout dies, thousands of its watchers resume on another one, with the same range and nearly the same
//! revision. The first reader fetches a large piece of history, which is cached for a while. Readers that start within
//! that piece take a slice of it. Requests for revisions that are far apart each need their own source read, and run
//! one at a time if they have the same range.
//!
//! A piece is *open* until a reader has reached its end. The more pieces are open, the less a read fetches, so that the
//! cache doesn't drop a piece before it is used. In a large crowd, a read fetches only what its reader has asked for.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tailwater_model::{History, HistoryChunk, HistoryError, HistoryEvent, HistoryPoint, KeyRange, Revision, Source};

use crate::metrics;
use crate::store::window::Piece;

/// Maximum number of event bytes to fetch per source read, unless the reader asks for more.
const READ_BYTES_MAX: usize = 1 << 20;
/// The open pieces divide this fraction of the cache among them. The rest is for larger pieces from before the crowd
/// grew, and for readers that follow others.
const OPEN_SHARE: usize = 4;
/// Maximum number of cached read results, regardless of their size.
const PIECES_MAX: usize = 512;
/// Approximate memory overhead per event.
pub(super) const EVENT_OVERHEAD_BYTES: usize = 192;

/// Identifies a read. Reads with equal `ReadKey`s share their results.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadKey {
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) with_prev: bool,
    /// See [`super::HistoryRequest`]. Part of the key so that recent reads never wait for other reads, which run on
    /// low-priority threads.
    pub(crate) is_recent: bool,
}

/// The part of the history that a reader requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadSpan {
    pub(crate) from: HistoryPoint,
    /// The last revision to read. The source has reached it.
    pub(crate) to: Revision,
    pub(crate) bytes_max: usize,
}

/// The part of a read that one reader gets.
#[derive(Debug)]
pub(crate) struct Slice {
    pub(crate) piece: Piece,
    /// The compacted revision after the read. The piece is complete only if it begins at or above it.
    pub(crate) compacted: Revision,
    /// The events before this point need no further read, as long as the cache keeps them.
    pub(crate) kept_until: HistoryPoint,
}

/// A cached result: all events in `from..end` that match `key`.
struct Kept {
    key: Arc<ReadKey>,
    from: HistoryPoint,
    end: HistoryPoint,
    events: Vec<HistoryEvent>,
    /// The compacted revision that the source reported after the read.
    compacted: Revision,
    /// The size of the events, as the source counts it.
    event_bytes: usize,
    /// Approximate memory use.
    bytes: usize,
    /// Whether no reader has reached the last event yet.
    is_open: AtomicBool,
}

impl Kept {
    fn new(key: Arc<ReadKey>, span: ReadSpan, chunk: HistoryChunk) -> Self {
        let HistoryChunk { events, next, compacted } = chunk;
        let end = next.unwrap_or(HistoryPoint { revision: span.to.next(), sub: 0 });
        let event_bytes: usize = events.iter().map(bytes_of).sum();
        let key_bytes: usize =
            key.ranges.iter().map(KeyRange::to_etcd).map(|(start, end)| start.len() + end.len()).sum();
        let bytes = event_bytes + events.len() * EVENT_OVERHEAD_BYTES + key_bytes;
        Self { key, from: span.from, end, events, compacted, event_bytes, bytes, is_open: AtomicBool::new(true) }
    }

    fn slice(&self, span: ReadSpan, compacted: Revision) -> Slice {
        Slice { piece: self.piece(span), compacted: self.compacted.max(compacted), kept_until: self.end }
    }

    fn piece(&self, span: ReadSpan) -> Piece {
        let mut events = Vec::new();
        let begin = self.events.partition_point(|found| point(found) < span.from);
        let mut bytes = 0;
        for found in &self.events[begin..] {
            let at = point(found);
            if at.revision > span.to {
                return Piece::new(events, None);
            }
            if bytes >= span.bytes_max && !events.is_empty() {
                return Piece::new(events, Some(at));
            }
            bytes += bytes_of(found);
            events.push(found.clone());
        }
        self.is_open.store(false, Ordering::Relaxed);
        Piece::new(events, (self.end.revision <= span.to).then_some(self.end))
    }
}

pub(crate) fn point(found: &HistoryEvent) -> HistoryPoint {
    HistoryPoint { revision: found.event.revision(), sub: found.event.sub() }
}

pub(crate) fn bytes_of(found: &HistoryEvent) -> usize {
    found.event.bytes().len() + found.prev.as_ref().map_or(0, |prev| prev.bytes().len())
}

#[derive(Default)]
struct State {
    /// The `ReadKey`s of the reads in progress.
    under_way: BTreeSet<Arc<ReadKey>>,
    /// Cached read results, least recently used first.
    kept: VecDeque<Arc<Kept>>,
    bytes: usize,
    /// Whether any cached result was used or added since the last [`SharedReads::forget_idle`].
    used: bool,
}

impl State {
    /// Returns the piece that contains `from`, and marks it as used.
    fn find(&mut self, key: &ReadKey, from: HistoryPoint) -> Option<Arc<Kept>> {
        let at = self.kept.iter().rposition(|kept| kept.from <= from && from < kept.end && *kept.key == *key)?;
        let found = self.kept.remove(at)?;
        self.kept.push_back(found.clone());
        self.used = true;
        Some(found)
    }

    /// Returns how many bytes of events the next read should fetch into a cache of `bytes_max`.
    fn read_bytes(&self, bytes_max: usize) -> usize {
        let open = || self.kept.iter().filter(|kept| kept.is_open.load(Ordering::Relaxed));
        let share = bytes_max / OPEN_SHARE / (open().count() + 1);
        // Small events take several times their size in memory.
        let bytes: usize = open().map(|kept| kept.bytes).sum();
        let event_bytes: usize = open().map(|kept| kept.event_bytes).sum();
        let factor = bytes.checked_div(event_bytes).unwrap_or(1);
        (share / factor).min(READ_BYTES_MAX)
    }

    fn keep(&mut self, kept: Arc<Kept>, bytes_max: usize) {
        self.used = true;
        self.bytes += kept.bytes;
        self.kept.push_back(kept);
        while self.bytes > bytes_max || self.kept.len() > PIECES_MAX {
            let Some(oldest) = self.kept.pop_front() else { break };
            self.bytes -= oldest.bytes;
        }
    }
}

/// Deduplicates and caches history reads from the source. Usable from any thread that may block.
pub(crate) struct SharedReads {
    state: Mutex<State>,
    ended: Condvar,
    bytes_max: usize,
}

/// Marks a read as in progress until dropped, whether the read succeeds or fails.
struct UnderWay<'a>(&'a SharedReads, Arc<ReadKey>);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.state.lock().under_way.remove(&self.1);
        self.0.ended.notify_all();
    }
}

impl SharedReads {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { state: Mutex::default(), ended: Condvar::new(), bytes_max }
    }

    /// Returns a cached result if `span` starts within one. `compacted` is this fanout's compacted revision.
    pub(crate) fn kept(
        &self,
        key: &ReadKey,
        span: ReadSpan,
        compacted: Revision,
    ) -> Option<Result<Slice, HistoryError>> {
        look_up(self.state.lock(), key, span, compacted)
    }

    /// Like [`SharedReads::kept`], but doesn't wait for a thread that is using the cache.
    pub(crate) fn try_kept(
        &self,
        key: &ReadKey,
        span: ReadSpan,
        compacted: Revision,
    ) -> Option<Result<Slice, HistoryError>> {
        look_up(self.state.try_lock()?, key, span, compacted)
    }

    /// Like [`SharedReads::read_slice`], for a relay's reader.
    pub(crate) fn read(
        &self,
        source: &dyn Source,
        key: &Arc<ReadKey>,
        span: ReadSpan,
        compacted: impl Fn() -> Revision,
    ) -> Result<HistoryChunk, HistoryError> {
        let Slice { piece, compacted, .. } = self.read_slice(source, key, span, compacted)?;
        Ok(HistoryChunk { events: piece.events, next: piece.next, compacted })
    }

    /// Reads from the cache, or from the source on a miss. Waits while another thread is reading for the same key.
    pub(crate) fn read_slice(
        &self,
        source: &dyn Source,
        key: &Arc<ReadKey>,
        span: ReadSpan,
        compacted: impl Fn() -> Revision,
    ) -> Result<Slice, HistoryError> {
        let under_way = loop {
            if let Some(answer) = self.kept(key, span, compacted()) {
                return answer;
            }
            let mut state = self.state.lock();
            if state.under_way.insert(key.clone()) {
                break UnderWay(self, key.clone());
            }
            self.ended.wait(&mut state);
        };
        let read_bytes = self.state.lock().read_bytes(self.bytes_max).max(span.bytes_max);
        metrics::history_read();
        let chunk = History::read(source, &key.ranges, span.from, span.to, key.with_prev, read_bytes)?;
        let kept = Arc::new(Kept::new(key.clone(), span, chunk));
        self.state.lock().keep(kept.clone(), self.bytes_max);
        drop(under_way);
        Ok(kept.slice(span, compacted()))
    }

    /// Clears the cache if it hasn't been used since the last call. Called periodically by idle history threads.
    pub(crate) fn forget_idle(&self) {
        let mut state = self.state.lock();
        if !std::mem::take(&mut state.used) {
            state.kept.clear();
            state.bytes = 0;
        }
    }

    /// Clears the cache, because the history in it is no longer valid.
    pub(crate) fn forget(&self) {
        let mut state = self.state.lock();
        state.kept.clear();
        state.bytes = 0;
    }
}

fn look_up(
    mut state: MutexGuard<'_, State>,
    key: &ReadKey,
    span: ReadSpan,
    compacted: Revision,
) -> Option<Result<Slice, HistoryError>> {
    if span.from.revision < compacted {
        return Some(Err(HistoryError::Compacted(compacted)));
    }
    let kept = state.find(key, span.from)?;
    drop(state);
    Some(Ok(kept.slice(span, compacted)))
}

#[cfg(test)]
mod tests;
