//! The event log as a [`Source`] for readers in the same process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{
    Bookmark, Cursor, DeleteSummary, Event, Fact, Frame, History, HistoryChunk, HistoryError, HistoryEvent, HistoryId,
    HistoryPoint, KeyRange, LiveChunk, Revision, Source, SourceError, StateChunk, StateQuery, StorageError,
    StoredChunk, Tail, TailError, TransferPoint,
};

use crate::EventLog;
use crate::log::{Generation, LiveRevisions, Places};

/// A source that reads this process's event log. Each reader needs its own clone, which tracks the notices (facts
/// without a position) that the reader has received.
pub struct LocalSource {
    /// The stored events.
    pub log: EventLog,
    /// The newest frames, in memory.
    pub tail: Tail,
    /// The number of the last notice that the reader received.
    noticed: AtomicU64,
    /// Created when the reader starts following the tail.
    bookmark: OnceLock<Bookmark>,
    /// Cached between the chunks of a transfer, with the ID of the history that the revisions belong to.
    live: Mutex<(HistoryId, Option<LiveRevisions>)>,
}

impl Clone for LocalSource {
    /// Creates a source for a new reader, which has received no notices yet.
    fn clone(&self) -> Self {
        Self::new(self.log.clone(), self.tail.clone())
    }
}

/// A read with few matches scans at most this many times the requested number of bytes.
const SCANNED_PER_ASKED: usize = 16;
/// A read may always scan this many bytes.
const SCANNED_BYTES_MIN: usize = 1 << 20;

impl LocalSource {
    /// Creates a source for one reader.
    #[must_use]
    pub fn new(log: EventLog, tail: Tail) -> Self {
        Self { log, tail, noticed: AtomicU64::new(0), bookmark: OnceLock::new(), live: Mutex::default() }
    }

    /// Returns the end of the tail and the facts at that point, and marks all notices as received.
    fn snapshot(&self) -> (Cursor, Vec<Fact>) {
        let (end, facts, noticed) = self.tail.snapshot_noticing();
        self.noticed.store(noticed, Ordering::Relaxed);
        (end, facts)
    }

    /// Returns the key's previous version. etcd reads the key at `mod_revision - 1`, so an event at the compacted
    /// revision has no previous version. For a later event, the previous version is returned even if it is older than
    /// the compacted revision.
    fn prev_of(log: &Generation, event: &Event, compacted: Revision) -> Result<Option<Arc<Event>>, StorageError> {
        let Some((revision, sub)) = event.prev().filter(|_| event.revision() > compacted) else { return Ok(None) };
        let prev = log.event(event.key(), revision, sub)?;
        // The event may have been compacted since the scan began. The previous version is then expected to be missing.
        if prev.is_none() && log.state().compacted < event.revision() {
            let key = event.key().escape_ascii();
            return Err(StorageError::Inconsistent(format!(
                "the version of key {key} at revision {revision} is missing"
            )));
        }
        Ok(prev)
    }

    /// Reads complete records after `cursor` from the log as one frame. The log doesn't store positions, so a frame
    /// that does not reach the end of the tail keeps the cursor's position. The last frame carries the tail's end
    /// position and all facts.
    fn follow_log(&self, cursor: Cursor, bytes_max: usize) -> Result<Vec<Arc<Frame>>, TailError> {
        let (end, facts, noticed) = self.tail.snapshot_noticing();
        if cursor.revision > end.revision {
            // The reader switched from another source that is ahead of this one.
            return Ok(Vec::new());
        }
        let log = self.log.current();
        let read = Self::records(&log, cursor.revision, end.revision, bytes_max);
        let failed = |error: StorageError| TailError::Storage(error.to_string());
        // A merge into the base also leaves a gap before the first row, so rule that out before reporting corruption.
        if !log.is_whole_after(cursor.revision).map_err(failed)? || log.state().revision < end.revision {
            return Err(TailError::Behind(cursor));
        }
        let (events, is_end) = read.map_err(failed)?;
        if let Some(revision) = events.last().map(|last| last.revision()).filter(|_| !is_end) {
            let Cursor { position, term, .. } = cursor;
            let facts = Fact::for_catch_up(facts);
            return Ok(vec![Arc::new(Frame { position, term, revision, events, facts, ..Frame::default() })]);
        }
        if events.is_empty() && cursor.revision < end.revision && !log.has_jumps() {
            return Err(TailError::Behind(cursor));
        }
        // Only this frame has the facts of the notices.
        self.noticed.store(noticed, Ordering::Relaxed);
        let Cursor { position, term, revision, .. } = end;
        Ok(vec![Arc::new(Frame { position, term, revision, events, facts, ..Frame::default() })])
    }
}

