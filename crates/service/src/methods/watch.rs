//! The Watch RPC. A single response body both reads the requests and produces the responses.
//!
//! The body only handles a request when the transport has room for a response. So a client that sends without
//! receiving only stalls itself. Only a stream with many watchers has a task and a queue; see [`ReadAhead`].

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::request::Parts;
use prost::Message;
use tailwater_api::cells::WatchFloor;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_create_request::FilterType;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::{FrameError, RequestStream};
use tailwater_api::write::Caller;
use tailwater_fanout::{CreateWatch, WatchControl, WatchFilter, WatchStream};
use tailwater_model::{AuthFacts, KeyRange, Keys, Revision};
use tailwater_rpc::marks::{FIRST_SWAPPED, WatchMarks};
use tailwater_rpc::methods::Method;
use tailwater_rpc::open_watches::{Entered, OpenWatches};
use tailwater_rpc::origin::Via;
use tailwater_rpc::polling::Polling;
use tailwater_rpc::read_ahead::ReadAhead;
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::Fault;
use tailwater_state::{Auth, Right};
use tokio::time::{Instant, Sleep};

use crate::answer::Chunks;
use crate::auth::Credentials;
use crate::server::ApiServer;
use crate::server::stall::for_stream;
use crate::server::tenants::WatchCount;

/// Maximum number of requests read per poll, so that a flood of requests can't delay events.
const REQUESTS_PER_TURN: usize = 64;
/// Delay between attempts to raise the cell's revision to a progress request's floor.
const RAISE_PAUSE: Duration = Duration::from_millis(50);

/// One watch RPC.
pub(crate) struct WatchCall {
    server: ApiServer,
    credentials: Credentials,
    /// The auth state that all watchers were last checked against. An idle stream must not keep an old one in memory.
    checked: Weak<AuthFacts>,
    /// The user that the stream's watchers were authorized for. The token only has to be valid when a watcher is
    /// created.
    caller: Option<Caller>,
    requests: RequestStream<ReadAhead>,
    /// Whether the client has closed its side of the stream. Its watches continue, as in etcd.
    half_closed: bool,
    control: WatchControl,
    count: WatchCount,
    stream: Pin<Box<WatchStream>>,
    /// A request that is waiting for this node to reach the highest position that clients have seen, for the watch
    /// limits, or for its refusal to be due.
    waiting: Option<Waiting>,
    /// Whether the requests come from a node that routes them to this cell, and so may carry floors.
    has_floors: bool,
    /// The highest watch ID that may get its own progress notification before the stream ends. This excludes the
    /// placeholder watches of a gateway that doesn't mark its swaps, because such a gateway would forward a
    /// placeholder's progress ahead of the events from the shared watch.
    last_told_id: i64,
    /// `raising` is a progress request that is waiting for the cell to reach its floor. `progress_floor` is the floor
    /// of the next request.
    raising: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    progress_floor: Option<Revision>,
    /// Whether a progress request has indicated that the stream is about to end.
    is_ending: bool,
    /// `None` on a forwarded stream, where the gateway reports whether its client is polling.
    polling: Option<Polling>,
    /// Whether the next answer to a progress request should start follow-ups: extra progress notifications that are
    /// sent for each new revision, for a short time.
    wants_follow_ups: bool,
    leader: Option<LeaderWatch>,
    /// The error that the server is ending the stream with.
    fault: Option<Fault>,
    _entered: Option<Entered>,
}

struct Waiting {
    reached: Pin<Box<dyn Future<Output = Result<(), Fault>> + Send>>,
    request: Deferred,
}

enum Deferred {
    /// A new watcher, and the ID of the one that it replaces.
    Create(CreateWatch, Option<i64>),
    /// A watcher that is refused, and why.
    Refusal(CreateWatch, String),
    Progress,
}

/// Tracks how long there has been no leader, for streams with the `hasleader` metadata.
#[derive(Default)]
struct LeaderWatch {
    /// A timer that runs while there is no leader.
    patience: Option<Pin<Box<Sleep>>>,
}

