//! Moves the watchers of one stream between their own watches at a replica and shared ones. To the rest of the gateway,
//! this looks like the replica's stream.
//!
//! Every watcher is created at the replica. Once it is near a shared watch, its own is replaced by a *placeholder*: the
//! same watch with all events filtered out. So the replica still checks each watcher's rights, cancels it, and answers
//! progress requests. A watcher that falls behind swaps back. A swap creates the new watch before it cancels the old.
//!
//! The replica's progress R doesn't cover shared events. It is held until each shared watcher has all its events up to
//! R. If one is past R already, the replica is asked again while shared events wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::HeaderMap;
use tailwater_api::etcdserverpb::watch_create_request::FilterType;
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::task::JoinSet;

use super::group::{Feed, Group, Groups, Subscription};
use super::ready::Ready;
use super::ring::{Cursor, Read};
use super::{End, Parsed, parsed};
use crate::route::response::{ResponseHead, event_ends};
use crate::status::Code;

/// Stands for the replica's stream among the watch IDs, which are positive.
const STREAM: i64 = 0;
/// The IDs of swapped watches begin here, above those of the rest of the gateway.
pub(crate) const FIRST_SWAPPED: i64 = 1 << 48;

/// The stream to the replica.
pub(super) trait Wire {
    fn send(&self, request: RequestUnion, floor: i64);
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, End>>;
    /// Runs a shared watch at the same replica.
    fn start_feed(&self, feed: Arc<Feed>, headers: &HeaderMap, create: pb::WatchCreateRequest) -> JoinSet<()>;
}

pub(super) struct Sharing<W> {
    pub(super) link: W,
    /// `None` if nothing is shared, as with a replica in this process.
    groups: Option<Arc<Groups>>,
    headers: HeaderMap,
    watchers: BTreeMap<i64, Box<Watcher>>,
    /// The watcher of each watch at the replica. Responses of other watches are dropped.
    owners: BTreeMap<i64, i64>,
    /// The create requests that the replica hasn't answered, in order.
    creating: VecDeque<Creating>,
    last_swapped: i64,
    ready: Ready,
    link_waker: Waker,
    is_in_fragments: bool,
    progress: Progress,
}

struct Watcher {
    /// The ID of its watch at the replica.
    watch_id: i64,
    start_revision: i64,
    group: Arc<Group>,
    /// Not kept while the group has no shared watch.
    cursor: Cursor,
    state: State,
}

enum State {
    Own,
    /// Waits for its placeholder, and still gets its own events.
    Joining(Arc<Feed>),
    Shared(Subscription, Waker),
    /// Waits for an own watch from this revision.
    Leaving(i64),
    /// Can't share, and keeps its own watch.
    Alone,
    /// Waits for the end of its watch, which may be a placeholder.
    Cancelling,
}

enum Creating {
    New(Box<Watcher>),
    Swap(i64),
}

enum Progress {
    Free,
    /// Shared events wait for the replica's next answer.
    Asked,
    /// The answer waits for these watchers, and so does the replica's stream.
    Held(Box<Parsed>, BTreeSet<i64>),
}

impl<W: Wire> Sharing<W> {
    pub(super) fn new(link: W, groups: Option<Arc<Groups>>, headers: HeaderMap) -> Self {
        let ready = Ready::default();
        Self {
            link,
            groups,
            headers,
            watchers: BTreeMap::new(),
            owners: BTreeMap::new(),
            creating: VecDeque::new(),
            last_swapped: FIRST_SWAPPED,
            link_waker: ready.source(STREAM),
            ready,
            is_in_fragments: false,
            progress: Progress::Free,
        }
    }

