//! Serves a client's watch stream by opening one upstream stream to each replica that the client's watchers need.
//!
//! A single response body reads the client's requests and the replicas' responses, one message at a time and only when
//! the client has room. Each of the client's watch IDs maps to an ID that we choose for the replica's stream, so IDs
//! from different replicas never collide.
//!
//! All guarantees that clients rely on are preserved:
//!
//! * Create responses arrive in request order. A create request is only sent to a different replica once all earlier
//!   ones have been answered.
//! * The fragments of a response are contiguous.
//! * A progress notification is correct for every watcher that it covers (see `progress`).
//!
//! A watcher without a start revision gets the writes that follow its request on the connection (see `overtaking`).
//!
//! Identical watchers, across all streams, get their events from one watch at the replica (see `sharing`).
//!
//! A watcher whose range spans several cells has its own streams, and their events are merged (see `merge`).
//!
//! When a replica's stream ends, the client's stream ends with the same status, and the client resumes (see `closing`).

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::Frame;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::{self, RequestStream};
use tailwater_model::{KeyRange, Slot};
use tailwater_rpc::marks::WatchMarks;
use tailwater_rpc::open_watches::OpenWatches;
use tailwater_rpc::origin::Origin;
use tailwater_rpc::read_ahead::ReadAhead;
use tailwater_rpc::status::{Code, Fault};
use tokio_stream::Stream as _;
use tokio_stream::wrappers::WatchStream;

use super::Forwarder;
use super::cells::Client;
use super::response::{Parsed, ResponseHead, with_id};

mod arrivals;
mod closing;
mod create;
mod feeding;
mod group;
mod link;
mod merge;
mod missed;
mod overtaking;
mod progress;
mod ready;
mod resume_points;
mod ring;
mod shared_link;
mod sharing;

use arrivals::{Arrival, Arrivals};
use closing::Closing;
pub(super) use group::Groups;
use link::{Link, Request};
use merge::Merge;
use missed::Starting;
use overtaking::NewWatch;
pub(crate) use overtaking::{LaterWrite, WatchingConnections};
use progress::{Answer, Progress};
use ready::Ready;
use resume_points::{ResumePoint, ResumePoints};
use shared_link::SharedLink;

/// Maximum number of requests read per poll, so that a flood of requests can't delay events.
const REQUESTS_PER_TURN: usize = 64;

