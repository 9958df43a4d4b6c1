//! Catch-up: reads past events for one watcher, from the window or from older history. Also sends messages that don't
//! fit in one piece of stream output.

use std::sync::atomic::Ordering;

use bytes::BytesMut;
use tailwater_model::{HistoryEvent, HistoryPoint, Revision};

use super::fetch::{Fetch, Reading, Wanted};
use super::{Delivery, Step, answer_at, before, first_of, unavailable};
use crate::StreamEnd;
use crate::store::Published;
use crate::store::window::Piece;
use crate::watch::encode::{HEAD_BYTES_MAX, Head, event_field_len, put_event_field};
use crate::watch::group::{Measured, SharedGroup};
use crate::watch::registry::prev_is_visible;

/// The response for a single revision that is too large for one piece of stream output.
pub(super) struct Message {
    pub(super) watch_id: i64,
    group: SharedGroup,
    revision: Revision,
    /// Whether previous versions are included. Fixed when the message starts, so that its length doesn't change.
    with_prev: bool,
    at: HistoryPoint,
    phase: Phase,
    reading: Reading,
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
        let wanted = Wanted { watch_id, group: group.clone(), from, to, with_prev, bytes_max };
        let Some(fetched) = self.fetch_in_turn(&wanted)? else { return Ok(Step::InLine) };
        let (mut piece, to) = match fetched {
            Fetch::Read(piece, to) => (piece, to),
            Fetch::Waits => return Ok(Step::Waits),
            Fetch::Compacted(at) => return Ok(self.end_compacted(watch_id, published, at)),
        };
        hide_compacted(&mut piece.events, published.snapshot.compacted);
        let (mut fitting, mut bytes, mut next) = fit(&piece, to, bytes_max.saturating_sub(HEAD_BYTES_MAX));
        let is_oversized = next == from.revision;
        if is_oversized {
            // If the piece has all of the revision, its length is known, and it needn't be read again.
            let Some(events) = whole_revision(&piece, next).filter(|events| !fragment || events.len() == 1) else {
                let with_prev = with_prev && next > published.snapshot.compacted;
                self.begin_message(watch_id, group, next, with_prev, fragment);
                return Ok(Step::Scanned);
            };
            (fitting, bytes, next) = (events.len(), fields_len(events), next.next());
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
        let events = &piece.events[..fitting];
        if is_oversized {
            self.push_events(&wanted, events, out.split(), chunk);
        } else {
            for event in events {
                put_event_field(out, &event.event, event.prev.as_deref());
            }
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
        let reading = Reading::default();
        self.message = Some(Message { watch_id, group, revision, with_prev, at, phase, reading, orphaned: false });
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
        };
        let mut piece = match self.fetch(&wanted, &mut message.reading)? {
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
        let bytes = fields_len(&piece.events);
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
                self.push_events(&wanted, &piece.events, BytesMut::new(), chunk);
            }
            Phase::Fragment(begun) if bytes > 0 || (*begun && done) => {
                *begun = true;
                let head = Head { fragment: !done, ..answer_at(published, message.watch_id, message.revision) };
                let mut out = BytesMut::new();
                head.put(&mut out, self.ids, bytes);
                self.hub.flow.caught_up(piece.events.len(), bytes);
                self.push_events(&wanted, &piece.events, out, chunk);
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

    /// Queues the events that were fetched for `wanted`, as pieces of about `chunk` bytes. A fetch ends with the event
    /// that fills its chunk, so only the last event can be large.
    fn push_events(&mut self, wanted: &Wanted, mut events: &[HistoryEvent], mut out: BytesMut, chunk: usize) {
        if let Some((last, others)) = events.split_last()
            && event_field_len(&last.event, last.prev.as_deref()) > chunk
        {
            self.begin_large(wanted, last);
            events = others;
        }
        for HistoryEvent { event, prev } in events {
            if out.len() + event_field_len(event, prev.as_deref()) > chunk && !out.is_empty() {
                self.under_way.push_back(out.split().freeze());
            }
            put_event_field(&mut out, event, prev.as_deref());
        }
        if !out.is_empty() {
            self.under_way.push_back(out.freeze());
        }
    }
}

/// Returns the events of the revision at which `piece` begins, unless that revision goes on in the next piece.
fn whole_revision(piece: &Piece, revision: Revision) -> Option<&[HistoryEvent]> {
    let count = piece.events.partition_point(|found| found.event.revision() == revision);
    piece.next.is_none_or(|next| next.revision > revision).then(|| &piece.events[..count])
}

/// Returns the encoded size of `events` in a response.
fn fields_len(events: &[HistoryEvent]) -> usize {
    events.iter().map(|found| event_field_len(&found.event, found.prev.as_deref())).sum()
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