impl WatchCall {
    /// Opens the stream.
    pub(crate) fn open(
        server: ApiServer,
        credentials: Credentials,
        body: axum::body::Body,
        requires_leader: bool,
        peer: Option<SocketAddr>,
    ) -> Self {
        let (control, stream) = server.fanout().open_stream(peer);
        // The only watches that a node opens on its own behalf are shared watches. If one breaks, its watchers resume
        // from the revision that it had reached, so send it progress after each compaction.
        if credentials.origin.via == Via::Node {
            control.follow_compactions();
        }
        if requires_leader {
            control.require_leader();
        }
        Self {
            requests: RequestStream::new(ReadAhead::new(body), server.config().message_bytes_max()),
            checked: Arc::downgrade(&server.auth().facts),
            count: WatchCount::new(server.clone(), &credentials),
            server,
            credentials,
            caller: None,
            half_closed: false,
            control,
            stream: Box::pin(stream),
            waiting: None,
            has_floors: false,
            last_told_id: i64::MAX,
            raising: None,
            progress_floor: None,
            is_ending: false,
            polling: Some(Polling::default()),
            wants_follow_ups: false,
            leader: requires_leader.then(LeaderWatch::default),
            fault: None,
            _entered: None,
        }
    }

    /// Records who has opened the stream.
    pub(crate) fn sent_by(self, sender: &Sender, head: &Parts) -> Self {
        let is_forwarded = sender.is_forwarded();
        let last_told_id = if is_forwarded { FIRST_SWAPPED - 1 } else { i64::MAX };
        let polling = self.polling.filter(|_| !is_forwarded);
        let entered = head.extensions.get::<OpenWatches>().map(|open| {
            let can_resume = self.control.resume_check();
            // Only the forwarding node knows which revisions its clients have seen.
            open.enter(move |gets_last_progress| !is_forwarded && can_resume(gets_last_progress))
        });
        Self { has_floors: sender.routed().is_some(), last_told_id, polling, _entered: entered, ..self }
    }

