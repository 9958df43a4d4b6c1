//! Manages the watchers of one watch stream and decides what to send next.
//!
//! This is the synchronous logic of a stream. Requests arrive through [`Delivery::create`] and similar methods.
//!
//! Flow control lives here: output is produced only when the transport pulls a size-limited *piece* of it with
//! [`Delivery::next`]. `WatchStream::poll_next` stops pulling while the transport is full. Between pulls, a stream
//! holds only cursors, a bounded number of responses to requests, at most one pending piece, and a claim for
//! an event that is larger than a piece.
//!
//! The size of a piece is set by `Hub::chunk_bytes` in `hub.rs`. It is `--stream-chunk-bytes`, or less when streams are
//! short of memory (`--watch-memory-bytes`).
//!
//! Ordering within a stream: responses are sent in request order; `created` precedes all of its watcher's events; a
//! partly sent message is finished before anything else is sent; progress at revision R comes after all events up to R
//! and before any later event. The header of a response with events carries the last revision that it covers, so a
//! client may resume from there too.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use tailwater_model::{HistoryPoint, KeyRange, Revision};

use crate::hub::{Hub, WatcherState};
use crate::metrics::Ended;
use crate::store::Published;
use crate::watch::encode::{HEAD_BYTES_MAX, Head, NodeIds};
use crate::watch::group::{GroupKey, SharedGroup, Take, Taken};
use crate::watch::inbox::{Inbox, Mail};
use crate::{CreateWatch, StreamEnd, WatchFilter};

mod cells;
mod diverged;
mod fetch;
mod jumps;
mod large;
mod progress;
pub(crate) mod quiet;
mod replay;
mod turns;
mod watchers;

use large::Large;
use progress::Progress;
use quiet::Since;
use replay::Message;
use turns::Turns;
use watchers::Watchers;

/// Error messages sent to clients. Most match etcd's.
pub(crate) mod text {
    pub(crate) use tailwater_api::errors::{COMPACTED, HISTORY_UNAVAILABLE, OTHER_CELL, STOPPED, TOO_MANY_REQUESTS};

    pub(crate) const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
    pub(crate) const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
    pub(crate) const ELSEWHERE: &str = "tailwater: no live tail here, resume elsewhere";
    pub(crate) const OUT_OF_SCOPE: &str = "tailwater: no replica here covers the range";
}

/// gRPC's UNAVAILABLE.
pub(crate) const UNAVAILABLE: i32 = 14;
/// gRPC's RESOURCE_EXHAUSTED.
const RESOURCE_EXHAUSTED: i32 = 8;
/// The watch ID of responses that don't belong to a watcher.
const NO_WATCH: i64 = -1;
/// Maximum number of queued responses. If a client exceeds this by sending requests without reading the responses, its
/// stream is terminated.
const ANSWERS_MAX: usize = 16 << 10;
/// Maximum number of IDs that stay reserved for watchers cancelled by a compaction. Beyond this, the lowest ID is
/// freed.
const ENDED_MAX: usize = 16 << 10;
/// Maximum capacity that an idle stream retains in its queue of responses, and in its other queues.
const IDLE_ANSWERS_MAX: usize = 4;
const IDLE_MAX: usize = 16;
/// Maximum number of scan steps per pull, so that a stream that is far behind doesn't monopolize its thread.
const STEPS_MAX: usize = 32;
/// Shared slices of up to this average size are copied into the output buffer. Larger ones are passed by reference.
const COPY_BYTES_MAX: usize = 4 << 10;

/// The state of one watch ID.
struct Watcher {
    group: SharedGroup,
    /// The next revision to send.
    next: Revision,
    /// The revision from which its client would resume, judging by the events and the periodic progress that it got.
    resumes_at: Revision,
    state: WatcherState,
    /// Set if the watcher's start revision was not yet published when it was created, and it has not advanced since.
    unreached: bool,
    progress_notify: bool,
    fragment: bool,
    /// Whether any event was sent since the last tick.
    sent: bool,
    /// Whether the watcher is queued in `Delivery::ready`, or returns there after progress or for its turn.
    queued: bool,
    /// Whether to send the watcher a progress notification with its own ID as soon as it is up to date.
    is_owed_progress: bool,
    /// Whether the watcher was counted as one that a larger window would have served.
    has_missed_window: bool,
}