impl LocalSource {
    fn read_state(&self, query: &StateQuery, changed_until: Option<Revision>) -> Result<StateChunk, HistoryError> {
        let log = self.log.current();
        let compacted = || log.state().compacted.max(self.log.state().compacted);
        let refuse = |compacted| if query.at < compacted { Err(HistoryError::Compacted(compacted)) } else { Ok(()) };
        refuse(compacted())?;
        let chunk = log.state_at(query, changed_until)?;
        // The missing rows may have been compacted and removed during the read.
        refuse(compacted())?;
        Ok(chunk)
    }

    /// Reads about `bytes_max` bytes of the records above `after` and up to `to`. Also returns whether the read reached
    /// the end.
    fn records(
        log: &Generation,
        after: Revision,
        to: Revision,
        bytes_max: usize,
    ) -> Result<(Vec<Arc<Event>>, bool), StorageError> {
        let mut events = Vec::<Arc<Event>>::new();
        let mut bytes = 0;
        let mut scan = log.scan((after.next(), 0), to).after(after.max(Revision(1)));
        while let Some(event) = scan.next_event()? {
            if bytes >= bytes_max && events.last().is_some_and(|last| last.revision() != event.revision()) {
                return Ok((events, false));
            }
            bytes += event.bytes().len();
            events.push(Arc::new(event));
        }
        Ok((events, true))
    }

    /// Scans every row for events in `ranges`. Also returns where to continue.
    fn scan(
        log: &Generation,
        ranges: &[KeyRange],
        (from, to): (HistoryPoint, Revision),
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<(Vec<HistoryEvent>, Option<HistoryPoint>), StorageError> {
        let compacted = log.state().compacted;
        let scanned_max = bytes_max.saturating_mul(SCANNED_PER_ASKED).max(SCANNED_BYTES_MIN);
        let mut found = 0;
        let mut scanned = 0;
        let mut events = Vec::new();
        let mut scan = log.scan((from.revision, from.sub), to);
        while let Some(event) = scan.next_event()? {
            if found >= bytes_max && !events.is_empty() || scanned >= scanned_max {
                return Ok((events, Some(HistoryPoint { revision: event.revision(), sub: event.sub() })));
            }
            scanned += event.bytes().len();
            if !ranges.is_empty() && !ranges.iter().any(|range| range.contains(event.key())) {
                continue;
            }
            let prev = if with_prev { Self::prev_of(log, &event, compacted)? } else { None };
            found += event.bytes().len() + prev.as_ref().map_or(0, |prev| prev.bytes().len());
            events.push(HistoryEvent { event: Arc::new(event), prev });
        }
        Ok((events, None))
    }

    /// Reads the events at `places`. Also returns where to continue.
    fn read_places(
        log: &Generation,
        places: &Places,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<(Vec<HistoryEvent>, Option<HistoryPoint>), StorageError> {
        let compacted = log.state().compacted;
        let mut found = 0;
        let mut events = Vec::new();
        for (revision, sub, key) in places.iter() {
            if found >= bytes_max && !events.is_empty() {
                return Ok((events, Some(HistoryPoint { revision, sub })));
            }
            let Some(event) = log.event(key, revision, sub)? else {
                // The event may have been compacted in the meantime. The caller checks for that.
                if log.state().compacted < revision {
                    let key = key.escape_ascii();
                    return Err(StorageError::Inconsistent(format!(
                        "the version of key {key} at revision {revision} is missing"
                    )));
                }
                continue;
            };
            let prev = if with_prev { Self::prev_of(log, &event, compacted)? } else { None };
            found += event.bytes().len() + prev.as_ref().map_or(0, |prev| prev.bytes().len());
            events.push(HistoryEvent { event, prev });
        }
        Ok((events, None))
    }
}

impl EventLog {
    /// Does [`History::read`] for a caller that has no tail.
    ///
    /// # Errors
    /// See [`History::read`].
    pub fn history(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        let log = self.current();
        let compacted = log.state().compacted;
        if from.revision < compacted {
            return Err(HistoryError::Compacted(compacted));
        }
        let (events, next) = match log.places(ranges, from, to) {
            Some(places) => LocalSource::read_places(&log, &places, with_prev, bytes_max)?,
            None => LocalSource::scan(&log, ranges, (from, to), with_prev, bytes_max)?,
        };
        // The rows that were read may have been compacted since, or this member may have installed another member's
        // state.
        let compacted = log.state().compacted.max(self.state().compacted);
        if from.revision < compacted {
            return Err(HistoryError::Compacted(compacted));
        }
        Ok(HistoryChunk { events, next, compacted })
    }
}

impl History for LocalSource {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        self.log.history(ranges, from, to, with_prev, bytes_max)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.read_state(query, None)
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.read_state(query, Some(until))
    }
}

impl Source for LocalSource {
    fn has_jumps(&self) -> bool {
        self.log.current().has_jumps()
    }