    /// Reads and handles the available requests.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        for _ in 0..REQUESTS_PER_TURN {
            while let Some(waiting) = &mut self.waiting {
                match waiting.reached.as_mut().poll(cx) {
                    Poll::Pending => return Ok(()),
                    Poll::Ready(reached) => reached?,
                }
                match self.waiting.take().map(|waiting| waiting.request) {
                    Some(Deferred::Create(create, replaces)) => self.begin(create, replaces)?,
                    Some(Deferred::Refusal(create, reason)) => self.control.create(create, Some(reason)),
                    Some(Deferred::Progress) => self.progress(),
                    None => {}
                }
            }
            if self.half_closed {
                return Ok(());
            }
            match self.requests.poll_message(cx) {
                Poll::Pending => return Ok(()),
                Poll::Ready(Ok(None)) => self.half_closed = true,
                Poll::Ready(Ok(Some(message))) => self.request(message)?,
                Poll::Ready(Err(FrameError::Transport(_))) => return Err(Fault::WatchCanceled),
                Poll::Ready(Err(error)) => return Err(error.into()),
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn request(&mut self, message: Bytes) -> Result<(), Fault> {
        self.server.calls().received(Method::Watch, message.len());
        let floor = if self.has_floors { WatchFloor::decode(&message[..]).map_or(0, |told| told.floor) } else { 0 };
        let marks = WatchMarks::of(&message);
        if marks.is_last && marks.is_only_for_notified {
            self.control.notify_progress();
            return Ok(());
        }
        self.is_ending |= marks.is_last;
        if let Some(told) = marks.token_use {
            self.credentials.on_token_use(told);
        }
        if marks.replaces.is_some() {
            self.last_told_id = i64::MAX;
        }
        if marks.is_further_leg && self.has_floors {
            self.count.count_elsewhere();
        }
        let request = pb::WatchRequest::decode(message).map_err(|error| Fault::malformed_in_stream(&error))?;
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request, Revision(floor), marks.replaces)?,
            Some(RequestUnion::CancelRequest(request)) => {
                self.control.cancel(request.watch_id);
                self.count.on_cancel(request.watch_id);
            }
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress(Revision(floor), marks),
            // Possibly a request type from a newer client. etcd ignores these too.
            None => {}
        }
        Ok(())
    }

    fn request_progress(&mut self, floor: Revision, marks: WatchMarks) {
        self.wants_follow_ups |= match &mut self.polling {
            Some(polling) => {
                polling.on_request(Instant::now().into_std()) && self.control.is_one_with_progress_notify()
            }
            None => marks.wants_follow_ups,
        };
        let answered = self.server.answered();
        if floor != Revision(0) {
            self.progress_floor = self.progress_floor.max(Some(floor));
        } else if self.is_ending || self.server.is_visible(answered) {
            self.progress();
        } else {
            // As in etcd, the answer covers every write that this node has acknowledged. If the wait times out,
            // reporting an older revision is still correct.
            let server = self.server.clone();
            let reached = Box::pin(for_stream(async move { server.reach(answered).await.or(Ok(())) }));
            self.waiting = Some(Waiting { reached, request: Deferred::Progress });
        }
    }

    fn progress(&mut self) {
        if std::mem::take(&mut self.wants_follow_ups) {
            self.control.follow_up();
        }
        if self.is_ending { self.control.last_progress(self.last_told_id) } else { self.control.progress() }
    }

    /// Answers progress requests once the cell has reached their floor. The routing node is waiting for the response,
    /// so this keeps retrying until the cell has a leader.
    fn poll_floors(&mut self, cx: &mut Context<'_>) {
        loop {
            if let Some(raising) = &mut self.raising {
                let Poll::Ready(()) = raising.as_mut().poll(cx) else { return };
                self.raising = None;
                self.progress();
            }
            let Some(floor) = self.progress_floor.take() else { return };
            let server = self.server.clone();
            self.raising = Some(Box::pin(async move {
                for_stream(server.reach(server.answered())).await.ok();
                while server.raise(floor).await.is_err() {
                    tokio::time::sleep(RAISE_PAUSE).await;
                }
            }));
        }
    }

    fn create(&mut self, request: pb::WatchCreateRequest, floor: Revision, replaces: Option<i64>) -> Result<(), Fault> {
        let create = decode_create(request);
        let answered = self.server.answered();
        if self.server.is_visible(answered) && floor == Revision(0) && !self.server.lacks_watch_limits() {
            return self.begin(create, replaces);
        }
        let server = self.server.clone();
        let reached = Box::pin(for_stream(async move {
            server.reach(answered).await?;
            if server.lacks_watch_limits() {
                server.learn_watch_limits().await;
            }
            server.raise(floor).await
        }));
        self.waiting = Some(Waiting { reached, request: Deferred::Create(create, replaces) });
        Ok(())
    }

    /// Starts a watcher if the client currently has permission to read its range.
    fn begin(&mut self, create: CreateWatch, replaces: Option<i64>) -> Result<(), Fault> {
        self.recheck();
        let (key, range_end) = create.range.to_etcd();
        self.server.check_cell(Keys::Range(&key, &range_end), None)?;
        if let Some(old) = replaces.filter(|&watch_id| self.may_swap(watch_id, &create.range)) {
            self.count.on_swap(old, create.watch_id);
            self.control.create(create, None);
            return Ok(());
        }
        let may = |rules: &Auth, caller: &Caller| rules.check_range(caller, Right::Read, &key, &range_end);
        let authorized = self.server.authorize_here(&self.credentials, may).map(|(caller, _)| {
            if !caller.user.is_empty() && self.caller.as_ref().is_none_or(|known| known.user != caller.user) {
                self.control.set_user(&caller.user);
            }
            &*self.caller.insert(caller)
        });
        self.count.set(self.control.watchers());
        match self.count.admit(&self.credentials, &create, authorized)? {
            Some((reason, pause)) if !pause.is_zero() => {
                let reached = Box::pin(tokio::time::sleep(pause).map(Ok));
                self.waiting = Some(Waiting { reached, request: Deferred::Refusal(create, reason) });
            }
            denied => self.control.create(create, denied.map(|(reason, _)| reason)),
        }
        Ok(())
    }

    /// Whether a gateway may replace a watcher without a valid token. The old watcher must still be running, which
    /// proves that its user may still read the range. The new watcher belongs to the same user, since a stream has only
    /// one user.
    fn may_swap(&self, watch_id: i64, range: &KeyRange) -> bool {
        self.credentials.origin.via != Via::Direct && self.control.is_watching(watch_id, range)
    }

    /// Cancels watchers that have lost read permission, before they receive more events. Uses the auth state that is
    /// currently visible on this node. etcd lets such watchers continue.
    fn recheck(&mut self) {
        if std::ptr::eq(self.checked.as_ptr(), Arc::as_ptr(&self.server.fanout().peek().auth)) {
            return;
        }
        let view = self.server.auth();
        self.checked = Arc::downgrade(&view.facts);
        let Some(caller) = &mut self.caller else { return };
        let rules = &view.rules;
        let was_anonymous = caller.user.is_empty();
        self.server.refresh_caller(&view, &self.credentials, caller);
        if was_anonymous {
            self.control.set_user(&caller.user);
        }
        self.control.deny(&|range| {
            let (key, range_end) = range.to_etcd();
            let checked = rules.check_range(caller, Right::Read, &key, &range_end);
            checked.err().map(|error| Fault::from(error).in_band())
        });
    }

    fn poll_leader(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        let Some(leader) = &mut self.leader else { return Ok(()) };
        // The fanout wakes this stream when the leader changes.
        if self.server.fanout().peek().leader.is_some() {
            leader.patience = None;
            return Ok(());
        }
        let patience = self.server.leaderless_patience();
        if leader.patience.get_or_insert_with(|| Box::pin(tokio::time::sleep(patience))).as_mut().poll(cx).is_ready() {
            self.control.end_without_leader();
            return Err(Fault::NoLeader);
        }
        Ok(())
    }
}

