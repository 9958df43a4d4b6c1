//! The simulated connection from a standalone fanout to its source. It delivers frames in order after a delay, and it
//! can break. As on a real network, the fanout only receives events for the ranges that it holds.
//!
//! Requests complete instantly, but time passes between the turns of a fanout's threads, and a turn makes only one
//! request. Frames are delivered by world events: [`Link::feed`] reads them from the source, and [`Link::arrive`]
//! passes them to the fanout.

mod leader;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{
    Cursor, DeleteSummary, Event, Fact, Frame, FreshnessReport, History, HistoryChunk, HistoryError, HistoryEvent,
    HistoryPoint, KeyRange, LiveChunk, Position, Revision, Scope, Source, SourceError, StateChunk, StateQuery,
    TailError, Term, TransferPoint,
};

use crate::plan::Bug;

use leader::LeaderNews;
pub(crate) use leader::Repairs;

/// Size limit for a batch of frames, in bytes.
const FEED_BYTES: usize = 4 << 10;

/// A batch of frames, or the error that ends the stream.
pub(crate) type Parcel = Result<Vec<Arc<Frame>>, TailError>;

/// One fanout's end of the connection. Clones share state.
#[derive(Clone)]
pub(crate) struct Link {
    scope: Scope,
    /// Size of one transfer chunk, in bytes.
    rows_bytes: usize,
    bug: Option<Bug>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The connected source. Each connection gets a new instance.
    upstream: Option<Arc<dyn Source>>,
    /// Incremented whenever in-flight frames are invalidated, including on each new connection.
    epoch: u64,
    arrived: VecDeque<Parcel>,
    /// The reader's cursor after the last frames that it received.
    cursor: Option<Cursor>,
    /// The cursor after the last frames that were sent.
    sent: Option<Cursor>,
    /// Set after an error. Nothing more is sent until the reader restarts the stream.
    ended: bool,
    transfer: Option<Transfer>,
    /// Whether reads are waiting for a position.
    awaited: bool,
    /// How many times a transfer has resumed within a range since the last `take_resumed`.
    resumed: u64,
    /// `None` if the link only passes frames on.
    news: Option<LeaderNews>,
}

struct Transfer {
    begun: Cursor,
    /// The epoch of the connection that the transfer is using.
    epoch: u64,
    /// The newest revision of any source that sent rows.
    reached: Revision,
    /// The progress within the current range.
    point: TransferPoint,
}

impl State {
    /// Discards all frames in flight.
    fn forget(&mut self) {
        self.epoch += 1;
        self.arrived.clear();
        self.sent = None;
        self.ended = false;
        if let Some(news) = &mut self.news {
            news.end_stream();
        }
    }

    fn reached(&self) -> Option<Arc<dyn Source>> {
        self.upstream.clone()
    }
}

impl Link {
    pub(crate) fn new(scope: Scope, rows_bytes: usize, bug: Option<Bug>, repairs: Option<Repairs>) -> Self {
        let state = State { news: repairs.map(LeaderNews::new), ..State::default() };
        Self { scope, rows_bytes, bug, state: Arc::new(Mutex::new(state)) }
    }

    /// Lets both ends check what the reader believes about the leader. `own` is the reader's report.
    pub(crate) fn on_heartbeat(&self, own: &FreshnessReport, now: Instant) {
        let state = &mut *self.state.lock();
        if state.news.as_mut().zip(state.cursor).is_some_and(|(news, cursor)| news.on_heartbeat(cursor, own, now)) {
            state.forget();
        }
    }

    /// Connects to another source, or disconnects. Frames in flight are lost.
    pub(crate) fn connect(&self, upstream: Option<Arc<dyn Source>>) {
        let mut state = self.state.lock();
        state.forget();
        state.awaited = false;
        let before = std::mem::replace(&mut state.upstream, upstream);
        drop(state);
        // Dropping the old source may close its store.
        drop(before);
    }

    /// Whether reads on this fanout are waiting for a position that its source has not reached.
    pub(crate) fn is_awaited(&self) -> bool {
        self.state.lock().awaited
    }

