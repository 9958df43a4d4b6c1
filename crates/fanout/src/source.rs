//! A relay: a fanout that acts as the source for other fanouts.
//!
//! Readers get the state from the published root, frames from a ring of the frames that this fanout received, and
//! history from the window. Anything older is read from this fanout's own source. A slow reader blocks nothing: it only
//! clones references, and the ring advances without it.

pub(crate) mod member_source;

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{
    Cursor, DeleteSummary, Event, EventKind, Fact, Frame, History, HistoryChunk, HistoryError, HistoryId, HistoryPoint,
    KeyRange, LiveChunk, Position, Revision, Source, SourceError, StateChunk, StateQuery, Tail, TailError,
};

use crate::WatchFilter;
use crate::hub::Hub;
use crate::read::state::{StateRead, rest_of};
use crate::store::Published;
use crate::store::window::WindowQuery;
use crate::watch::history::shared::{ReadKey, ReadSpan};
use crate::watch::registry::prev_is_visible;

/// Maximum number of keys visited in one step of a transfer, live or not.
const KEYS_MAX: usize = 8192;
/// How long a reader waits before retrying if the fanout can't currently serve it.
const PAUSE: Duration = Duration::from_millis(20);

/// One reader's view of the fanout's in-memory data.
pub(crate) struct RelaySource {
    hub: Arc<Hub>,
    /// Sequence number of the latest notice returned to the reader.
    noticed: AtomicU64,
    /// The ring of frames that was in use when the transfer started. The fanout replaces its ring when it discards its
    /// state.
    begun: Mutex<Weak<Tail>>,
    /// The highest revision of any key that the transfer has visited. Needed because versions are in memory before they
    /// are published.
    seen: AtomicI64,
}

impl RelaySource {
    pub(crate) fn new(hub: Arc<Hub>) -> Self {
        Self { hub, noticed: AtomicU64::new(0), begun: Mutex::default(), seen: AtomicI64::new(0) }
    }

    /// Returns the ring of recent frames, or `None` if the fanout is not serving.
    fn ring(&self) -> Option<Arc<Tail>> {
        self.hub.is_serving().then(|| self.hub.ring.load_full()).flatten()
    }

    fn snapshot(&self, ring: &Tail) -> (Cursor, Vec<Fact>) {
        let (end, facts, noticed) = ring.snapshot_noticing();
        self.noticed.store(noticed, Ordering::Relaxed);
        (end, facts)
    }

    /// Serves a reader that has fallen behind the ring. Returns complete records after `cursor` as one frame. As with a
    /// log read, a frame that doesn't reach the end of the ring keeps the cursor's position. The last frame carries the
    /// ring's end position and all facts.
    fn follow_history(&self, ring: &Tail, cursor: Cursor, bytes_max: usize) -> Result<Vec<Arc<Frame>>, TailError> {
        let (end, facts, noticed) = ring.snapshot_noticing();
        if cursor.revision > end.revision {
            // The reader's previous source was ahead of this fanout.
            return Ok(Vec::new());
        }
        let mut events: Vec<Arc<Event>> = Vec::new();
        let mut next = HistoryPoint { revision: cursor.revision.next(), sub: 0 };
        let mut bytes = 0;
        while next.revision <= end.revision {
            let chunk = self.read_all(next, end.revision, bytes_max).map_err(|error| match error {
                HistoryError::Compacted(_) => TailError::Behind(cursor),
                error => TailError::Storage(error.to_string()),
            })?;
            bytes += chunk.events.iter().map(|found| found.event.bytes().len()).sum::<usize>();
            events.extend(chunk.events.into_iter().map(|found| found.event));
            let Some(after) = chunk.next else { break };
            next = after;
            let is_whole = events.last().is_none_or(|last| last.revision() < next.revision);
            if is_whole && bytes >= bytes_max {
                let revision = Revision(next.revision.0 - 1);
                let Cursor { position, term, .. } = cursor;
                let facts = Fact::for_catch_up(facts);
                return Ok(vec![Arc::new(Frame { position, term, revision, events, facts, ..Frame::default() })]);
            }
        }
        // Only this frame has the facts of the notices.
        self.noticed.store(noticed, Ordering::Relaxed);
        let revision = end.revision;
        // A reader at a later position was previously following a faster source, and already has these facts or newer
        // ones. The table is the exception, because this fanout may have read it from a log, ahead of its position.
        let (Cursor { position, term, .. }, facts) =
            if end.position < cursor.position { (cursor, Fact::for_catch_up(facts)) } else { (end, facts) };
        Ok(vec![Arc::new(Frame { position, term, revision, events, facts, ..Frame::default() })])
    }

