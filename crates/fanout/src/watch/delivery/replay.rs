//! Catch-up: reads past events for one watcher, from the window or from older history. Also sends messages that don't
//! fit in one piece of stream output.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use tailwater_model::{HistoryError, HistoryEvent, HistoryPoint, Revision};

use super::{Delivery, Step, UNAVAILABLE, Watcher, answer_at, before, first_of, quiet, text};
use crate::StreamEnd;
use crate::store::Published;
use crate::store::window::{Piece, WindowQuery};
use crate::watch::encode::{HEAD_BYTES_MAX, Head, event_field_len, event_field_parts, put_event_field};
use crate::watch::group::{Measured, SharedGroup};
use crate::watch::history::{HistoryRequest, HistorySlot};
use crate::watch::registry::prev_is_visible;

/// A history read in progress.
pub(super) struct Job {
    pub(super) watch_id: i64,
    from: HistoryPoint,
    to: Revision,
    slot: Arc<HistorySlot>,
}

/// The response for a single revision that is too large for one piece of stream output.
pub(super) struct Message {
    pub(super) watch_id: i64,
    group: SharedGroup,
    revision: Revision,
    /// Whether previous versions are included. Fixed when the message starts, so that its length doesn't change.
    with_prev: bool,
    at: HistoryPoint,
    phase: Phase,
    /// Whether the watcher was removed. A partially sent message is still sent in full.
    pub(super) orphaned: bool,
}

enum Phase {
    /// Computing the message's length, which is needed for its gRPC prefix.
    Measure(usize),
    /// Writing the message. This many bytes of events remain.
    Produce(usize),
    /// Writing one fragment per piece. The flag is set once a fragment has been sent.
    Fragment(bool),
}

impl Message {
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether part of the message has been sent, in which case the rest must follow.
    pub(super) fn has_begun(&self) -> bool {
        match self.phase {
            Phase::Measure(_) => false,
            Phase::Produce(_) => true,
            Phase::Fragment(begun) => begun,
        }
    }
}

/// The outcome of reading past events.
enum Fetch {
    /// The events, and the last revision that the read asked for.
    Read(Piece, Revision),
    Waits,
    Compacted(Revision),
}

/// A history read for one watcher.
struct Wanted {
    watch_id: i64,
    group: SharedGroup,
    from: HistoryPoint,
    to: Revision,
    with_prev: bool,
    bytes_max: usize,
    for_message: bool,
}

impl Delivery {
    /// Produces one response from the past events at the watcher's cursor.
    pub(super) fn replay(
        &mut self,
        watch_id: i64,
        published: &Published,
        chunk: usize,
        out: &mut BytesMut,
    ) -> Result<Step, StreamEnd> {
        let watcher = &self.watchers[watch_id];
        let group = watcher.group.clone();
        let next = watcher.next;
        let fragment = watcher.fragment;
        if next < published.snapshot.compacted {
            return Ok(self.end_compacted(watch_id, published, published.snapshot.compacted));
        }
        if !out.is_empty() {
            return Ok(Step::Full);
        }
        let with_prev = group.key().prev_kv();
        let bytes_max = chunk.min(self.hub.config.response_bytes_max);
        let from = first_of(next);
        let to = self.progress.limit(published.revision());
        let wanted = Wanted { watch_id, group: group.clone(), from, to, with_prev, bytes_max, for_message: false };
        let (mut piece, to) = match self.fetch(&wanted)? {
            Fetch::Read(piece, to) => (piece, to),
            Fetch::Waits => return Ok(Step::Waits),
            Fetch::Compacted(at) => return Ok(self.end_compacted(watch_id, published, at)),
        };
        hide_compacted(&mut piece.events, published.snapshot.compacted);
        let (fitting, bytes, next) = fit(&piece, to, bytes_max.saturating_sub(HEAD_BYTES_MAX));
        if next == from.revision {
            let with_prev = with_prev && next > published.snapshot.compacted;
            self.begin_message(watch_id, group, next, with_prev, fragment);
            return Ok(Step::Scanned);
        }
        let watcher = self.watchers.get_mut(watch_id).expect("it was there above");
        watcher.next = next;
        if fitting == 0 {
            return Ok(Step::Scanned);
        }
        watcher.sent = true;
        watcher.resumes_at = piece.events[fitting - 1].event.revision().next();
        self.progress.tell(before(next));
        self.hub.flow.caught_up(fitting, bytes);
        answer_at(published, watch_id, before(next)).put(out, self.ids, bytes);
        for event in &piece.events[..fitting] {
            put_event_field(out, &event.event, event.prev.as_deref());
        }
        Ok(Step::Sent)
    }

    fn begin_message(
        &mut self,
        watch_id: i64,
        group: SharedGroup,
        revision: Revision,
        with_prev: bool,
        fragment: bool,
    ) {
        let phase = if fragment { Phase::Fragment(false) } else { Phase::Measure(0) };
        let at = first_of(revision);
        self.message = Some(Message { watch_id, group, revision, with_prev, at, phase, orphaned: false });
    }

