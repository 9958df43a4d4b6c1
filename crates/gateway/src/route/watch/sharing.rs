//! Moves a stream's watchers between their own watches on a replica and shared watches. This is synchronous code
//! without IO.
//!
//! Every watcher is first created on the replica. Once it has nearly caught up with a shared watch, its own watch is
//! replaced by a *placeholder*: the same watch with all events filtered out. This way, the replica still checks each
//! watcher's permissions, cancels it, and answers progress requests. A watcher swaps back if it falls behind, or if the
//! shared watch ends. A swap creates the new watch before cancelling the old one.
//!
//! Each watcher has two IDs in this module: the caller uses the ID of its first watch, and the replica uses the ID of
//! its newest watch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::HeaderMap;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_create_request::FilterType;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_rpc::marks::{FIRST_SWAPPED, WatchMarks};
use tailwater_rpc::status::{Code, Fault};

use self::holding::Holding;
use super::group::{Feed, Group, Groups};
use super::link::Request;
use super::ring::{Cursor, Read};
use crate::route::response::{Parsed, ResponseHead, event_ends, offset_after, rebuilt};

mod holding;

pub(super) struct Sharing {
    groups: Arc<Groups>,
    headers: HeaderMap,
    watchers: BTreeMap<i64, Box<Watcher>>,
    /// Maps each watch at the replica to its watcher. Responses for other watches are dropped.
    owners: BTreeMap<i64, i64>,
    /// The create requests that the replica hasn't answered, in order.
    creating: VecDeque<Creating>,
    last_swapped: i64,
    is_in_fragments: bool,
    holding: Holding,
    /// A copy of the latest create response. Locally built responses take their header from it.
    created: Bytes,
    actions: VecDeque<Action>,
}

/// An action for the driver. Actions must be carried out in order.
pub(super) enum Action {
    Send(Box<Request>),
    /// Start a shared watch at the same replica.
    Start(Arc<Feed>, Arc<Group>),
    /// Call [`Sharing::read_ring`] for this watcher now, and whenever the shared watch changes.
    Follow(i64, Arc<Feed>),
    Unfollow(i64),
    /// Call [`Sharing::read_ring`] for this watcher again.
    Read(i64),
    /// Call [`Sharing::read_ring`] for this watcher once its shared watch has reached the given revision. A progress
    /// notification only wakes the watchers that are waiting in this way.
    ReadAt {
        id: i64,
        revision: i64,
    },
    /// Read the ring for all watchers, and resume reading the replica's stream.
    ReadAll,
}

struct Watcher {
    /// The ID of the watcher's watch at the replica.
    watch_id: i64,
    start_revision: i64,
    group: Arc<Group>,
    /// The watcher's position. Events from its own watch only advance it while the group has a shared watch.
    cursor: Cursor,
    /// Whether the cursor is ahead of everything sent to the client so far.
    is_untold: bool,
    /// The revision of a progress notification for the watcher's placeholder. The notification is held until the shared
    /// events have been sent.
    owed: Option<i64>,
    state: State,
}

enum State {
    Own,
    /// The watcher is waiting for its placeholder, and still receives events from its own watch.
    Joining(Arc<Feed>),
    Shared(Arc<Feed>),
    /// The watcher is waiting for its own watch to be recreated.
    Leaving,
    /// The watcher is back on its own watch, whose first response may repeat the events at the cursor.
    Returned,
    /// The watcher can't use a shared watch, and keeps its own.
    Alone,
    /// The watcher is waiting for its watch, which may be a placeholder, to end.
    Cancelling,
    /// The watcher was cancelled by a compaction. Its ID stays in use until the client cancels it.
    Compacted,
}

enum Creating {
    New(Box<Watcher>),
    Swap(i64),
}