    fn leader(&self, history: HistoryId) -> Option<Fact> {
        self.tail.leader(history)
    }

    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        Ok(self.snapshot())
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        Some(self.log.deletes())
    }

    fn transfer_end(&self) -> Revision {
        self.log.state().revision
    }

    fn transfer(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<LiveChunk, SourceError> {
        Ok(self.log.live(range, resume_after, bytes_max, None)?)
    }

    fn transfer_leaving_values(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
        unread_bytes_min: usize,
    ) -> Result<LiveChunk, SourceError> {
        Ok(self.log.live(range, resume_after, bytes_max, Some(unread_bytes_min))?)
    }

    fn transfer_keys(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
        unread_bytes_min: usize,
    ) -> Result<LiveChunk, SourceError> {
        Ok(self.log.live_keys(range, resume_after, bytes_max, unread_bytes_min)?)
    }

    fn transfer_stored(
        &self,
        range: &KeyRange,
        begun: Cursor,
        from: &TransferPoint,
        bytes_max: usize,
    ) -> Option<Result<StoredChunk, SourceError>> {
        let log = self.log.current();
        let state = log.state();
        Some(if state.history != begun.history || state.revision < begun.revision {
            Err(SourceError::Restart("the member's state was replaced during the transfer".into()))
        } else {
            let (history, live) = &mut *self.live.lock();
            live.take_if(|_| *history != state.history);
            *history = state.history;
            log.transfer(range, begun.revision, from, bytes_max, live).map_err(SourceError::Storage)
        })
    }

    fn poll_follow(&self, cursor: Cursor, bytes_max: usize, cx: &Context<'_>) -> Poll<Option<Vec<Arc<Frame>>>> {
        self.bookmark.get_or_init(|| self.tail.bookmark()).set(cursor.position);
        let read = self.tail.poll_noticing(cursor, self.noticed.load(Ordering::Relaxed), bytes_max, cx);
        read.map(|read| {
            let (frames, noticed) = read?;
            self.noticed.store(noticed, Ordering::Relaxed);
            Some(frames)
        })
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        self.bookmark.get_or_init(|| self.tail.bookmark()).set(cursor.position);
        match self.tail.wait_noticing(cursor, self.noticed.load(Ordering::Relaxed), bytes_max, timeout) {
            Ok((frames, noticed)) => {
                self.noticed.store(noticed, Ordering::Relaxed);
                Ok(frames)
            }
            Err(TailError::Behind(cursor)) => {
                let frames = self.follow_log(cursor, bytes_max)?;
                if frames.is_empty() {
                    std::thread::sleep(timeout);
                }
                Ok(frames)
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