impl Chunks for WatchCall {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Err(fault) = self.poll_requests(cx).and_then(|()| self.poll_leader(cx)) {
            self.fault = Some(fault);
            return Poll::Ready(None);
        }
        self.poll_floors(cx);
        self.recheck();
        let watchers = self.control.watchers();
        self.count.set(watchers);
        self.requests.body_mut().set_watchers(watchers);
        self.stream.as_mut().poll_next(cx)
    }

    fn status(&self) -> (i32, String) {
        match &self.fault {
            Some(fault) => (fault.status().0 as i32, fault.status().1.to_owned()),
            None => self.stream.status(),
        }
    }
}

/// Converts a create request from its wire form. An empty key means the lowest possible key.
pub fn decode_create(request: pb::WatchCreateRequest) -> CreateWatch {
    let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
    let has = |kind: FilterType| request.filters.contains(&(kind as i32));
    CreateWatch {
        range: KeyRange::from_etcd(key, request.range_end),
        start: Revision(request.start_revision),
        progress_notify: request.progress_notify,
        filter: WatchFilter { no_put: has(FilterType::Noput), no_delete: has(FilterType::Nodelete) },
        prev_kv: request.prev_kv,
        watch_id: request.watch_id,
        fragment: request.fragment,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_create_request_is_decoded_as_etcd_reads_it() {
        let create = decode_create(pb::WatchCreateRequest {
            range_end: vec![0].into(),
            filters: vec![FilterType::Nodelete as i32, 9],
            start_revision: -4,
            watch_id: 3,
            ..Default::default()
        });
        assert_eq!(create.range, KeyRange::From(vec![0].into()));
        assert_eq!(create.filter, WatchFilter { no_put: false, no_delete: true });
        assert_eq!((create.start, create.watch_id), (Revision(-4), 3));
    }
}