impl Watcher {
    /// Whether the watcher's start revision has been published.
    fn has_started(&self, published: Revision) -> bool {
        !self.unreached || self.next <= published
    }
}

/// The result of a pull.
pub(crate) enum Next {
    Piece(Bytes),
    /// Nothing to send. The inbox will wake the stream.
    Idle,
    /// Nothing to send yet, but there is more to scan, so pull again soon.
    Again,
    Ended(StreamEnd),
}

/// The result of advancing a watcher by one step.
enum Step {
    /// A response was added, or a large message was started.
    Sent,
    /// The watcher is up to date.
    Drained,
    /// The watcher scanned some events and needs another step.
    Scanned,
    /// The watcher is waiting for a history read.
    Waits,
    /// The watcher is waiting for its turn to read history.
    InLine,
    /// The current piece has no room and must be sent first.
    Full,
    /// The watcher was cancelled.
    Gone,
}

/// The state of a watch stream.
pub(crate) struct Delivery {
    hub: Arc<Hub>,
    inbox: Arc<Inbox>,
    watchers: Watchers<Watcher>,
    /// IDs of watchers that were ended by a compaction. As in etcd, the IDs stay in use until the client cancels them.
    ended: BTreeSet<i64>,
    next_id: i64,
    answers: VecDeque<Head>,
    ready: VecDeque<i64>,
    /// Pieces of output that must be sent next, in order.
    under_way: VecDeque<Bytes>,
    large: Option<Box<Large>>,
    message: Option<Message>,
    turns: Turns,
    progress: Progress,
    slices: Vec<Bytes>,
    /// The value of [`crate::ReadSnapshot::history_number`] when the stream was opened.
    history_number: u64,
    ids: NodeIds,
    /// The version of the table of cells when the stream was opened, and whether the cell was detached.
    ownership: crate::handle::Ownership,
    /// The last step of a move after which this cell was found to serve all of the stream's watchers.
    move_step: u64,
    /// The newest jump of the revision for which the stream's watchers were checked.
    jumped_to: Revision,
    /// Watchers that ended because the fanout discarded its state, and whose cancel responses haven't been sent yet.
    given_up: Vec<i64>,
    closed: bool,
}

impl Delivery {
    pub(crate) fn new(hub: Arc<Hub>, inbox: Arc<Inbox>) -> Self {
        let snapshot = hub.published.load().snapshot.clone();
        let ids = NodeIds { cluster_id: snapshot.cluster_id_or(hub.ids().cluster_id), ..hub.ids() };
        Self {
            hub,
            inbox,
            ids,
            watchers: Watchers::default(),
            ended: BTreeSet::new(),
            next_id: 0,
            answers: VecDeque::new(),
            ready: VecDeque::new(),
            under_way: VecDeque::new(),
            large: None,
            message: None,
            turns: Turns::default(),
            progress: Progress::default(),
            slices: Vec::new(),
            history_number: snapshot.history_number,
            ownership: snapshot.ownership(),
            move_step: snapshot.move_step(),
            jumped_to: snapshot.jumps.newest(),
            given_up: Vec::new(),
            closed: false,
        }
    }