/// Opens the client's stream. No replica is contacted until the first request arrives. `cells` is set in a multi-cell
/// cluster.
pub(super) fn open(
    forwarder: &Forwarder,
    cells: Option<Client>,
    headers: HeaderMap,
    open_watches: Option<&OpenWatches>,
    body: Body,
) -> Response<Body> {
    let fanout = || Some(forwarder.server_here()?.fanout().clone());
    let ready = Ready::default();
    let waker = ready.source(0);
    let connection = forwarder.watching_connections().enter(Origin::named(&headers).peer);
    let requests = RequestStream::new(ReadAhead::new(body), forwarder.message_bytes_max());
    let client = Arrivals::new(requests, connection, waker.clone());
    let control = (ready, waker);
    let watch = WatchBody {
        forwarder: forwarder.clone(),
        cells,
        is_admitted: false,
        header: None,
        headers,
        client,
        new_watch: None,
        deferred: None,
        step: None,
        reached: Vec::new(),
        control,
        upstreams: Vec::new(),
        watches: BTreeMap::new(),
        pending: VecDeque::new(),
        pending_at: 0,
        id_to_assign: 0,
        id_to_use: 1,
        turn: 0,
        unfinished: None,
        progress: Progress::default(),
        resume_points: open_watches.map(|open| ResumePoints::enter(open, fanout())),
        out: VecDeque::new(),
        serving: WatchStream::new(forwarder.shared.serving.subscribe()),
        closing: None,
        end: None,
        is_done: false,
    };
    let mut response = Response::new(Body::new(watch));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Where an upstream's responses come from.
enum Lane {
    /// A replica of this cell, which serves any number of watchers.
    Replica(Slot, Box<SharedLink>),
    /// Several cells, for one watcher at a time.
    Cells(Box<Merge>),
}

/// A source of responses, and its watchers.
struct Upstream {
    lane: Lane,
    /// Maps our watch IDs to the client's.
    ids: BTreeMap<i64, i64>,
    /// Like `ids`, for watchers ended by a compaction. As in etcd, they keep their IDs until the client cancels them.
    ended: BTreeMap<i64, i64>,
    /// The replica's latest progress, kept until the other replicas have responded too.
    progress: Option<Answer>,
    /// Whether the upstream's stream has ended.
    has_ended: bool,
    /// The responses that replace a create response. The lane isn't read until they have been sent.
    held: Option<BoxStream<'static, Parsed>>,
}

/// A create request that is waiting for the replica's response.
struct Pending {
    /// The ID that the client chose, or 0 to assign the next free ID.
    wanted: i64,
    /// The ID that we chose, or `None` if the request is only forwarded so that the replica can reject it.
    used: Option<i64>,
    progress_notify: bool,
    resume_point: Option<Box<ResumePoint>>,
    /// Set while a write may have overtaken the request.
    starting: Option<Starting>,
}

/// An asynchronous step that must finish before the next request is handled.
type Step = Pin<Box<dyn Future<Output = Result<Done, Fault>> + Send>>;

/// The result of a step.
enum Done {
    Opened(Lane),
    Reached(usize, u64),
    /// The cells have been queried about the deferred create request's start revision.
    Admitted,
    /// The deferred create request's range was frozen, and there is a newer table now.
    Thawed,
}

/// The outcome of trying to handle a request.
enum Turn {
    Done,
    /// The request must wait for a `Step` to finish, for room in a queue, or for outstanding responses.
    Later(RequestUnion),
}

struct WatchBody {
    forwarder: Forwarder,
    cells: Option<Client>,
    /// Whether the deferred create request no longer needs to wait for [`Done::Admitted`].
    is_admitted: bool,
    /// The header of the last create response, if `cells` is set.
    header: Option<pb::ResponseHeader>,
    headers: HeaderMap,
    client: Arrivals,
    /// Set if the current request creates a watch without a start revision.
    new_watch: Option<Arc<NewWatch>>,
    /// A request that couldn't be handled yet.
    deferred: Option<RequestUnion>,
    step: Option<Step>,
    /// The upstreams that have caught up since the deferred request arrived.
    reached: Vec<usize>,
    /// Signals that the client has sent something, or that the node is draining. Most wake-ups are for events.
    control: (Ready, Waker),
    upstreams: Vec<Upstream>,
    /// Maps each of the client's watch IDs to an upstream index and our ID on that upstream.
    watches: BTreeMap<i64, (usize, i64)>,
    /// Outstanding create requests, all on the upstream at `pending_at`.
    pending: VecDeque<Pending>,
    pending_at: usize,
    id_to_assign: i64,
    id_to_use: i64,
    /// Index of the upstream to poll first.
    turn: usize,
    /// Index of the upstream that is in the middle of a fragmented response.
    unfinished: Option<usize>,
    progress: Progress,
    resume_points: Option<ResumePoints>,
    out: VecDeque<Bytes>,
    serving: WatchStream<bool>,
    closing: Option<Closing>,
    end: Option<Fault>,
    is_done: bool,
}

impl WatchBody {
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        self.client.set_watchers(self.watches.len() + self.pending.len());
        self.client.read();
        for _ in 0..REQUESTS_PER_TURN {
            if let Some(step) = &mut self.step {
                let Poll::Ready(done) = step.as_mut().poll(cx) else { return Ok(()) };
                self.step = None;
                match done? {
                    Done::Opened(lane) => self.upstreams.push(Upstream::new(lane)),
                    Done::Reached(at, position) => {
                        if let Lane::Replica(_, sharing) = &mut self.upstreams[at].lane {
                            sharing.link.reached = sharing.link.reached.max(position);
                            self.reached.push(at);
                        }
                    }
                    Done::Admitted => self.is_admitted = true,
                    Done::Thawed => {}
                }
            }
            let request = match self.deferred.take() {
                Some(request) => request,
                None if std::mem::take(&mut self.progress.is_due) => {
                    RequestUnion::ProgressRequest(pb::WatchProgressRequest {})
                }
                None => match self.next_request()? {
                    Some(request) => request,
                    None => return Ok(()),
                },
            };
            if let Turn::Later(request) = self.request(request, cx) {
                self.deferred = Some(request);
                if self.step.is_none() {
                    return Ok(());
                }
            } else {
                self.reached.clear();
                self.new_watch = None;
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Returns the client's next request, if one is available.
    fn next_request(&mut self) -> Result<Option<RequestUnion>, Fault> {
        while let Some(Arrival { request, marks, new_watch, .. }) = self.client.next()? {
            self.new_watch = new_watch;
            self.progress.is_last |= marks.is_last;
            self.progress.is_only_for_notified |= marks.is_last && marks.is_only_for_notified;
            if let Some(request) = request {
                if matches!(request, RequestUnion::ProgressRequest(_)) {
                    self.progress.on_client_request();
                }
                return Ok(Some(request));
            }
        }
        Ok(None)
    }

    fn request(&mut self, request: RequestUnion, cx: &Context<'_>) -> Turn {
        match request {
            RequestUnion::CreateRequest(create) => self.create(create, cx),
            RequestUnion::CancelRequest(cancel) => self.cancel(cancel, cx),
            RequestUnion::ProgressRequest(_) => self.ask_progress(cx),
        }
    }

    /// Starts waiting for a replica that may be missing a write that this node has acknowledged. Returns whether a wait
    /// was started.
    fn must_reach(&mut self, at: usize) -> bool {
        let Lane::Replica(_, sharing) = &self.upstreams[at].lane else { return false };
        let must = sharing.link.may_lag() && !self.reached.contains(&at);
        if must {
            let reached = sharing.link.reach(self.headers.clone());
            self.step = Some(Box::pin(async move { Ok(Done::Reached(at, reached.await?)) }));
        }
        must
    }

    fn cancel(&mut self, cancel: pb::WatchCancelRequest, cx: &Context<'_>) -> Turn {
        let Some(&(at, watch_id)) = self.watches.get(&cancel.watch_id) else {
            // The ID may belong to a create request that is still pending.
            let is_known = self.pending.is_empty();
            return if is_known { Turn::Done } else { Turn::Later(RequestUnion::CancelRequest(cancel)) };
        };
        if self.must_reach(at) || !self.upstreams[at].has_room(cx) {
            return Turn::Later(RequestUnion::CancelRequest(cancel));
        }
        self.send(at, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        Turn::Done
    }

    fn send(&mut self, at: usize, request: RequestUnion) {
        if matches!(request, RequestUnion::CreateRequest(_)) {
            self.forwarder.token_uses().on_forwarded(&self.headers);
        }
        let seen = self.cells.as_ref().map_or(0, |client| client.seen().get().0);
        let floor = match &request {
            // Any write made after the watcher is created must get a revision that the watcher will see.
            RequestUnion::CreateRequest(create) if create.start_revision != 0 => {
                seen.min(create.start_revision.max(1) - 1)
            }
            RequestUnion::CreateRequest(_) | RequestUnion::ProgressRequest(_) => seen,
            RequestUnion::CancelRequest(_) => 0,
        };
        let marks = match request {
            RequestUnion::ProgressRequest(_) => self.take_progress_marks(),
            RequestUnion::CreateRequest(_) | RequestUnion::CancelRequest(_) => WatchMarks::default(),
        };
        let request = Request { request, floor, marks };
        match &mut self.upstreams[at].lane {
            Lane::Replica(_, sharing) => sharing.send(request),
            Lane::Cells(merge) => merge.send(request),
        }
    }

    /// Handles one message from any replica. Returns false if no message is available.
    fn poll_upstreams(&mut self, cx: &mut Context<'_>) -> Result<bool, Fault> {
        let count = self.upstreams.len();
        let first = self.unfinished.unwrap_or(self.turn);
        let looked_at = if self.unfinished.is_some() { 1 } else { count };
        for at in (0..looked_at).map(|step| (first + step) % count) {
            match self.upstreams[at].poll_message(cx) {
                Poll::Pending => {}
                Poll::Ready(Err(fault)) => {
                    self.on_upstream_end(at, fault)?;
                    return Ok(true);
                }
                Poll::Ready(Ok(message)) => {
                    self.turn = (at + 1) % count;
                    self.response(at, message)?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn response(&mut self, at: usize, (ref message, head): Parsed) -> Result<(), Fault> {
        if head.is_progress_of_all() {
            self.progress_of(at, &head, message);
            return Ok(());
        }
        if head.is_created {
            return self.created(at, &head, message);
        }
        let Upstream { ids, ended, .. } = &self.upstreams[at];
        let Some(&watch_id) = ids.get(&head.watch_id).or_else(|| ended.get(&head.watch_id)) else { return Ok(()) };
        if let Some(answer) = &mut self.upstreams[at].progress {
            answer.passed.insert(watch_id);
        }
        self.emit(message, &head, watch_id);
        self.unfinished = head.is_fragment.then_some(at);
        if head.is_canceled {
            let Upstream { ids, ended, .. } = &mut self.upstreams[at];
            ids.remove(&head.watch_id);
            self.progress.notified.remove(&watch_id);
            if head.compact_revision == 0 {
                ended.remove(&head.watch_id);
                self.watches.remove(&watch_id);
            } else {
                ended.insert(head.watch_id, watch_id);
            }
        }
        Ok(())
    }

    fn emit(&mut self, message: &Bytes, head: &ResponseHead, watch_id: i64) {
        // The last fragment of a response may have no events either.
        if self.unfinished.is_none() && self.progress.is_unwanted(message, head, watch_id) {
            return;
        }
        if let Some(points) = &self.resume_points {
            points.on_response(message, head, watch_id);
        }
        self.progress.told = self.progress.told.max(head.revision);
        if let Some(client) = &self.cells {
            client.seen().raise(head.revision);
        }
        self.out.extend(with_id(message, head, watch_id).into_iter().flatten());
    }

    fn poll_drained(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        while let Poll::Ready(serving) = Pin::new(&mut self.serving).poll_next(cx) {
            if serving != Some(true) {
                return Err(Fault::Stopped);
            }
        }
        Ok(())
    }

    /// Polls until `out` has data or the stream ends.
    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        loop {
            if let Some(closing) = &mut self.closing {
                closing.check(cx)?;
            } else if self.control.0.next(cx).is_some() || self.deferred.is_some() || self.progress.is_due {
                let waker = self.control.1.clone();
                self.poll_drained(&mut Context::from_waker(&waker))?;
                self.poll_requests(&mut Context::from_waker(&waker))?;
                self.control.0.wake_when_ready(cx);
            }
            let is_moved = self.poll_upstreams(cx)?;
            if !self.out.is_empty() {
                return Poll::Ready(Ok(()));
            }
            if !is_moved {
                return Poll::Pending;
            }
        }
    }
}

impl http_body::Body for WatchBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::convert::Infallible>>> {
        if self.is_done {
            return Poll::Ready(None);
        }
        if self.out.is_empty() && self.end.is_none() {
            match self.poll_out(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(end)) => self.end = Some(end),
            }
        }
        if let Some(piece) = self.out.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let fault = self.end.take().unwrap_or(Fault::Stopped);
        let (code, text) = fault.status();
        self.is_done = true;
        self.upstreams.clear();
        Poll::Ready(Some(Ok(Frame::trailers(grpc::trailers(code as i32, text)))))
    }
}

impl Upstream {
    fn new(lane: Lane) -> Self {
        Self { lane, ids: BTreeMap::new(), ended: BTreeMap::new(), progress: None, has_ended: false, held: None }
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Parsed, Fault>> {
        if let Some(held) = &mut self.held {
            match ready!(held.as_mut().poll_next(cx)) {
                Some(response) => return Poll::Ready(Ok(response)),
                None => self.held = None,
            }
        }
        match &mut self.lane {
            _ if self.has_ended => Poll::Pending,
            Lane::Replica(_, sharing) => sharing.poll_response(cx),
            Lane::Cells(merge) => merge.poll_message(cx).map(|message| parsed(message?)),
        }
    }

    fn has_room(&self, cx: &Context<'_>) -> bool {
        match &self.lane {
            Lane::Replica(_, sharing) => sharing.link.requests.has_room(cx),
            Lane::Cells(_) => true,
        }
    }
}

/// Returns the watched range. An empty key means the lowest possible key.
fn range_of(create: &pb::WatchCreateRequest) -> KeyRange {
    let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
    KeyRange::from_etcd(key, create.range_end.clone())
}

fn parsed(message: Bytes) -> Result<Parsed, Fault> {
    let malformed = || Fault::Other(Code::Internal, "tailwater: the replica sent a malformed watch response".into());
    ResponseHead::parse(&message).map(|head| (message, head)).ok_or_else(malformed)
}