impl Sharing {
    /// `headers` are the headers of the client's stream.
    pub(super) fn new(groups: Arc<Groups>, headers: HeaderMap) -> Self {
        Self {
            groups,
            headers,
            watchers: BTreeMap::new(),
            owners: BTreeMap::new(),
            creating: VecDeque::new(),
            last_swapped: FIRST_SWAPPED,
            is_in_fragments: false,
            holding: Holding::Nothing,
            created: Bytes::new(),
            actions: VecDeque::new(),
        }
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// Whether a fragmented response is in progress, so that the next response must come from the replica's stream.
    pub(super) fn is_in_fragments(&self) -> bool {
        self.is_in_fragments
    }

    pub(super) fn take_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Handles a request from the client.
    pub(super) fn on_request(&mut self, mut request: Request) {
        match &mut request.request {
            RequestUnion::CreateRequest(create) => {
                self.creating.push_back(Creating::New(Box::new(Watcher {
                    watch_id: create.watch_id,
                    start_revision: create.start_revision,
                    group: self.groups.enter(&self.headers, create),
                    cursor: Cursor::default(),
                    is_untold: false,
                    owed: None,
                    state: if create.fragment { State::Alone } else { State::Own },
                })));
                // If the ID is already in use, send that watcher's current ID, so that the replica refuses it as a
                // duplicate.
                create.watch_id = self.watchers.get(&create.watch_id).map_or(create.watch_id, |taken| taken.watch_id);
            }
            RequestUnion::CancelRequest(cancel) => cancel.watch_id = self.cancel(cancel.watch_id),
            RequestUnion::ProgressRequest(_) => return self.send(request),
        }
        self.send(request);
        // Stop holding events. Once the set of watchers changes, the replica may answer the progress request late or
        // not at all.
        if matches!(self.holding, Holding::Events) {
            self.hold(Holding::Nothing);
        }
    }

    /// Returns the ID to cancel at the replica.
    fn cancel(&mut self, id: i64) -> i64 {
        // If the held progress notification is waiting for this watcher, request a new one. Cancelling the watcher must
        // not count as catching up to that revision.
        if matches!(&self.holding, Holding::Progress(_, waiting) if waiting.contains(&id)) {
            self.ask_again(Holding::Nothing);
        }
        let Some(watcher) = self.watchers.get_mut(&id) else { return id };
        watcher.state = match watcher.state {
            State::Own | State::Joining(_) | State::Alone => State::Alone,
            State::Shared(_) | State::Leaving | State::Returned | State::Cancelling => State::Cancelling,
            State::Compacted => State::Compacted,
        };
        self.actions.push_back(Action::Unfollow(id));
        watcher.watch_id
    }

    /// Handles a response from the replica's stream, and returns what to send to the client.
    ///
    /// # Errors
    /// Fails if a watcher can't get its own watch back. The stream must then end.
    pub(super) fn on_response(&mut self, response: Parsed, now: Instant) -> Result<Option<Parsed>, Fault> {
        let (message, head) = &response;
        self.is_in_fragments = head.is_fragment;
        if head.is_progress_of_all() {
            return Ok(self.on_progress(response));
        }
        if head.is_created {
            match self.creating.pop_front() {
                Some(Creating::Swap(id)) => return self.on_swapped(id, head).map(|()| None),
                Some(Creating::New(watcher)) if !head.is_canceled => {
                    self.created = Bytes::copy_from_slice(message);
                    self.on_created(watcher, head.revision, now);
                }
                _ => {}
            }
            return Ok(Some(response));
        }
        let Some(&id) = self.owners.get(&head.watch_id) else { return Ok(None) };
        let response = if head.is_canceled {
            self.on_cancelled(id, head);
            Some(response)
        } else {
            self.on_own_response(id, response, now)
        };
        Ok(response.map(|response| for_watcher(id, response)))
    }

    fn on_created(&mut self, watcher: Box<Watcher>, revision: i64, now: Instant) {
        let id = watcher.watch_id;
        let start = watcher.start_revision;
        self.owners.insert(id, id);
        self.watchers.insert(id, watcher);
        // Don't share a watcher that starts at a future revision. Its stream must not get progress notifications until
        // that revision is reached, and a placeholder would hide this from the replica.
        if start <= revision {
            self.advance(id, now, true, || if start == 0 { revision } else { start - 1 });
        }
    }

    fn on_cancelled(&mut self, id: i64, head: &ResponseHead) {
        self.actions.push_back(Action::Unfollow(id));
        if let Some(watcher) = self.watchers.get_mut(&id).filter(|_| head.compact_revision != 0) {
            watcher.state = State::Compacted;
        } else {
            self.owners.remove(&head.watch_id);
            self.watchers.remove(&id);
        }
    }

    /// Handles events or a progress notification from one watch.
    fn on_own_response(&mut self, id: i64, (mut message, mut head): Parsed, now: Instant) -> Option<Parsed> {
        let watcher = self.watchers.get_mut(&id)?;
        match watcher.state {
            // A placeholder's progress says nothing about the shared events.
            State::Shared(_) | State::Leaving => {
                watcher.owed = Some(head.revision);
                self.actions.push_back(Action::Read(id));
                return None;
            }
            State::Cancelling | State::Compacted => return None,
            State::Returned => {
                watcher.state = State::Own;
                let begin = offset_after(&message, &head, watcher.cursor.sent);
                if begin > head.len {
                    let events = Some(&message[begin..]).filter(|events| !events.is_empty())?;
                    (message, head) = rebuilt(&message, head.revision, id, events);
                }
            }
            State::Own | State::Joining(_) | State::Alone => {}
        }
        watcher.is_untold = false;
        self.advance(id, now, false, || event_ends(&message, &head).last().map_or(head.revision, |(last, _)| last));
        Some((message, head))
    }

    /// Records how far a watcher has advanced on its own watch, and lets it join a shared watch if it is close enough.
    fn advance(&mut self, id: i64, now: Instant, is_new: bool, sent: impl FnOnce() -> i64) {
        let Some(Watcher { group, cursor, state, .. }) = self.watchers.get_mut(&id).map(Box::as_mut) else { return };
        if let State::Joining(feed) = state {
            cursor.sent = sent();
            feed.note_own_read(cursor);
        } else if matches!(state, State::Own)
            && let Some((feed, must_start)) = group.feed(now, is_new)
        {
            cursor.sent = sent();
            feed.note_own_read(cursor);
            if must_start {
                self.actions.push_back(Action::Start(feed, group.clone()));
            } else if feed.ring.read().admits(cursor.sent) {
                *state = State::Joining(feed);
                let filters = vec![FilterType::Noput as i32, FilterType::Nodelete as i32];
                let placeholder =
                    pb::WatchCreateRequest { filters, progress_notify: false, prev_kv: false, ..group.create.clone() };
                self.swap(id, placeholder);
            }
        }
    }

    /// Returns the next response from a watcher's shared watch, if one can be sent now.
    pub(super) fn read_ring(&mut self, id: i64) -> Option<Parsed> {
        let limit = self.holding.limit()?;
        let watcher = self.watchers.get_mut(&id)?;
        let State::Shared(feed) = &watcher.state else { return None };
        let ring = feed.ring.read();
        let read = ring.read(&mut watcher.cursor, limit);
        // A watcher that has just joined may be the fastest, although it has nothing to read.
        if ring.note_read(&watcher.cursor) {
            feed.changed.notify_one();
        }
        match read {
            Read::Response(response) => {
                if limit < i64::MAX || watcher.owed.is_some() || !ring.is_read(&watcher.cursor) {
                    self.actions.push_back(Action::Read(id));
                }
                watcher.is_untold = false;
                Some(for_watcher(id, response))
            }
            Read::Through(through) => {
                drop(ring);
                self.on_ring_read(id, through)
            }
            Read::Missed => {
                let covered = ring.covered(&watcher.cursor);
                drop(ring);
                self.leave(id, covered);
                None
            }
        }
    }

    /// Moves a watcher back to its own watch. The watcher has every event up to `covered`.
    fn leave(&mut self, id: i64, covered: i64) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        watcher.state = State::Leaving;
        watcher.reach(covered);
        // Start at `covered` unless the next revision is known to exist, because a watch that starts at a future
        // revision would block the stream's progress notifications.
        let start_revision = if watcher.cursor.is_next(covered + 1) { covered + 1 } else { covered };
        let own = pb::WatchCreateRequest { start_revision, ..watcher.group.create.clone() };
        self.actions.push_back(Action::Unfollow(id));
        self.swap(id, own);
        if self.is_holding_progress() {
            self.ask_again(Holding::Nothing);
        }
    }