    /// Checks that this fanout can serve `ranges` up to `to`, and returns its compacted revision.
    fn check_read(&self, ranges: &[KeyRange], to: Revision) -> Result<Revision, HistoryError> {
        let unavailable = |reason: &str| Err(HistoryError::Unavailable(reason.to_owned()));
        if !self.hub.is_serving() {
            return unavailable("the relay has no state yet");
        }
        if !self.hub.scope.covers_all(ranges) {
            return unavailable("the relay does not hold the range");
        }
        let published = self.hub.published.load();
        if to > published.revision() {
            return unavailable("the relay has not reached the requested revision");
        }
        Ok(published.snapshot.compacted)
    }

    /// Reads the transfer's next rows from this fanout's own source, at the published revision. Used when their values
    /// aren't in memory. Simply forwarding the transfer call would be wrong if that source is behind this fanout, and
    /// would interfere with this fanout's own transfer.
    fn transfer_of_source(
        &self,
        published: &Published,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<LiveChunk, SourceError> {
        let query = StateQuery {
            after: resume_after.cloned(),
            ..StateQuery::new(range.clone(), published.revision(), bytes_max)
        };
        let chunk = self.hub.source.state_at(&query).map_err(|error| match error {
            HistoryError::Storage(error) => SourceError::Storage(error),
            // Have the reader retry. That also works if the revision was compacted, since a newer one will be
            // published.
            error => SourceError::Unavailable(error.to_string()),
        })?;
        let mut events = chunk.events;
        events.retain(|event| self.hub.scope.contains(event.key()));
        Ok(LiveChunk { events, resume_after: chunk.resume_after })
    }

    /// Reads the keys at a revision, with the help of this fanout's own source where memory lacks them.
    fn read_state(&self, query: &StateQuery, changed_until: Option<Revision>) -> Result<StateChunk, HistoryError> {
        let refuse = |compacted| if query.at < compacted { Err(HistoryError::Compacted(compacted)) } else { Ok(()) };
        refuse(self.check_read(std::slice::from_ref(&query.range), query.at)?)?;
        let published = self.hub.published.load_full();
        let changed_until = changed_until.filter(|until| *until <= published.revision());
        let state = StateRead { hub: &self.hub, published: &published, is_unary: false, changed_until };
        let chunk = fill_chunk(&state, query)?;
        refuse(self.hub.published.load().snapshot.compacted)?;
        Ok(chunk)
    }

    /// Reads the history of all keys that this fanout holds.
    fn read_all(&self, from: HistoryPoint, to: Revision, bytes_max: usize) -> Result<HistoryChunk, HistoryError> {
        self.read_history(self.hub.scope.spans(), from, to, false, bytes_max)
    }

    /// Reads history from the window if possible, otherwise from the source.
    fn read_history(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        let hub = &*self.hub;
        let compacted = || hub.published.load().snapshot.compacted;
        let filter = WatchFilter::default();
        let query = WindowQuery { ranges, filter, from, to, with_prev, bytes_max };
        let Some(piece) = hub.read_memory(&query) else {
            let key = Arc::new(ReadKey { ranges: ranges.to_vec(), with_prev, is_recent: false });
            return hub.reads.read(&*hub.source, &key, ReadSpan { from, to, bytes_max }, compacted);
        };
        let compacted = compacted();
        if from.revision < compacted {
            return Err(HistoryError::Compacted(compacted));
        }
        let mut events = piece.events;
        for found in &mut events {
            if !prev_is_visible(&found.event, compacted) {
                found.prev = None;
            }
        }
        Ok(HistoryChunk { events, next: piece.next, compacted })
    }
}

impl History for RelaySource {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        let compacted = self.check_read(ranges, to)?;
        if from.revision < compacted {
            return Err(HistoryError::Compacted(compacted));
        }
        let ranges = if ranges.is_empty() { self.hub.scope.spans() } else { ranges };
        self.read_history(ranges, from, to, with_prev, bytes_max)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.read_state(query, None)
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.read_state(query, Some(until))
    }
}

/// Takes steps until the chunk is full. Readers require that a chunk resumes after its last key.
fn fill_chunk(state: &StateRead<'_>, query: &StateQuery) -> Result<StateChunk, HistoryError> {
    let mut events: Vec<Arc<Event>> = Vec::new();
    let mut left = StateQuery { count: false, bytes_max: query.bytes_max.max(1), ..query.clone() };
    while left.keys_max > 0 && left.bytes_max > 0 {
        let step = state.step(&left)?;
        left.keys_max -= step.events.len();
        left.bytes_max = left.bytes_max.saturating_sub(step.events.iter().map(|event| event.bytes().len()).sum());
        events.extend(step.events);
        if step.resume_after.is_none() {
            return Ok(StateChunk { events, resume_after: None, rest: 0 });
        }
        left.after = step.resume_after;
    }
    let resume_after = events.last().map(|last| Bytes::copy_from_slice(last.key())).or(left.after);
    let rest = if query.count { state.count(&rest_of(&query.range, resume_after.as_deref()), query.at)? } else { 0 };
    Ok(StateChunk { events, resume_after, rest })
}