    pub(super) fn send(&mut self, mut request: RequestUnion, floor: i64) {
        match (&mut request, &self.groups) {
            (RequestUnion::CreateRequest(create), Some(groups)) => {
                let pb::WatchCreateRequest { watch_id, start_revision, .. } = *create;
                let (group, state) =
                    (groups.enter(&self.headers, create), if create.fragment { State::Alone } else { State::Own });
                self.creating.push_back(Creating::New(Box::new(Watcher {
                    watch_id,
                    start_revision,
                    group,
                    cursor: Cursor::default(),
                    state,
                })));
                // The replica refuses a duplicate ID.
                create.watch_id = self.watchers.get(&watch_id).map_or(watch_id, |taken| taken.watch_id);
            }
            (RequestUnion::CancelRequest(cancel), _) => {
                if let Some(watcher) = self.watchers.get_mut(&cancel.watch_id) {
                    // Its progress must not count as reached.
                    if matches!(&self.progress, Progress::Held(_, waiting) if waiting.contains(&cancel.watch_id)) {
                        self.link.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}), 0);
                        self.progress = Progress::Asked;
                    }
                    if matches!(watcher.state, State::Shared(..) | State::Leaving(_) | State::Cancelling) {
                        watcher.state = State::Cancelling
                    } else {
                        watcher.state = State::Alone
                    }
                    cancel.watch_id = watcher.watch_id;
                }
            }
            _ => return self.link.send(request, floor),
        }
        self.link.send(request, floor);
        // With other watchers, the replica may answer late or never.
        if matches!(self.progress, Progress::Asked) {
            self.set_progress(Progress::Free);
        }
    }

    /// Polls for the next response. The watch ID in its head counts, not the one in its bytes.
    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<Parsed, End>> {
        if self.groups.is_none() {
            return self.link.poll_message(cx).map(|message| parsed(message?));
        }
        loop {
            let response = if self.is_in_fragments {
                let message = std::task::ready!(self.link.poll_message(cx))?;
                self.on_response(parsed(message)?)?
            } else {
                match self.ready.next(cx) {
                    None => return Poll::Pending,
                    Some(STREAM) => self.read_link()?,
                    Some(id) => self.read_ring(id),
                }
            };
            if let Some(response) = response {
                return Poll::Ready(Ok(response));
            }
        }
    }

    fn read_link(&mut self) -> Result<Option<Parsed>, End> {
        if matches!(self.progress, Progress::Held(..)) {
            return Ok(None);
        }
        let Poll::Ready(message) = self.link.poll_message(&mut Context::from_waker(&self.link_waker)) else {
            return Ok(None);
        };
        self.link_waker.wake_by_ref();
        self.on_response(parsed(message?)?)
    }

    fn read_ring(&mut self, id: i64) -> Option<Parsed> {
        let watcher = self.watchers.get_mut(&id)?;
        let State::Shared(Subscription { feed, .. }, waker) = &watcher.state else { return None };
        let limit = match &self.progress {
            Progress::Free => i64::MAX,
            Progress::Asked => return None,
            Progress::Held(held, _) => held.1.revision,
        };
        let ring = feed.ring.read();
        let read = ring.read(&mut watcher.cursor, limit);
        let is_read = limit == i64::MAX && ring.is_read(&watcher.cursor);
        drop(ring);
        match (read, &mut self.progress) {
            (Read::Response(message, mut head), _) => {
                if !is_read {
                    waker.wake_by_ref();
                }
                head.watch_id = id;
                return Some((message, head));
            }
            (Read::Through(through), Progress::Held(..)) if through < limit => feed.want(limit),
            (Read::Through(_), Progress::Held(held, waiting)) => {
                watcher.cursor.sent = limit;
                if waiting.remove(&id) && waiting.is_empty() {
                    let held = std::mem::take(&mut **held);
                    self.set_progress(Progress::Free);
                    return Some(held);
                }
            }
            (Read::Through(_), _) => {}
            (Read::Missed(start_revision), _) => {
                watcher.state = State::Leaving(start_revision);
                let own = pb::WatchCreateRequest { start_revision, ..watcher.group.create.clone() };
                self.swap(id, own);
                if limit < i64::MAX {
                    self.ask_again(Progress::Free);
                }
            }
        }
        None
    }

    fn on_response(&mut self, (message, mut head): Parsed) -> Result<Option<Parsed>, End> {
        self.is_in_fragments = head.is_fragment;
        if head.is_progress_of_all() {
            return Ok(self.on_progress((message, head)));
        }
        if head.is_created {
            match self.creating.pop_front() {
                Some(Creating::Swap(id)) => return self.on_swapped(id, &head).map(|()| None),
                Some(Creating::New(watcher)) if !head.is_canceled => {
                    let (id, start) = (watcher.watch_id, watcher.start_revision);
                    self.owners.insert(id, id);
                    self.watchers.insert(id, watcher);
                    // A stream with a watcher in the future gets no progress, and a placeholder would hide that.
                    if start <= head.revision {
                        self.advance(id, || if start == 0 { head.revision } else { start - 1 });
                    }
                }
                _ => {}
            }
            return Ok(Some((message, head)));
        }
        let Some(&id) = self.owners.get(&head.watch_id) else { return Ok(None) };
        if !head.is_canceled {
            self.advance(id, || event_ends(&message, &head).last().map_or(head.revision, |(revision, _)| revision));
        } else if let Some(watcher) = self.watchers.get_mut(&id).filter(|_| head.compact_revision != 0) {
            // Its ID stays in use until the client cancels it.
            watcher.state = State::Alone;
        } else {
            self.owners.remove(&head.watch_id);
            self.watchers.remove(&id);
        }
        head.watch_id = id;
        Ok(Some((message, head)))
    }

    /// Records how far a watcher's own watch has brought it, and lets it join a shared watch that is near.
    fn advance(&mut self, id: i64, sent: impl FnOnce() -> i64) {
        let Some(Watcher { group, cursor, state, .. }) = self.watchers.get_mut(&id).map(Box::as_mut) else { return };
        if matches!(state, State::Joining(_)) {
            cursor.sent = sent();
        } else if matches!(state, State::Own)
            && let Some(feed) = group.feed(|feed| self.link.start_feed(feed, &self.headers, group.create.clone()))
        {
            cursor.sent = sent();
            if feed.ring.read().admits(cursor.sent) {
                *state = State::Joining(feed);
                let filters = vec![FilterType::Noput as i32, FilterType::Nodelete as i32];
                let placeholder =
                    pb::WatchCreateRequest { filters, progress_notify: false, prev_kv: false, ..group.create.clone() };
                self.swap(id, placeholder);
            }
        }
    }

    fn swap(&mut self, id: i64, create: pb::WatchCreateRequest) {
        self.last_swapped += 1;
        self.creating.push_back(Creating::Swap(id));
        self.link
            .send(RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id: self.last_swapped, ..create }), 0);
    }

    fn on_swapped(&mut self, id: i64, created: &ResponseHead) -> Result<(), End> {
        let mut unused = created.watch_id;
        if let Some(watcher) = self.watchers.get_mut(&id)
            && matches!(watcher.state, State::Joining(_) | State::Leaving(_))
        {
            match std::mem::replace(&mut watcher.state, State::Alone) {
                // The token has expired. That doesn't end a running watch.
                State::Joining(_) if created.is_canceled => return Ok(()),
                State::Joining(feed) => {
                    let waker = self.ready.source(id);
                    watcher.cursor = feed.ring.read().cursor(watcher.cursor.sent);
                    watcher.state = State::Shared(feed.subscribe(waker.clone()), waker);
                }
                State::Leaving(start) if !created.is_canceled && start <= created.revision => {
                    watcher.state = State::Own
                }
                _ => return Err((Code::Unavailable as i32, "tailwater: a shared watch has ended; resume it".into())),
            }
            unused = std::mem::replace(&mut watcher.watch_id, created.watch_id);
            self.owners.remove(&unused);
            self.owners.insert(created.watch_id, id);
        }
        if !created.is_canceled {
            self.link.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: unused }), 0);
        }
        Ok(())
    }

    fn on_progress(&mut self, response: Parsed) -> Option<Parsed> {
        let revision = response.1.revision;
        let (mut shared, mut is_passed, mut is_uncovered) = (BTreeSet::new(), false, false);
        for (id, watcher) in &mut self.watchers {
            match watcher.state {
                State::Shared(..) => {
                    shared.insert(*id);
                    is_passed |= watcher.cursor.sent > revision;
                }
                State::Joining(_) => watcher.cursor.sent = watcher.cursor.sent.max(revision),
                State::Leaving(_) | State::Cancelling => is_uncovered = true,
                State::Own | State::Alone => {}
            }
        }
        if is_uncovered || is_passed {
            let is_stable = !is_uncovered && !self.creating.iter().any(|it| matches!(it, Creating::New(_)));
            self.ask_again(if is_stable { Progress::Asked } else { Progress::Free });
        } else if shared.is_empty() {
            self.progress = Progress::Free;
            return Some(response);
        } else {
            self.set_progress(Progress::Held(Box::new(response), shared));
        }
        None
    }

    fn ask_again(&mut self, meanwhile: Progress) {
        self.link.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}), 0);
        self.set_progress(meanwhile);
    }

    fn set_progress(&mut self, progress: Progress) {
        self.progress = progress;
        self.link_waker.wake_by_ref();
        for watcher in self.watchers.values() {
            if let State::Shared(_, waker) = &watcher.state {
                waker.wake_by_ref();
            }
        }
    }
}

#[cfg(test)]
mod tests;