    /// Whether a transfer may send rows in any order. Worlds with unrelated planted bugs use key order, so that their
    /// seeds still expose those bugs.
    pub(crate) fn takes_any_order(&self) -> bool {
        matches!(self.bug, None | Some(Bug::ResumesByKey))
    }

    /// Returns how many times a transfer has resumed within a range since the last call.
    pub(crate) fn take_resumed(&self) -> u64 {
        std::mem::take(&mut self.state.lock().resumed)
    }

    pub(crate) fn has_arrived(&self) -> bool {
        !self.state.lock().arrived.is_empty()
    }

    /// Reads the next batch from the source. Returns it with the epoch in which it is valid.
    pub(crate) fn feed(&self, lose: bool) -> Option<(u64, Parcel)> {
        let (upstream, from, epoch) = {
            let state = self.state.lock();
            let upstream = state.reached().filter(|_| !state.ended)?;
            (upstream, state.sent.or(state.cursor.filter(|_| state.arrived.is_empty()))?, state.epoch)
        };
        let term = if self.bug == Some(Bug::CursorWithoutTerm) { Term(0) } else { from.term };
        if let Some(greeting) = self.state.lock().news.as_mut().and_then(|news| news.greet(&*upstream, from)) {
            return Some((epoch, Ok(vec![greeting])));
        }
        let mut parcel = upstream.follow(Cursor { term, ..from }, FEED_BYTES, Duration::ZERO);
        if matches!(parcel, Err(TailError::Closed)) {
            // The source's process is shutting down.
            return None;
        }
        let mut state = self.state.lock();
        match &mut parcel {
            Ok(frames) => {
                let sent = frames.iter().fold(from, |cursor, frame| cursor.after(frame));
                let correction = state.news.as_mut().and_then(|news| news.after(frames, &*upstream, sent));
                frames.extend(correction);
                if frames.is_empty() {
                    return None;
                }
                state.sent = Some(sent);
            }
            Err(_) => state.ended = true,
        }
        // Planted bug: the first frame of the batch is lost.
        let skip = usize::from(lose);
        let parcel = parcel.map(|frames| frames.iter().skip(skip).map(|frame| self.scoped(frame)).collect());
        Some((epoch, parcel))
    }

    /// Filters a frame's events by the reader's ranges. Its position and revision are kept.
    fn scoped(&self, frame: &Arc<Frame>) -> Arc<Frame> {
        if self.scope.is_all() {
            return Arc::clone(frame);
        }
        let events = frame.events.iter().filter(|event| self.scope.contains(event.key())).cloned().collect();
        Arc::new(Frame { events, ..Frame::clone(frame) })
    }

    /// Delivers a batch, unless its epoch is stale.
    pub(crate) fn arrive(&self, epoch: u64, parcel: Parcel) {
        let mut state = self.state.lock();
        if state.epoch == epoch {
            state.arrived.push_back(parcel);
        }
    }

    fn upstream(&self) -> Result<Arc<dyn Source>, SourceError> {
        self.state.lock().reached().ok_or_else(|| SourceError::Unavailable("no connection".into()))
    }

    /// Returns the source, but only if it has reached `to`, because a lagging source would silently omit events.
    pub(crate) fn history(&self, to: Revision) -> Result<Arc<dyn Source>, HistoryError> {
        let upstream = self.state.lock().reached().filter(|upstream| upstream.transfer_end() >= to);
        upstream.ok_or_else(|| HistoryError::Unavailable("no connection to a source that has it".into()))
    }
}

impl History for Link {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        let mut chunk = self.history(to)?.read(ranges, from, to, with_prev, bytes_max)?;
        if self.bug == Some(Bug::WrongPrevious) {
            for HistoryEvent { event, prev } in &mut chunk.events {
                *prev = prev.take().map(|prev| Arc::new(Event::put(prev.envelope(), prev.key(), event.value())));
            }
        }
        Ok(chunk)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.history(query.at)?.state_at(query)
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.history(query.at)?.changed_state_at(query, until)
    }
}

