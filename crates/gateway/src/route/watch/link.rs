//! One watch stream to one replica.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use http_body::Body as _;
use prost::Message as _;
use tailwater_api::cells::WatchFloor;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::FrameDecoder;
use tailwater_model::{HistoryId, KeyRange, Slot};
use tailwater_rpc::answers::status_of;
use tailwater_rpc::call::with_prefix;
use tailwater_rpc::marks::{KNOWS_FORWARDER, PROGRESS_ON_CLOSE, WatchMarks};
use tailwater_rpc::methods::Method;
use tailwater_rpc::position::Place;
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::token_use::TokenKey;
use tokio::sync::futures::OwnedNotified;

use crate::route::Forwarder;
use crate::route::cells::Client;
use crate::route::connections::Purpose;
use crate::route::replica::{ActiveCall, Replica};
use crate::route::requests::{RequestSender, channel};
use crate::route::unanswered::{Retry, Unanswered};

/// Maximum size of a response from a replica. It is large because a revision is never split.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A request to a replica.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Request {
    pub(super) request: RequestUnion,
    /// The revision that a cell must reach first, or 0 for none.
    pub(super) floor: i64,
    pub(super) marks: WatchMarks,
}

pub(super) struct Link {
    pub(super) forwarder: Forwarder,
    pub(super) replica: Arc<Replica>,
    pub(super) requests: RequestSender,
    token: Option<TokenKey>,
    body: Body,
    decoder: FrameDecoder,
    /// The highest position that the replica is known to have reached.
    pub(super) reached: u64,
    pub(super) history: Option<HistoryId>,
    /// Whether the replica allows swaps after the stream's token has expired.
    pub(super) knows_forwarder: bool,
    /// Whether the replica sends progress before it ends the stream.
    pub(super) has_progress_on_close: bool,
    unready: Pin<Box<OwnedNotified>>,
    _call: ActiveCall,
}

impl Request {
    pub(super) fn progress() -> Self {
        RequestUnion::ProgressRequest(pb::WatchProgressRequest {}).into()
    }

    /// Requests a progress notification for every watcher that can receive one.
    pub(super) fn last_progress() -> Self {
        Self { marks: WatchMarks { is_last: true, ..WatchMarks::default() }, ..Self::progress() }
    }

    pub(super) fn cancel(watch_id: i64) -> Self {
        RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }).into()
    }

    fn framed(self) -> Bytes {
        let mut message = pb::WatchRequest { request_union: Some(self.request) }.encode_to_vec();
        WatchFloor { floor: self.floor }.encode_raw(&mut message);
        self.marks.encode_raw(&mut message);
        with_prefix(&message)
    }
}

impl From<RequestUnion> for Request {
    fn from(request: RequestUnion) -> Self {
        Self { request, floor: 0, marks: WatchMarks::default() }
    }
}

impl Link {
    /// Opens a stream to a replica that covers `range`.
    pub(super) async fn open(forwarder: &Forwarder, headers: &HeaderMap, range: KeyRange) -> Result<Self, Fault> {
        let open_at = |replica| Self::open_at(forwarder, replica, Purpose::Streams, headers);
        let ranges = [range];
        forwarder.open_stream(&ranges, open_at).await.map_err(|fault| forwarder.watch_fault(fault, &ranges, headers))
    }

    pub(super) async fn open_at(
        forwarder: &Forwarder,
        replica: Arc<Replica>,
        purpose: Purpose,
        headers: &HeaderMap,
    ) -> Result<Self, (Fault, Retry)> {
        Self::open_with(forwarder, replica, purpose, headers, Vec::new()).await
    }

