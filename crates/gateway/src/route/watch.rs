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
//! When a replica's stream ends, the client's stream ends with the same status, and the client resumes.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::{Body as _, Frame};
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::{self, FrameDecoder, FrameError, RequestStream};
use tailwater_api::health::HealthCheckRequest;
use tailwater_model::KeyRange;
use tokio_stream::Stream as _;
use tokio_stream::wrappers::WatchStream;

use super::replica::{ActiveCall, Replica};
use super::requests::{RequestSender, channel};
use super::response::{ResponseHead, with_id};
use super::{ATTEMPTS_MAX, Forwarder, WATCH, is_elsewhere, no_replica};
use crate::body::framed;
use crate::status::{Code, Fault};

mod progress;

use progress::Progress;

/// Maximum number of requests read per poll, so that a flood of requests can't delay events.
const REQUESTS_PER_TURN: usize = 64;
/// Maximum size of a response from a replica. It is large because a revision is never split.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// The method used to wait until a replica reaches a position. It needs no credentials, which matters because a stream
/// may outlive its token.
const CHECK: &str = "/grpc.health.v1.Health/Check";

/// The gRPC code and message that end a stream.
type End = (i32, String);

/// Opens the client's stream. No replica is contacted until the first request arrives.
pub(super) fn open(forwarder: &Forwarder, headers: HeaderMap, body: Body) -> Response<Body> {
    let watch = WatchBody {
        forwarder: forwarder.clone(),
        headers,
        client: RequestStream::new(body, forwarder.shared.message_bytes_max),
        is_half_closed: false,
        deferred: None,
        step: None,
        upstreams: Vec::new(),
        watches: BTreeMap::new(),
        pending: VecDeque::new(),
        pending_at: 0,
        id_to_assign: 0,
        id_to_use: 1,
        turn: 0,
        unfinished: None,
        progress: Progress::default(),
        out: VecDeque::new(),
        serving: WatchStream::new(forwarder.shared.serving.subscribe()),
        end: None,
        is_done: false,
    };
    let mut response = Response::new(Body::new(watch));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// A stream to one replica.
struct Upstream {
    replica: Arc<Replica>,
    requests: RequestSender,
    body: Body,
    decoder: FrameDecoder,
    /// Maps our watch IDs to the client's.
    ids: BTreeMap<i64, i64>,
    /// Like `ids`, for watchers ended by a compaction. As in etcd, they keep their IDs until the client cancels them.
    ended: BTreeMap<i64, i64>,
    /// The replica's latest progress revision and response, kept until the other replicas have responded too.
    progress: Option<(i64, Bytes)>,
    /// The highest position that the replica is known to have reached.
    reached: u64,
    _call: ActiveCall,
}

/// A create request that is waiting for the replica's response.
struct Pending {
    /// The ID that the client chose, or 0 to assign the next free ID.
    wanted: i64,
    /// The ID that we chose, or `None` if the request is only forwarded so that the replica can reject it.
    used: Option<i64>,
}

/// An asynchronous step that must finish before the next request is handled.
type Step = Pin<Box<dyn Future<Output = Result<Done, End>> + Send>>;

/// The result of a step.
enum Done {
    Opened(Box<Upstream>),
    Reached(usize, u64),
}

/// The outcome of trying to handle a request.
enum Turn {
    Done,
    /// The request must wait for a `Step` to finish, for room in a queue, or for outstanding responses.
    Later(RequestUnion),
}

struct WatchBody {
    forwarder: Forwarder,
    headers: HeaderMap,
    client: RequestStream<Body>,
    is_half_closed: bool,
    /// A request that couldn't be handled yet.
    deferred: Option<RequestUnion>,
    step: Option<Step>,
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
    out: VecDeque<Bytes>,
    serving: WatchStream<bool>,
    end: Option<End>,
    is_done: bool,
}

impl WatchBody {
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        for _ in 0..REQUESTS_PER_TURN {
            if let Some(step) = &mut self.step {
                let Poll::Ready(done) = step.as_mut().poll(cx) else { return Ok(()) };
                self.step = None;
                match done? {
                    Done::Opened(upstream) => self.upstreams.push(*upstream),
                    Done::Reached(at, position) => {
                        self.upstreams[at].reached = self.upstreams[at].reached.max(position);
                    }
                }
            }
            let request = match self.deferred.take() {
                Some(request) => request,
                None if std::mem::take(&mut self.progress.is_due) => {
                    RequestUnion::ProgressRequest(pb::WatchProgressRequest {})
                }
                None => match self.poll_client(cx)? {
                    Some(request) => request,
                    None => return Ok(()),
                },
            };
            if let Turn::Later(request) = self.request(request, cx) {
                self.deferred = Some(request);
                if self.step.is_none() {
                    return Ok(());
                }
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Returns the client's next request, if one is available.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Result<Option<RequestUnion>, End> {
        while !self.is_half_closed {
            let message = match self.client.poll_message(cx) {
                Poll::Pending => return Ok(None),
                Poll::Ready(Ok(None)) => {
                    // Watches continue after a half-close, as in etcd.
                    self.is_half_closed = true;
                    return Ok(None);
                }
                Poll::Ready(Ok(Some(message))) => message,
                Poll::Ready(Err(FrameError::Transport(_))) => return Err(end_of(&Fault::WatchCanceled)),
                Poll::Ready(Err(error)) => return Err(end_of(&error.into())),
            };
            let request = pb::WatchRequest::decode(message);
            let request = request.map_err(|error| end_of(&Fault::malformed_in_stream(&error)))?;
            if let Some(request) = request.request_union {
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

    fn create(&mut self, create: pb::WatchCreateRequest, cx: &Context<'_>) -> Turn {
        let later = |create| Turn::Later(RequestUnion::CreateRequest(create));
        if create.watch_id != 0 && !self.pending.is_empty() {
            // We only know whether the ID is free once the pending creates have completed.
            return later(create);
        }
        let taken = self.watches.get(&create.watch_id).copied().filter(|_| create.watch_id != 0);
        let at = match taken {
            Some((at, _)) => at,
            None => match self.upstream_for(&create) {
                Some(at) => at,
                None => return later(create),
            },
        };
        if !self.pending.is_empty() && self.pending_at != at {
            return later(create);
        }
        let answered = self.forwarder.shared.answered.place().position.0;
        if self.upstreams[at].reached < answered {
            self.step = Some(self.reach(at));
            return later(create);
        }
        if !self.upstreams[at].requests.has_room(cx) {
            return later(create);
        }
        let used = match taken {
            // Send the duplicate ID, so that the replica rejects it with its own error message.
            Some((_, used)) => used,
            None => {
                self.id_to_use += 1;
                self.id_to_use - 1
            }
        };
        self.pending.push_back(Pending { wanted: create.watch_id, used: taken.is_none().then_some(used) });
        self.pending_at = at;
        let mut create = pb::WatchCreateRequest { watch_id: used, ..create };
        if !self.upstreams[at].replica.covers(&[range_of(&create)]) {
            // The request must be rejected for its duplicate ID, not for a range that the replica doesn't hold.
            (create.key, create.range_end) = (self.upstreams[at].replica.a_key(), Bytes::new());
        }
        self.send(at, RequestUnion::CreateRequest(create));
        Turn::Done
    }

    /// Returns the index of the upstream stream for a new watcher. If no stream is suitable, starts opening one and
    /// returns `None`.
    fn upstream_for(&mut self, create: &pb::WatchCreateRequest) -> Option<usize> {
        let range = range_of(create);
        let covers = |upstream: &Upstream| upstream.replica.covers(std::slice::from_ref(&range));
        let found = self.upstreams.iter().position(covers);
        if found.is_none() {
            self.step = Some(self.open_upstream(vec![range]));
        }
        found
    }

    fn cancel(&mut self, cancel: pb::WatchCancelRequest, cx: &Context<'_>) -> Turn {
        let Some(&(at, watch_id)) = self.watches.get(&cancel.watch_id) else {
            // The ID may belong to a pending create.
            let is_known = self.pending.is_empty();
            return if is_known { Turn::Done } else { Turn::Later(RequestUnion::CancelRequest(cancel)) };
        };
        if !self.upstreams[at].requests.has_room(cx) {
            return Turn::Later(RequestUnion::CancelRequest(cancel));
        }
        self.send(at, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        Turn::Done
    }

    fn send(&self, at: usize, request: RequestUnion) {
        self.upstreams[at].requests.send(framed(&pb::WatchRequest { request_union: Some(request) }));
    }

    /// Opens a stream to a replica that covers these ranges.
    fn open_upstream(&self, ranges: Vec<KeyRange>) -> Step {
        let (forwarder, headers) = (self.forwarder.clone(), self.headers.clone());
        Box::pin(async move {
            let mut asked = Vec::new();
            let mut last = end_of(&no_replica());
            while asked.len() < ATTEMPTS_MAX {
                let Some(replica) = forwarder.pick(&ranges, &asked) else { break };
                asked.push(replica.id());
                let (requests, body) = channel();
                let mut call = match replica.call(forwarder.request(WATCH, &headers, Body::new(body))).await {
                    Ok(call) => call,
                    Err(fault @ Fault::DeadlineExceeded) => return Err(end_of(&fault)),
                    Err(fault) => {
                        last = end_of(&fault);
                        continue;
                    }
                };
                if let Some(end) = status_of(call.response.headers()) {
                    last = end;
                    if is_elsewhere(call.response.headers()) {
                        continue;
                    }
                    return Err(last);
                }
                let shown = forwarder.shared.answered.remember(call.response.headers_mut());
                return Ok(Done::Opened(Box::new(Upstream {
                    replica,
                    requests,
                    body: call.response.into_body(),
                    decoder: FrameDecoder::new(RESPONSE_BYTES_MAX),
                    ids: BTreeMap::new(),
                    ended: BTreeMap::new(),
                    progress: None,
                    reached: shown.map_or(0, |shown| shown.position.0),
                    _call: call.guard,
                })));
            }
            Err(last)
        })
    }

    /// Waits until the replica reaches the highest position served so far. A watcher without a start revision must not
    /// start before that position.
    fn reach(&self, at: usize) -> Step {
        let replica = Arc::clone(&self.upstreams[at].replica);
        let (forwarder, headers) = (self.forwarder.clone(), self.headers.clone());
        let body = Body::from(framed(&HealthCheckRequest::default()));
        Box::pin(async move {
            let wanted = forwarder.shared.answered.place();
            let mut call =
                replica.call(forwarder.request(CHECK, &headers, body)).await.map_err(|fault| end_of(&fault))?;
            if let Some(end) = status_of(call.response.headers()).filter(|(code, _)| *code != 0) {
                return Err(end);
            }
            let shown = forwarder.shared.answered.remember(call.response.headers_mut());
            // A replica in another history has nothing to wait for, so count the position as reached.
            Ok(Done::Reached(at, shown.map_or(0, |shown| shown.position.0).max(wanted.position.0)))
        })
    }

    /// Handles one message from any replica. Returns false if no message is available.
    fn poll_upstreams(&mut self, cx: &mut Context<'_>) -> Result<bool, End> {
        let count = self.upstreams.len();
        let first = self.unfinished.unwrap_or(self.turn);
        let looked_at = if self.unfinished.is_some() { 1 } else { count };
        for at in (0..looked_at).map(|step| (first + step) % count) {
            match self.upstreams[at].poll_message(cx) {
                Poll::Pending => {}
                Poll::Ready(Err(end)) => return Err(end),
                Poll::Ready(Ok(message)) => {
                    self.turn = (at + 1) % count;
                    self.response(at, &message)?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn response(&mut self, at: usize, message: &Bytes) -> Result<(), End> {
        let head = ResponseHead::parse(message).ok_or_else(|| {
            (Code::Internal as i32, "tailwater: the replica sent a malformed watch response".to_owned())
        })?;
        if head.is_progress_of_all() {
            self.progress_of(at, &head, message);
            return Ok(());
        }
        if head.is_created {
            return self.created(at, &head, message);
        }
        let Upstream { ids, ended, .. } = &self.upstreams[at];
        let Some(&watch_id) = ids.get(&head.watch_id).or_else(|| ended.get(&head.watch_id)) else { return Ok(()) };
        self.unfinished = head.is_fragment.then_some(at);
        self.emit(message, &head, watch_id);
        if head.is_canceled {
            let Upstream { ids, ended, .. } = &mut self.upstreams[at];
            ids.remove(&head.watch_id);
            if head.compact_revision == 0 {
                ended.remove(&head.watch_id);
                self.watches.remove(&watch_id);
            } else {
                ended.insert(head.watch_id, watch_id);
            }
        }
        Ok(())
    }

    fn created(&mut self, at: usize, head: &ResponseHead, message: &Bytes) -> Result<(), End> {
        let pending = self.pending.pop_front().filter(|_| self.pending_at == at);
        let Some(Pending { wanted, used }) = pending else {
            return Err((
                Code::Internal as i32,
                "tailwater: the replica sent an unexpected watch create response".to_owned(),
            ));
        };
        if head.is_canceled {
            self.emit(message, head, head.watch_id);
            return Ok(());
        }
        let Some(used) = used.filter(|used| *used == head.watch_id) else {
            return Err((Code::Internal as i32, "tailwater: the replica returned an unexpected watch id".to_owned()));
        };
        let watch_id = if wanted == 0 { self.assign_id() } else { wanted };
        self.watches.insert(watch_id, (at, used));
        self.upstreams[at].ids.insert(used, watch_id);
        // The replica's earlier progress response doesn't cover this watcher.
        self.upstreams[at].progress = None;
        self.emit(message, head, watch_id);
        Ok(())
    }

    fn assign_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.id_to_assign) {
            self.id_to_assign += 1;
        }
        self.id_to_assign += 1;
        self.id_to_assign - 1
    }

    fn emit(&mut self, message: &Bytes, head: &ResponseHead, watch_id: i64) {
        self.progress.told = self.progress.told.max(head.revision);
        self.out.extend(with_id(message, head, watch_id).into_iter().flatten());
    }

    fn poll_drained(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        while let Poll::Ready(serving) = Pin::new(&mut self.serving).poll_next(cx) {
            if serving != Some(true) {
                return Err(end_of(&Fault::Stopped));
            }
        }
        Ok(())
    }

    /// Polls until `out` has data or the stream ends.
    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        self.poll_drained(cx)?;
        loop {
            self.poll_requests(cx)?;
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
        let (code, text) = self.end.take().unwrap_or_else(|| end_of(&Fault::Stopped));
        self.is_done = true;
        self.upstreams.clear();
        Poll::Ready(Some(Ok(Frame::trailers(grpc::trailers(code, &text)))))
    }
}

impl Upstream {
    /// Polls for the next complete message. An error means that the stream has ended.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, End>> {
        loop {
            match self.decoder.next_message() {
                Ok(Some(message)) => return Poll::Ready(Ok(message)),
                Ok(None) => {}
                Err(error) => return Poll::Ready(Err(end_of(&error.into()))),
            }
            let lost = || (Code::Unavailable as i32, "tailwater: the replica was lost".to_owned());
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.decoder.push(data),
                    Err(frame) => {
                        let end = frame.trailers_ref().and_then(status_of).filter(|(code, _)| *code != 0);
                        return Poll::Ready(Err(end.unwrap_or_else(lost)));
                    }
                },
                Poll::Ready(Some(Err(_)) | None) => return Poll::Ready(Err(lost())),
            }
        }
    }
}

/// Returns the watched range. An empty key means the lowest possible key.
fn range_of(create: &pb::WatchCreateRequest) -> KeyRange {
    let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
    KeyRange::from_etcd(key, create.range_end.clone())
}

fn end_of(fault: &Fault) -> End {
    (fault.status().0 as i32, fault.status().1.to_owned())
}

/// The status that headers or trailers carry.
fn status_of(headers: &HeaderMap) -> Option<End> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let text = headers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
    Some((code, grpc::percent_decode(text)))
}