impl Source for Link {
    fn ranges(&self) -> &[KeyRange] {
        self.scope.ranges()
    }

    fn is_awaited(&self, _position: Position) {
        self.state.lock().awaited = true;
    }

    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        let (begun, facts) = self.upstream()?.transfer_begin()?;
        let mut state = self.state.lock();
        state.forget();
        state.cursor = None;
        state.transfer =
            Some(Transfer { begun, epoch: state.epoch, reached: begun.revision, point: TransferPoint::default() });
        Ok((begun, facts))
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        if self.bug == Some(Bug::DeletesForgotten) {
            return Some(DeleteSummary::default());
        }
        self.upstream().ok()?.transfer_deletes()
    }

    fn transfer_end(&self) -> Revision {
        self.state.lock().transfer.as_ref().map_or(Revision(0), |transfer| transfer.reached)
    }

    /// A transfer resumes on a new connection only if the source has reached the transfer's starting cursor.
    fn transfer(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<LiveChunk, SourceError> {
        let upstream = self.upstream()?;
        let mut state = self.state.lock();
        let epoch = state.epoch;
        let transfer = state.transfer.as_mut().expect("a transfer begins before its rows");
        let is_resumed = transfer.epoch != epoch;
        if is_resumed {
            let (at, _) = upstream.transfer_begin()?;
            if at.contradicts(transfer.begun) {
                return Err(SourceError::Restart("another history".into()));
            }
            if at.position < transfer.begun.position {
                return Err(SourceError::Unavailable("the source is behind the start of the transfer".into()));
            }
            transfer.epoch = epoch;
            // Planted bug: assumes that the rows so far came in key order.
            if let Some(key) = resume_after.filter(|_| self.bug == Some(Bug::ResumesByKey)) {
                transfer.point = TransferPoint::after_key(transfer.begun.revision, key.clone());
            }
        }
        if resume_after.is_none() {
            transfer.point = TransferPoint::default();
        }
        let Transfer { begun, point, reached, .. } = transfer;
        let bytes_max = bytes_max.min(self.rows_bytes);
        let stored =
            self.takes_any_order().then(|| upstream.transfer_stored(range, *begun, point, bytes_max)).flatten();
        let rows = match stored.transpose()? {
            Some(chunk) => {
                let event = |row| Arc::new(Event::from_row(row).expect("the member has checked its rows"));
                let events: Vec<_> = chunk.rows.into_iter().map(event).collect();
                let last = events.last().map(|last| Bytes::copy_from_slice(last.key()));
                let resume_after = chunk.next.as_ref().map(|_| last.or(resume_after.cloned()).unwrap_or_default());
                *point = chunk.next.unwrap_or_default();
                *reached = chunk.reached.max(*reached);
                LiveChunk { events, resume_after }
            }
            None => {
                let rows = upstream.transfer(range, point.key(begun.revision), bytes_max)?;
                *point = rows
                    .resume_after
                    .clone()
                    .map(|key| TransferPoint::after_key(begun.revision, key))
                    .unwrap_or_default();
                rows
            }
        };
        *reached = upstream.transfer_end().max(*reached);
        state.resumed += u64::from(is_resumed && resume_after.is_some());
        Ok(rows)
    }

    fn follow(&self, cursor: Cursor, _bytes_max: usize, _timeout: Duration) -> Parcel {
        let mut state = self.state.lock();
        if state.cursor != Some(cursor) {
            state.forget();
            state.cursor = Some(cursor);
        }
        let Some(mut parcel) = state.arrived.pop_front() else { return Ok(Vec::new()) };
        match (&mut state.news, &mut parcel) {
            (Some(news), Ok(frames)) => news.receive(frames),
            (Some(news), Err(TailError::OtherHistory)) => news.forget_terms(),
            _ => {}
        }
        match &parcel {
            Ok(frames) => {
                state.cursor = Some(frames.iter().fold(cursor, |cursor, frame| cursor.after(frame)));
            }
            Err(_) => state.forget(),
        }
        parcel
    }
}