    /// Adds a watcher or refuses it; see [`crate::WatchControl::create`].
    pub(crate) fn create(&mut self, mut create: CreateWatch, denied: Option<String>) {
        if self.closed {
            return;
        }
        if !self.hub.scope.covers(&create.range) {
            // End the stream instead of cancelling the watch, because clients treat a cancellation as final.
            return self.inbox.end(StreamEnd::Status(UNAVAILABLE, text::OUT_OF_SCOPE.into()));
        }
        let published = self.hub.published.load_full();
        let refused = create.refusal(denied, create.watch_id != 0 && self.is_in_use(create.watch_id));
        let mut head = answer(&published, NO_WATCH);
        head.created = true;
        if let Some(reason) = refused {
            head.canceled = true;
            head.cancel_reason = reason;
            self.hub.flow.ended(Ended::Refused, 1);
            return self.answer(head);
        }
        head.watch_id = if create.watch_id == 0 { self.assign_id() } else { create.watch_id };
        let watch_id = head.watch_id;
        self.answer(head);
        // Go's client resumes at the revision of the create response, not after it.
        let resumes_at = if create.start.0 == 0 { published.revision() } else { create.start };
        let moved_at = published.snapshot.moved_at(&create.range);
        let compacted = published.snapshot.compacted.max(moved_at);
        if create.start.0 > 0 && create.start < compacted {
            // This cell can't know what happened to the keys before they moved here.
            if create.start < moved_at || !self.has_missed_nothing(&create, &published) {
                return self.cancel_new(watch_id, compacted, &published);
            }
            // Continue right after the revision that was just checked.
            create.start = Revision(0);
        } else if self.resumes_other_history(create.start, &published) {
            return self.cancel_new(watch_id, compacted.max(Revision(1)), &published);
        }
        self.progress.added(watch_id);
        self.add(watch_id, create, resumes_at, &published);
    }

    /// Cancels a watch that has no watcher as compacted.
    fn cancel_new(&mut self, watch_id: i64, compacted: Revision, published: &Published) {
        self.hub.flow.ended(Ended::Compacted, 1);
        self.keep_id(watch_id);
        self.answer(compacted_cancel(published, watch_id, compacted));
    }

    /// Whether a watch may continue even though its start revision has been compacted.
    fn has_missed_nothing(&self, create: &CreateWatch, published: &Published) -> bool {
        if !self.hub.resumes_quiet_watches.load(Ordering::Relaxed) {
            return false;
        }
        let since = Since::of(published, &create.range, create.start);
        self.hub.flow.began_compacted(since);
        since == Since::Quiet
    }

    /// Returns the range of each watcher, and the revision from which its client would resume. With `gets_last_progress`,
    /// leaves out those that have asked for progress.
    pub(crate) fn resume_points(&self, gets_last_progress: bool) -> Vec<(KeyRange, Revision)> {
        let untold = self.watchers.values().filter(|watcher| !(gets_last_progress && watcher.progress_notify));
        untold.map(|watcher| (watcher.group.key().range(), watcher.resumes_at)).collect()
    }

    pub(crate) fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    /// Whether a running watcher has this ID and exactly this range.
    pub(crate) fn is_watching(&self, watch_id: i64, range: &KeyRange) -> bool {
        let asked = GroupKey::new(range, WatchFilter::default(), false);
        self.watchers.get(watch_id).is_some_and(|watcher| watcher.group.key().range() == asked.view().range())
    }

    fn add(&mut self, watch_id: i64, create: CreateWatch, resumes_at: Revision, published: &Published) {
        let key = GroupKey::new(&create.range, create.filter, create.prev_kv);
        let ((group, is_member), matched) = {
            let mut registry = self.hub.registry.lock();
            (registry.acquire(key, watch_id, &self.inbox), registry.matched())
        };
        if !is_member {
            group.join(watch_id, &self.inbox);
        }
        let reached = published.revision();
        let next = if create.start.0 == 0 { reached.next() } else { create.start };
        let is_future = next > reached.next();
        if create.start <= reached {
            // A watch without a start revision begins after the revision in the `created` response's header. Clients
            // resume from that revision, so it counts as reported.
            self.progress.tell(if create.start.0 == 0 { reached } else { create.start });
        }
        let watcher = Watcher {
            group,
            next,
            resumes_at,
            state: if is_future { WatcherState::Future } else { WatcherState::CatchingUp },
            unreached: create.start > reached,
            progress_notify: create.progress_notify,
            fragment: create.fragment,
            sent: false,
            queued: true,
            is_owed_progress: false,
            has_missed_window: false,
        };
        self.hub.memory.watcher_added(watcher.state);
        self.watchers.insert(watch_id, watcher);
        self.ready.push_back(watch_id);
        if is_future {
            self.hub.wakeups.wait_for(before(next), watch_id, &self.inbox);
        }
        // A new group misses any batch that has already been matched but not yet published, so that batch won't wake
        // this watcher. Request a wake-up for when it is published.
        if self.hub.published.load().revision() < matched {
            self.hub.wakeups.wait_for(matched, watch_id, &self.inbox);
            if self.hub.published.load().revision() >= matched {
                self.inbox.ready(watch_id, matched);
            }
        }
    }