impl Source for RelaySource {
    fn ranges(&self) -> &[KeyRange] {
        self.hub.scope.ranges()
    }

    fn has_jumps(&self) -> bool {
        self.hub.published.load().snapshot.cells.is_some()
    }

    fn leader(&self, history: HistoryId) -> Option<Fact> {
        self.ring()?.leader(history)
    }

    /// Starts at the end of the ring, which is never ahead of the published state.
    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        let ring = self.ring().ok_or_else(|| SourceError::Unavailable("the relay has no state yet".into()))?;
        let (end, facts) = self.snapshot(&ring);
        *self.begun.lock() = Arc::downgrade(&ring);
        // Revisions seen by an earlier transfer may belong to a discarded state.
        self.seen.store(0, Ordering::Relaxed);
        Ok((end, facts))
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        Some(self.hub.published.load().deletes.lock().summary().clone())
    }

    fn transfer_end(&self) -> Revision {
        let published = self.hub.published.load().revision();
        published.max(Revision(self.seen.load(Ordering::Relaxed)))
    }

    /// Returns the newest version of each key, published or not. Older versions aren't needed, because the reader
    /// follows the tail past the highest revision seen here, including tombstones, before it uses the state. So the
    /// transfer doesn't depend on the size of the window.
    fn transfer(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<LiveChunk, SourceError> {
        if !self.hub.is_serving() {
            return Err(SourceError::Unavailable("the relay has no state yet".into()));
        }
        let published = self.hub.published.load_full();
        // Check the ring after loading the state: the old ring is removed before a different state is published.
        let is_same = |ring: Arc<Tail>| Weak::ptr_eq(&Arc::downgrade(&ring), &self.begun.lock());
        if !self.ring().is_some_and(is_same) {
            return Err(SourceError::Restart(
                "the relay discarded its data during the transfer, so the transfer must restart".into(),
            ));
        }
        let mut chunk = LiveChunk::default();
        let mut bytes = 0;
        let mut seen = self.seen.load(Ordering::Relaxed);
        let scope = &self.hub.scope;
        for (looked, node) in published.keys.range_after(range, resume_after.map(Bytes::as_ref)).enumerate() {
            let event = node.newest();
            seen = seen.max(event.revision().0);
            if !event.is_whole() {
                if chunk.events.is_empty() {
                    self.seen.fetch_max(seen, Ordering::Relaxed);
                    return self.transfer_of_source(&published, range, resume_after, bytes_max);
                }
                chunk.resume_after = chunk.events.last().map(|last| Bytes::copy_from_slice(last.key()));
                break;
            }
            if event.kind() == EventKind::Put && scope.contains(event.key()) {
                bytes += event.bytes().len();
                chunk.events.push(event.clone());
            }
            if bytes >= bytes_max || looked + 1 >= KEYS_MAX {
                chunk.resume_after = Some(Bytes::copy_from_slice(event.key()));
                break;
            }
        }
        self.seen.fetch_max(seen, Ordering::Relaxed);
        Ok(chunk)
    }

    fn poll_follow(&self, cursor: Cursor, bytes_max: usize, cx: &Context<'_>) -> Poll<Option<Vec<Arc<Frame>>>> {
        let Some(ring) = self.ring() else { return Poll::Ready(None) };
        let read = ring.poll_noticing(cursor, self.noticed.load(Ordering::Relaxed), bytes_max, cx);
        read.map(|read| {
            let (frames, noticed) = read?;
            self.noticed.store(noticed, Ordering::Relaxed);
            Some(frames)
        })
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        let wait = || {
            std::thread::sleep(timeout.min(PAUSE));
            Ok(Vec::new())
        };
        if self.hub.is_stopped() {
            return Err(TailError::Closed);
        }
        let Some(ring) = self.ring() else { return wait() };
        match ring.wait_noticing(cursor, self.noticed.load(Ordering::Relaxed), bytes_max, timeout) {
            Ok((frames, noticed)) => {
                self.noticed.store(noticed, Ordering::Relaxed);
                Ok(frames)
            }
            Err(TailError::Behind(cursor)) => match self.follow_history(&ring, cursor, bytes_max) {
                Ok(frames) if frames.is_empty() => wait(),
                // The source that has the missing history may be back soon. Wait for it, because events must never be
                // skipped.
                Err(TailError::Storage(reason)) => {
                    tracing::debug!(reason, "history is unavailable for a reader of the tail");
                    wait()
                }
                answer => answer,
            },
            // A different history has started, which the next call will report.
            Err(TailError::Closed) if !self.hub.is_stopped() => wait(),
            Err(error) => Err(error),
        }
    }

    fn is_awaited(&self, position: Position) {
        self.hub.awaited.fetch_max(position.0, Ordering::Relaxed);
    }
}
