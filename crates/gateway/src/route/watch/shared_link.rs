//! A stream to a replica, together with the shared watches of its watchers. To the rest of the gateway, this looks like
//! the replica's stream. [`Sharing`] makes the decisions, and this file carries them out.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http::HeaderMap;
use tailwater_rpc::identity::token_of;
use tailwater_rpc::marks::PROGRESS_ON_CLOSE;
use tailwater_rpc::status::Fault;
use tokio::time::Instant;

use super::group::Subscription;
use super::link::{Link, Request};
use super::parsed;
use super::ready::Ready;
use super::sharing::{Action, Sharing};
use crate::route::response::Parsed;

/// A pseudo watch ID for the replica's stream. Real watch IDs are positive.
const STREAM: i64 = 0;

pub(super) struct SharedLink {
    pub(super) link: Link,
    /// `None` if nothing is shared, as with a replica in this process.
    sharing: Option<Sharing>,
    ready: Ready,
    link_waker: Waker,
    /// The watchers that read a shared watch.
    followers: BTreeMap<i64, (Waker, Subscription)>,
    /// Set once the stream has ended. Holds its last responses, and the reason why it ended.
    end: Option<(VecDeque<Parsed>, Fault)>,
}

impl SharedLink {
    pub(super) fn new(link: Link, headers: HeaderMap) -> Self {
        // Don't share watches if the replica requires a valid token for a swap. A watcher that fell behind after its
        // token had expired couldn't swap back to its own watch.
        let may_share = link.knows_forwarder || token_of(&headers).is_none();
        let groups = link.replica.groups.clone().filter(|_| may_share);
        let ready = Ready::default();
        Self {
            link,
            sharing: groups.map(|groups| Sharing::new(groups, headers)),
            link_waker: ready.source(STREAM),
            ready,
            followers: BTreeMap::new(),
            end: None,
        }
    }

    pub(super) fn send(&mut self, request: Request) {
        let Some(sharing) = &mut self.sharing else { return self.link.send(request) };
        sharing.on_request(request);
        self.act();
    }

    /// Polls for the next response. An error means that the stream has ended.
    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<Parsed, Fault>> {
        loop {
            if let Some((last, fault)) = &mut self.end {
                return Poll::Ready(last.pop_front().ok_or_else(|| fault.clone()));
            }
            let Some(sharing) = &mut self.sharing else {
                return self.link.poll_message(cx).map(|message| parsed(message?));
            };
            let response = if sharing.is_in_fragments() {
                let message = ready!(self.link.poll_message(cx));
                self.on_message(message)
            } else {
                match self.ready.next(cx) {
                    None => return Poll::Pending,
                    Some(STREAM) if sharing.is_holding_progress() => None,
                    Some(STREAM) => self.read_link(),
                    Some(id) => sharing.read_ring(id),
                }
            };
            self.act();
            if let Some(response) = response {
                return Poll::Ready(Ok(response));
            }
        }
    }

    fn read_link(&mut self) -> Option<Parsed> {
        let Poll::Ready(message) = self.link.poll_message(&mut Context::from_waker(&self.link_waker)) else {
            return None;
        };
        self.link_waker.wake_by_ref();
        self.on_message(message)
    }

    fn on_message(&mut self, message: Result<Bytes, Fault>) -> Option<Parsed> {
        let sharing = self.sharing.as_mut()?;
        let handled = message.and_then(parsed).and_then(|it| sharing.on_response(it, Instant::now().into_std()));
        handled.unwrap_or_else(|fault| {
            let wants_progress = self.link.has_progress_on_close || sharing.headers().contains_key(PROGRESS_ON_CLOSE);
            self.end = Some((if wants_progress { sharing.last_progress() } else { VecDeque::new() }, fault));
            None
        })
    }

    fn act(&mut self) {
        let Some(sharing) = &mut self.sharing else { return };
        while let Some(action) = sharing.take_action() {
            match action {
                Action::Send(request) => self.link.send(*request),
                Action::Start(feed, group) => feed.start(&self.link, sharing.headers(), group.create.clone()),
                Action::Follow(id, feed) => {
                    let waker = self.ready.source(id);
                    self.followers.insert(id, (waker.clone(), feed.subscribe(waker)));
                }
                Action::Unfollow(id) => drop(self.followers.remove(&id)),
                Action::Read(id) => {
                    if let Some((waker, _)) = self.followers.get(&id) {
                        waker.wake_by_ref();
                    }
                }
                Action::ReadAt { id, revision } => {
                    if let Some((waker, subscription)) = self.followers.get(&id) {
                        subscription.wake_at(revision, waker);
                    }
                }
                Action::ReadAll => {
                    self.link_waker.wake_by_ref();
                    for (waker, _) in self.followers.values() {
                        waker.wake_by_ref();
                    }
                }
            }
        }
    }
}
