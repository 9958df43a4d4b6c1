//! Shares a single source read among all readers that need the same range at about the same revision.
//!
//! When a fanout dies, thousands of its watchers resume on another one, with the same range and nearly the same
//! revision. The first reader fetches a large piece of history, which is cached for a while. Readers that start within
//! that piece take a slice of it. Requests for revisions that are far apart each need their own source read, and run
//! one at a time if they have the same range.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tailwater_model::{History, HistoryChunk, HistoryError, HistoryEvent, HistoryPoint, KeyRange, Revision, Source};

use crate::metrics;

/// Number of event bytes to fetch per source read.
const READ_BYTES: usize = 1 << 20;
/// Maximum number of cached read results, regardless of their size.
const PIECES_MAX: usize = 64;
/// Approximate memory overhead per event.
const EVENT_OVERHEAD_BYTES: usize = 192;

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

/// A cached result: all events in `from..end` that match `key`.
struct Kept {
    key: Arc<ReadKey>,
    from: HistoryPoint,
    end: HistoryPoint,
    events: Vec<HistoryEvent>,
    /// The compacted revision that the source reported after the read.
    compacted: Revision,
    bytes: usize,
}

impl Kept {
    fn slice(&self, span: ReadSpan, compacted: Revision) -> HistoryChunk {
        let mut chunk = HistoryChunk { events: Vec::new(), next: None, compacted: self.compacted.max(compacted) };
        let begin = self.events.partition_point(|found| point(found) < span.from);
        let mut bytes = 0;
        for found in &self.events[begin..] {
            let at = point(found);
            if at.revision > span.to {
                return chunk;
            }
            if bytes >= span.bytes_max && !chunk.events.is_empty() {
                chunk.next = Some(at);
                return chunk;
            }
            bytes += bytes_of(found);
            chunk.events.push(found.clone());
        }
        chunk.next = (self.end.revision <= span.to).then_some(self.end);
        chunk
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
    /// Cached read results, oldest first.
    kept: VecDeque<Arc<Kept>>,
    bytes: usize,
    /// Whether any cached result was used or added since the last [`SharedReads::forget_idle`].
    used: bool,
}

impl State {
    fn find(&self, key: &ReadKey, from: HistoryPoint) -> Option<Arc<Kept>> {
        // Prefer the newest pieces, which extend to the highest revisions.
        let found = self.kept.iter().rev().find(|kept| kept.from <= from && from < kept.end && *kept.key == *key);
        found.cloned()
    }

    fn keep(&mut self, kept: Arc<Kept>, bytes_max: usize) {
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
    ) -> Option<Result<HistoryChunk, HistoryError>> {
        look_up(self.state.lock(), key, span, compacted)
    }

    /// Like [`SharedReads::kept`], but doesn't wait for a thread that is using the cache.
    pub(crate) fn try_kept(
        &self,
        key: &ReadKey,
        span: ReadSpan,
        compacted: Revision,
    ) -> Option<Result<HistoryChunk, HistoryError>> {
        look_up(self.state.try_lock()?, key, span, compacted)
    }

    /// Reads from the cache, or from the source on a miss. Waits while another thread is reading for the same key.
    pub(crate) fn read(
        &self,
        source: &dyn Source,
        key: &Arc<ReadKey>,
        span: ReadSpan,
        compacted: impl Fn() -> Revision,
    ) -> Result<HistoryChunk, HistoryError> {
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
        let ReadSpan { from, to, bytes_max } = span;
        metrics::history_read();
        let chunk = History::read(source, &key.ranges, from, to, key.with_prev, bytes_max.max(READ_BYTES))?;
        let end = chunk.next.unwrap_or(HistoryPoint { revision: to.next(), sub: 0 });
        let bytes = chunk.events.iter().map(|found| bytes_of(found) + EVENT_OVERHEAD_BYTES).sum();
        let kept = Kept { key: key.clone(), from, end, events: chunk.events, compacted: chunk.compacted, bytes };
        let kept = Arc::new(kept);
        {
            let mut state = self.state.lock();
            state.used = true;
            state.keep(kept.clone(), self.bytes_max);
        }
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
) -> Option<Result<HistoryChunk, HistoryError>> {
    if span.from.revision < compacted {
        return Some(Err(HistoryError::Compacted(compacted)));
    }
    let kept = state.find(key, span.from)?;
    state.used = true;
    drop(state);
    Some(Ok(kept.slice(span, compacted)))
}

#[cfg(test)]
mod tests;