    /// Like [`Link::open_at`], but sends `first` without waiting for the replica to accept the stream.
    pub(super) async fn open_with(
        forwarder: &Forwarder,
        replica: Arc<Replica>,
        purpose: Purpose,
        headers: &HeaderMap,
        first: Vec<Request>,
    ) -> Result<Self, (Fault, Retry)> {
        let (requests, body) = channel();
        for request in first {
            requests.send(request.framed());
        }
        let request = forwarder.request(Method::Watch, headers, Body::new(body));
        // Opening a stream has no effect that outlasts it, so it is always safe to retry.
        let call = replica.unless_silent(pin!(replica.call(Method::Watch, purpose, request))).await;
        let mut call = call.map_err(|why| (why.fault(), Retry::after(Err(why), true)))?;
        if let Some(status) = status_of(call.response.headers()) {
            return Err((status.err().unwrap_or_else(lost), Retry::after(Ok(call.verdict), true)));
        }
        let shown = forwarder.shared.answered.remember(call.response.headers_mut());
        Ok(Self {
            forwarder: forwarder.clone(),
            unready: Box::pin(replica.found_unready()),
            replica,
            requests,
            token: TokenKey::of_call(headers),
            knows_forwarder: call.response.headers().contains_key(KNOWS_FORWARDER),
            has_progress_on_close: call.response.headers().contains_key(PROGRESS_ON_CLOSE),
            body: call.response.into_body(),
            decoder: FrameDecoder::new(RESPONSE_BYTES_MAX),
            reached: shown.map_or(0, |shown| shown.position.0),
            history: shown.map(|shown| shown.history),
            _call: call.guard,
        })
    }

    /// Like [`Link::open`], but opens the stream to one cell of a multi-cell cluster.
    pub(super) async fn open_to(client: &Client, slot: Slot, range: KeyRange) -> Result<Self, Fault> {
        let opened = Self::open(client.forwarder(slot).await, &client.headers(), range).await;
        opened.map_err(|fault| client.naming(slot, fault))
    }

    /// Whether the replica's state may be older than a response that this node has already sent.
    pub(super) fn may_lag(&self) -> bool {
        self.reached < self.forwarder.answered().place().position.0
    }

    /// Waits until the replica reaches the highest position served so far, and returns a new value for `reached`. A
    /// watcher without a start revision must not start before that position.
    pub(super) fn reach(&self, headers: HeaderMap) -> impl Future<Output = Result<u64, Fault>> + use<> {
        let wanted = self.forwarder.shared.answered.place();
        let replica = Arc::clone(&self.replica);
        let check = self.check_position(headers);
        async move { replica.position_checks.reach(wanted, check).await }
    }

    fn check_position(&self, headers: HeaderMap) -> impl Future<Output = Result<Place, Fault>> + use<> {
        let forwarder = self.forwarder.clone();
        let replica = Arc::clone(&self.replica);
        // A health check needs no credentials, which matters because a stream may outlive its token.
        let body = Body::from(with_prefix(&[]));
        async move {
            let wanted = forwarder.shared.answered.place();
            let request = forwarder.request(Method::HealthCheck, &headers, body);
            let mut call =
                replica.call(Method::HealthCheck, Purpose::Calls, request).await.map_err(Unanswered::fault)?;
            status_of(call.response.headers()).transpose()?;
            let shown = forwarder.shared.answered.remember(call.response.headers_mut());
            // A replica with a different history will never reach this position, so treat it as reached.
            Ok(Place { position: shown.unwrap_or(wanted).position.max(wanted.position), ..wanted })
        }
    }

    pub(super) fn send(&self, mut request: Request) {
        if matches!(request.request, RequestUnion::CreateRequest(_)) {
            request.marks.token_use = self.token.and_then(|token| self.forwarder.token_uses().get(token));
        }
        self.requests.send(request.framed());
    }

    /// Polls for the next complete message. An error means that the stream has ended.
    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Fault>> {
        loop {
            if let Some(message) = self.decoder.next_message()? {
                return Poll::Ready(Ok(message));
            }
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Pending => return self.unready.as_mut().poll(cx).map(|()| Err(lost())),
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.decoder.push(data),
                    Err(frame) => {
                        let status = frame.trailers_ref().and_then(status_of);
                        return Poll::Ready(Err(status.and_then(Result::err).unwrap_or_else(lost)));
                    }
                },
                Poll::Ready(Some(Err(_)) | None) => return Poll::Ready(Err(lost())),
            }
        }
    }
}

fn lost() -> Fault {
    Fault::Other(Code::Unavailable, "tailwater: lost the connection to the replica".to_owned())
}