    fn swap(&mut self, id: i64, create: pb::WatchCreateRequest) {
        self.last_swapped += 1;
        self.creating.push_back(Creating::Swap(id));
        let marks = WatchMarks { replaces: self.watchers.get(&id).map(|old| old.watch_id), ..WatchMarks::default() };
        let request = RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id: self.last_swapped, ..create });
        self.send(Request { marks, ..request.into() });
    }

    fn on_swapped(&mut self, id: i64, created: &ResponseHead) -> Result<(), Fault> {
        let watcher = self.watchers.get_mut(&id);
        if created.is_canceled {
            return watcher.map_or(Ok(()), |watcher| watcher.on_swap_refused());
        }
        let mut unused = created.watch_id;
        if let Some(watcher) = watcher
            && watcher.on_swap_created()
        {
            unused = std::mem::replace(&mut watcher.watch_id, created.watch_id);
            self.owners.remove(&unused);
            self.owners.insert(created.watch_id, id);
            if let State::Shared(feed) = &watcher.state {
                self.actions.push_back(Action::Follow(id, feed.clone()));
            } else if watcher.owed.take().is_some() {
                self.send(Request::last_progress());
            }
        }
        self.send(Request::cancel(unused));
        Ok(())
    }

    fn send(&mut self, request: Request) {
        self.actions.push_back(Action::Send(Box::new(request)));
    }
}

impl Watcher {
    /// Records that the watcher has received every event up to `revision`, although the client hasn't been notified.
    fn reach(&mut self, revision: i64) {
        self.is_untold |= revision > self.cursor.sent;
        self.cursor.sent = self.cursor.sent.max(revision);
    }

    /// Returns whether the new watch takes over.
    fn on_swap_created(&mut self) -> bool {
        let (state, takes_over) = match &self.state {
            State::Joining(feed) => match feed.ring.read().cursor(self.cursor.sent) {
                Some(cursor) => {
                    self.cursor = cursor;
                    (State::Shared(feed.clone()), true)
                }
                None => (State::Own, false),
            },
            State::Leaving => (State::Returned, true),
            _ => return false,
        };
        self.state = state;
        takes_over
    }

    fn on_swap_refused(&mut self) -> Result<(), Fault> {
        match self.state {
            State::Joining(_) => self.state = State::Alone,
            State::Leaving => {
                return Err(Fault::Other(
                    Code::Unavailable,
                    "tailwater: the watch was interrupted at the gateway; watch again from the last revision received"
                        .into(),
                ));
            }
            _ => {}
        }
        Ok(())
    }
}

fn for_watcher(id: i64, (message, mut head): Parsed) -> Parsed {
    head.watch_id = id;
    (message, head)
}

#[cfg(test)]
mod tests;