    fn is_in_use(&self, watch_id: i64) -> bool {
        self.watchers.contains(watch_id) || self.ended.contains(&watch_id)
    }

    fn keep_id(&mut self, watch_id: i64) {
        self.ended.insert(watch_id);
        if self.ended.len() > ENDED_MAX {
            self.ended.pop_first();
        }
    }

    fn assign_id(&mut self) -> i64 {
        while self.is_in_use(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Ends a watcher; see [`crate::WatchControl::cancel`].
    pub(crate) fn cancel(&mut self, watch_id: i64) {
        if self.remove(watch_id) {
            self.hub.flow.ended(Ended::Cancelled, 1);
        } else if !self.ended.remove(&watch_id) {
            return;
        }
        let mut head = answer(&self.hub.published.load(), watch_id);
        head.canceled = true;
        self.answer(head);
    }

    /// Calls `reason` with each watcher's range, and cancels the watcher if a reason is returned.
    pub(crate) fn deny(&mut self, reason: &dyn Fn(&KeyRange) -> Option<String>) {
        let ranges = self.watchers.range_from(i64::MIN).map(|(id, watcher)| (id, watcher.group.key().range()));
        let denied: Vec<_> = ranges.filter_map(|(id, range)| Some((id, reason(&range)?))).collect();
        for (watch_id, reason) in denied {
            self.remove(watch_id);
            self.hub.flow.ended(Ended::Refused, 1);
            let mut head = answer(&self.hub.published.load(), watch_id);
            head.canceled = true;
            head.cancel_reason = reason;
            self.answer(head);
        }
    }

    /// Number of responses that the client has not read yet.
    pub(crate) fn backlog(&self) -> usize {
        self.answers.len()
    }

    /// The oldest undelivered revision, as of the last pull.
    pub(crate) fn oldest_wanted(&self) -> Option<Revision> {
        let first = || self.ready.front().and_then(|watch_id| self.watchers.get(*watch_id)).map(|w| w.next);
        self.message.as_ref().map(Message::revision).or_else(first)
    }

    /// The range of the watcher that is furthest behind, among those with undelivered events.
    pub(crate) fn furthest_behind(&self) -> Option<KeyRange> {
        let waiting = |w: &&Watcher| w.queued;
        let furthest = self.watchers.values().filter(waiting).min_by_key(|w| w.next);
        furthest.or_else(|| self.watchers.values().next()).map(|w| w.group.key().range())
    }

    /// Bytes of output that are queued to be sent next.
    pub(crate) fn under_way_bytes(&self) -> usize {
        self.under_way.iter().map(Bytes::len).sum()
    }

    fn answer(&mut self, head: Head) {
        if self.answers.len() >= ANSWERS_MAX {
            return self.inbox.end(StreamEnd::Status(RESOURCE_EXHAUSTED, text::TOO_MANY_REQUESTS.into()));
        }
        self.answers.push_back(head);
        self.inbox.wake();
    }

    fn remove(&mut self, watch_id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(watch_id) else { return false };
        self.release(watch_id, &watcher);
        self.turns.end(watch_id);
        if let Some(message) = self.message.as_mut().filter(|message| message.watch_id == watch_id) {
            message.orphaned = true;
            if !message.has_begun() {
                self.message = None;
            }
        }
        true
    }

    /// Removes a watcher from the registry, its group, the wake-up list and the counters.
    fn release(&self, watch_id: i64, watcher: &Watcher) {
        let is_gone = self.hub.registry.lock().release(&watcher.group);
        if !is_gone {
            watcher.group.leave(watch_id, &self.inbox);
        }
        if watcher.state == WatcherState::Future {
            self.hub.wakeups.wait_no_more(before(watcher.next), watch_id, &self.inbox);
        }
        self.hub.memory.watcher_removed(watcher.state);
    }

    /// Frees all of the stream's resources.
    pub(crate) fn close(&mut self, ended: Ended) {
        self.closed = true;
        self.hub.flow.ended(ended, self.watchers.len());
        let watchers: Vec<_> = self.watchers.drain().collect();
        for (watch_id, watcher) in watchers {
            self.release(watch_id, &watcher);
        }
        self.large = None;
        self.message = None;
        self.turns = Turns::default();
        self.answers = VecDeque::new();
        self.ended.clear();
        self.ready = VecDeque::new();
        self.under_way = VecDeque::new();
        self.progress.close();
    }

    /// Returns the next piece of output for the client.
    pub(crate) fn next(&mut self, mail: &mut Mail) -> Next {
        if let Some(end) = mail.end.take() {
            if end != StreamEnd::ClientClosed
                && let Some(piece) = self.give_up()
            {
                return Next::Piece(piece);
            }
            self.close(Ended::by(&end));
            return Next::Ended(end);
        }
        for watch_id in mail.ready.drain(..) {
            self.enqueue(watch_id);
        }
        // Load the published state before draining, so that progress at its revision is correct once everything has
        // been sent.
        let published = self.hub.published.load_full();
        let has_lost_keys = self.has_lost_keys(&published.snapshot);
        if has_lost_keys && self.under_way.is_empty() && !self.is_within_response() {
            // Some of the watched keys may now belong to another cell, so this stream must stop serving them.
            let end = StreamEnd::Status(UNAVAILABLE, text::OTHER_CELL.into());
            self.close(Ended::by(&end));
            return Next::Ended(end);
        }
        self.cancel_restored(&published);
        if mail.tick && !has_lost_keys {
            self.tick(&published);
        }
        if mail.compacted {
            self.request_progress();
        }
        if mail.follow_up {
            self.follow_up(published.revision());
        }
        let chunk = self.hub.chunk_bytes();
        let mut out = BytesMut::new();
        for _ in 0..STEPS_MAX {
            if let Some(piece) = self.under_way.pop_front() {
                return Next::Piece(piece);
            }
            let step = if self.large.is_some() {
                self.continue_large(chunk)
            } else if let Some(message) = &self.message {
                if !message.has_begun() {
                    self.put_answers(&mut out, chunk);
                    if !out.is_empty() {
                        break;
                    }
                }
                self.continue_message(&published, chunk)
            } else if has_lost_keys {
                break;
            } else {
                self.put_answers(&mut out, chunk);
                self.put_progress(&published);
                self.put_answers(&mut out, chunk);
                self.step_ready(&published, chunk, &mut out)
            };
            match step {
                Err(end) => {
                    self.close(Ended::by(&end));
                    return Next::Ended(end);
                }
                Ok(Step::Full) => break,
                Ok(Step::Drained | Step::Waits)
                    if self.under_way.is_empty() && (self.answers.is_empty() || self.is_within_response()) =>
                {
                    if out.is_empty() {
                        self.trim();
                        return Next::Idle;
                    }
                    return Next::Piece(out.freeze());
                }
                Ok(_) => {}
            }
            if !out.is_empty() && (out.len() >= chunk || !self.under_way.is_empty() || self.is_within_response()) {
                break;
            }
        }
        if !out.is_empty() {
            Next::Piece(out.freeze())
        } else {
            self.under_way.pop_front().map_or(Next::Again, Next::Piece)
        }
    }

    /// Whether the stream is working on a response that takes several pieces.
    fn is_within_response(&self) -> bool {
        self.large.is_some() || self.message.is_some()
    }

    /// Frees the queue capacity left over from a burst of requests or events.
    fn trim(&mut self) {
        if self.answers.is_empty() && self.answers.capacity() > IDLE_ANSWERS_MAX {
            self.answers = VecDeque::new();
        }
        if self.ready.is_empty() && self.ready.capacity() > IDLE_MAX {
            self.ready = VecDeque::new();
        }
        if self.slices.capacity() > IDLE_MAX {
            self.slices = Vec::new();
        }
        self.turns.trim();
    }

    fn enqueue(&mut self, watch_id: i64) {
        if let Some(watcher) = self.watchers.get_mut(watch_id).filter(|watcher| !watcher.queued) {
            watcher.queued = true;
            self.ready.push_back(watch_id);
        }
    }

    fn put_answers(&mut self, out: &mut BytesMut, chunk: usize) {
        while out.len() < chunk {
            let Some(head) = self.answers.pop_front() else { return };
            head.put(out, self.ids, 0);
        }
    }

    /// Steps the ready watchers in turn until one makes progress.
    fn step_ready(&mut self, published: &Published, chunk: usize, out: &mut BytesMut) -> Result<Step, StreamEnd> {
        if !self.answers.is_empty() {
            return Ok(Step::Full);
        }
        self.turns.pass_on(&mut self.ready);
        for _ in 0..self.ready.len() {
            let Some(watch_id) = self.ready.pop_front() else { break };
            let next = self.watchers.get(watch_id).map(|watcher| watcher.next);
            if next.is_none_or(|next| self.progress.hold(watch_id, next)) {
                // A held watcher gives up its turn, because the progress request may be waiting for those in line.
                self.turns.end(watch_id);
                continue;
            }
            let step = self.step(watch_id, published, chunk, out)?;
            match step {
                Step::Drained => {
                    let watcher = self.watchers.get_mut(watch_id).expect("a step that drains keeps the watcher");
                    watcher.queued = self.progress.hold(watch_id, watcher.next);
                    if std::mem::take(&mut watcher.is_owed_progress) {
                        let revision = before(watcher.next);
                        self.progress.tell(revision);
                        self.answers.push_back(answer_at(published, watch_id, revision));
                    }
                }
                Step::Waits => self.ready.push_back(watch_id),
                Step::InLine => {}
                Step::Full => {
                    self.ready.push_front(watch_id);
                    return Ok(step);
                }
                Step::Sent | Step::Scanned => {
                    self.ready.push_back(watch_id);
                    return Ok(step);
                }
                Step::Gone => return Ok(step),
            }
        }
        if self.turns.can_pass_on() {
            return Ok(Step::Scanned);
        }
        Ok(if self.ready.is_empty() { Step::Drained } else { Step::Waits })
    }

    /// Produces one response for a watcher, if it has pending events.
    fn step(
        &mut self,
        watch_id: i64,
        published: &Published,
        chunk: usize,
        out: &mut BytesMut,
    ) -> Result<Step, StreamEnd> {
        let to = self.progress.limit(published.revision());
        let room = chunk.saturating_sub(out.len() + HEAD_BYTES_MAX);
        let room = room.min(self.hub.config.response_bytes_max);
        let watcher = self.watchers.get_mut(watch_id).expect("only known watchers take a step");
        self.slices.clear();
        if watcher.unreached && watcher.next <= to {
            watcher.unreached = false;
            self.progress.tell(watcher.next);
        }
        let shared = if watcher.group.key().prev_kv() && watcher.next == published.snapshot.compacted {
            // The shared chunks may include previous versions that have since been compacted.
            Take::Missed(watcher.next)
        } else {
            watcher.group.take(watcher.next, to, room, &mut self.slices)
        };
        match shared {
            Take::Drained => {
                // All events up to `to` were matched against the group, and none is left to send.
                watcher.next = watcher.next.max(to.next());
                let is_future = watcher.next > to.next();
                self.set_state(watch_id, if is_future { WatcherState::Future } else { WatcherState::Live });
                Ok(Step::Drained)
            }
            Take::Taken(taken) => {
                watcher.next = taken.last.next();
                watcher.resumes_at = watcher.next;
                watcher.sent = true;
                self.progress.tell(taken.covered);
                self.set_state(watch_id, WatcherState::Live);
                self.hub.flow.live(taken.events, self.hub.now().saturating_duration_since(taken.committed));
                self.put_shared(watch_id, published, taken, out);
                Ok(Step::Sent)
            }
            Take::TooLarge(_) if !out.is_empty() => Ok(Step::Full),
            Take::Missed(from) | Take::TooLarge(from) => {
                watcher.next = from;
                let fell_behind = matches!(watcher.state, WatcherState::Live | WatcherState::Slow);
                self.set_state(watch_id, if fell_behind { WatcherState::Slow } else { WatcherState::CatchingUp });
                self.replay(watch_id, published, chunk, out)
            }
        }
    }

    /// Builds a response from the shared slices.
    fn put_shared(&mut self, watch_id: i64, published: &Published, taken: Taken, out: &mut BytesMut) {
        let bytes = taken.bytes;
        // A slice that is passed by reference becomes a piece and a frame of its own. If small ones did, a watcher that
        // is several batches behind would cost more for each event, and so fall further behind.
        let is_copied = bytes <= COPY_BYTES_MAX * self.slices.len();
        // Reserve the full size up front, to avoid several allocations per response.
        out.reserve(HEAD_BYTES_MAX + if is_copied { bytes } else { 0 });
        answer_at(published, watch_id, taken.covered).put(out, self.ids, bytes);
        if is_copied {
            for slice in self.slices.drain(..) {
                out.extend_from_slice(&slice);
            }
        } else {
            self.under_way.push_back(out.split().freeze());
            self.under_way.extend(self.slices.drain(..));
        }
    }

    fn set_state(&mut self, watch_id: i64, state: WatcherState) {
        let Some(watcher) = self.watchers.get_mut(watch_id) else { return };
        let before = std::mem::replace(&mut watcher.state, state);
        self.hub.memory.watcher_moved(before, state);
        if !state.is_behind() {
            self.turns.end(watch_id);
        }
    }

    /// Cancels a watcher whose next revision has been compacted.
    fn end_compacted(&mut self, watch_id: i64, published: &Published, compacted: Revision) -> Step {
        self.remove(watch_id);
        self.hub.flow.ended(Ended::Compacted, 1);
        self.keep_id(watch_id);
        self.answers.push_back(compacted_cancel(published, watch_id, compacted));
        Step::Gone
    }
}

/// Builds a response head at the published revision.
fn answer(published: &Published, watch_id: i64) -> Head {
    answer_at(published, watch_id, published.revision())
}

fn answer_at(published: &Published, watch_id: i64, revision: Revision) -> Head {
    Head { revision, term: published.highest_term, watch_id, ..Head::default() }
}

/// Builds the cancel response for a compacted watcher. etcd sends it with revision 0 and no reason, and its client
/// turns it into ErrCompacted.
fn compacted_cancel(published: &Published, watch_id: i64, compacted: Revision) -> Head {
    Head { revision: Revision(0), canceled: true, compact_revision: compacted, ..answer(published, watch_id) }
}

/// Ends a stream whose events can't be read.
fn unavailable() -> StreamEnd {
    StreamEnd::Status(UNAVAILABLE, text::HISTORY_UNAVAILABLE.to_owned())
}

/// The first event of `revision`.
fn first_of(revision: Revision) -> HistoryPoint {
    HistoryPoint { revision, sub: 0 }
}

fn before(revision: Revision) -> Revision {
    Revision(revision.0 - 1)
}