    /// Advances the current oversized message by one step.
    pub(super) fn continue_message(&mut self, published: &Published, chunk: usize) -> Result<Step, StreamEnd> {
        let Some(mut message) = self.message.take() else { return Ok(Step::Drained) };
        let known = message.group.measured(message.revision, message.with_prev);
        if let (Phase::Measure(_), Some(bytes)) = (&message.phase, known) {
            return Ok(self.begin_produce(message, published, bytes));
        }
        let most = if matches!(message.phase, Phase::Fragment(_)) {
            self.hub.fragment_bytes_max.load(Ordering::Relaxed)
        } else {
            chunk
        };
        let wanted = Wanted {
            watch_id: message.watch_id,
            group: message.group.clone(),
            from: message.at,
            to: message.revision,
            with_prev: message.with_prev,
            bytes_max: chunk.min(most),
            for_message: true,
        };
        let mut piece = match self.fetch(&wanted)? {
            Fetch::Read(piece, _) => piece,
            Fetch::Waits => {
                self.message = Some(message);
                return Ok(Step::Waits);
            }
            Fetch::Compacted(_) if message.has_begun() => return Err(unavailable()),
            Fetch::Compacted(at) => return Ok(self.end_compacted(message.watch_id, published, at)),
        };
        if !message.with_prev {
            for event in &mut piece.events {
                event.prev = None;
            }
        }
        let bytes: usize = piece.events.iter().map(|e| event_field_len(&e.event, e.prev.as_deref())).sum();
        let done = piece.next.is_none();
        match &mut message.phase {
            Phase::Measure(total) => {
                *total += bytes;
                let total = *total;
                if done {
                    let revision = message.revision;
                    let with_prev = message.with_prev;
                    message.group.set_measured(Measured { revision, with_prev, bytes: total });
                    return Ok(self.begin_produce(message, published, total));
                }
            }
            Phase::Produce(left) => {
                // The events may no longer match the measured length, for example if a previous version has
                // disappeared.
                *left = left.checked_sub(bytes).ok_or_else(unavailable)?;
                if *left == 0 {
                    // The rest of the revision has no events for this watcher.
                    piece.next = None;
                } else if done {
                    return Err(unavailable());
                }
                self.hub.flow.caught_up(piece.events.len(), bytes);
                self.push_events(&piece.events, BytesMut::new(), chunk);
            }
            Phase::Fragment(begun) if bytes > 0 || (*begun && done) => {
                *begun = true;
                let head = Head { fragment: !done, ..answer_at(published, message.watch_id, message.revision) };
                let mut out = BytesMut::new();
                head.put(&mut out, self.ids, bytes);
                self.hub.flow.caught_up(piece.events.len(), bytes);
                self.push_events(&piece.events, out, chunk);
            }
            Phase::Fragment(_) => {}
        }
        match piece.next {
            Some(at) => {
                message.at = at;
                self.message = Some(message);
            }
            None => self.end_message(&message),
        }
        Ok(Step::Scanned)
    }

    fn begin_produce(&mut self, mut message: Message, published: &Published, bytes: usize) -> Step {
        if bytes == 0 {
            // The revision has no events for this watcher. Send nothing, because an empty response would be taken as a
            // progress notification.
            self.end_message(&message);
            return Step::Scanned;
        }
        let mut head = BytesMut::new();
        answer_at(published, message.watch_id, message.revision).put(&mut head, self.ids, bytes);
        self.under_way.push_back(head.freeze());
        message.at = first_of(message.revision);
        message.phase = Phase::Produce(bytes);
        self.message = Some(message);
        Step::Sent
    }

    fn end_message(&mut self, message: &Message) {
        if message.has_begun() {
            self.progress.tell(message.revision);
        }
        if message.orphaned {
            return;
        }
        let watcher = self.watchers.get_mut(message.watch_id).expect("a watcher that goes leaves its message orphaned");
        watcher.next = message.revision.next();
        if message.has_begun() {
            watcher.sent = true;
            watcher.resumes_at = watcher.next;
        }
    }

    /// Queues events as pieces of at most `chunk` bytes. Large events are referenced instead of copied.
    fn push_events(&mut self, events: &[HistoryEvent], mut out: BytesMut, chunk: usize) {
        for HistoryEvent { event, prev } in events {
            let len = event_field_len(event, prev.as_deref());
            if out.len() + len > chunk && !out.is_empty() {
                self.under_way.push_back(out.split().freeze());
            }
            if len <= chunk {
                put_event_field(&mut out, event, prev.as_deref());
                continue;
            }
            for mut part in event_field_parts(event, prev.as_deref()) {
                while !part.is_empty() {
                    self.under_way.push_back(part.split_to(part.len().min(chunk)));
                }
            }
        }
        if !out.is_empty() {
            self.under_way.push_back(out.freeze());
        }
    }

    /// Reads past events from memory if possible, otherwise from history on another thread.
    fn fetch(&mut self, wanted: &Wanted) -> Result<Fetch, StreamEnd> {
        let Wanted { watch_id, from, to, with_prev, bytes_max, .. } = *wanted;
        let range = wanted.group.key().range();
        let filter = wanted.group.key().filter();
        let query = WindowQuery { ranges: std::slice::from_ref(&range), filter, from, to, with_prev, bytes_max };
        if let Some(piece) = quiet::skip(&self.hub, &range, from, to).or_else(|| self.hub.read_memory(&query)) {
            self.job.take_if(|job| job.watch_id == watch_id);
            return Ok(Fetch::Read(piece, to));
        }
        if let Some(job) = self.job.take() {
            let mine = job.watch_id == watch_id && job.from == from && job.to <= to;
            if mine {
                let Some(answer) = job.slot.take() else {
                    self.job = Some(job);
                    return Ok(Fetch::Waits);
                };
                return history_answer(answer, wanted, job.to);
            }
            // If another watcher has a read in progress, wait for it, or the two would keep cancelling each other's
            // reads. While an oversized message is being sent, however, the other watcher can't collect its result, so
            // its read is dropped and retried later.
            if !wanted.for_message && job.watch_id != watch_id && self.is_waiting(&job) {
                self.job = Some(job);
                return Ok(Fetch::Waits);
            }
        }
        self.count_miss(watch_id, from.revision);
        // If all values stay in memory, a miss can only mean that the events are older than the window.
        let leaves_values = self.hub.config.unread_value_bytes_min.is_some();
        let is_recent = leaves_values && self.hub.window.floor() < from.revision;
        let request = HistoryRequest { range, from, to, with_prev, bytes_max, is_recent };
        if let Some(answer) = request.answer_at_once(&self.hub) {
            return history_answer(answer, wanted, to);
        }
        let slot = self.hub.read_history(request, &self.inbox);
        self.job = Some(Job { watch_id, from, to, slot });
        Ok(Fetch::Waits)
    }

    /// Counts a watcher only once, so that a single late one can't make the window look too short.
    fn count_miss(&mut self, watch_id: i64, revision: Revision) {
        if let Some(watcher) = self.watchers.get_mut(watch_id).filter(|watcher| !watcher.has_missed_window) {
            watcher.has_missed_window = self.hub.count_window_miss(revision);
        }
    }

    /// Whether the job's watcher still needs its result.
    fn is_waiting(&self, job: &Job) -> bool {
        let wants = |w: &Watcher| w.queued && w.state.is_behind() && w.next == job.from.revision;
        self.watchers.get(job.watch_id).is_some_and(wants) && !self.progress.is_held(job.from.revision)
    }
}

fn history_answer(
    answer: Result<tailwater_model::HistoryChunk, HistoryError>,
    wanted: &Wanted,
    to: Revision,
) -> Result<Fetch, StreamEnd> {
    match answer {
        Ok(chunk) if wanted.from.revision < chunk.compacted => Ok(Fetch::Compacted(chunk.compacted)),
        Ok(chunk) => {
            let filter = wanted.group.key().filter();
            let mut events = chunk.events;
            events.retain(|event| filter.wants(&event.event));
            Ok(Fetch::Read(Piece { events, next: chunk.next }, to))
        }
        Err(HistoryError::Compacted(at)) => Ok(Fetch::Compacted(at)),
        Err(error) => {
            tracing::warn!(%error, "closing a watch stream because the event history could not be read");
            Err(unavailable())
        }
    }
}

fn unavailable() -> StreamEnd {
    StreamEnd::Status(UNAVAILABLE, text::HISTORY_UNAVAILABLE.to_owned())
}

fn hide_compacted(events: &mut [HistoryEvent], compacted: Revision) {
    for event in events {
        if !prev_is_visible(&event.event, compacted) {
            event.prev = None;
        }
    }
}

/// Returns the number of events that fit in `bytes_max` without splitting a revision, their total size, and the
/// revision to continue from. If the first revision is too large or was only partly read, the caller must continue from
/// that same revision.
fn fit(piece: &Piece, to: Revision, bytes_max: usize) -> (usize, usize, Revision) {
    let end = piece.next.map_or(to.next(), |next| next.revision);
    let mut fitting = 0;
    let mut bytes = 0;
    let mut sum = 0;
    for (i, HistoryEvent { event, prev }) in piece.events.iter().enumerate() {
        let revision = event.revision();
        let starts = i == 0 || piece.events[i - 1].event.revision() < revision;
        if starts {
            fitting = i;
            bytes = sum;
        }
        if revision >= end {
            return (fitting, bytes, end);
        }
        sum += event_field_len(event, prev.as_deref());
        if sum > bytes_max {
            return (fitting, bytes, revision);
        }
    }
    (piece.events.len(), sum, end)
}
