//! One watch stream to one replica.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body::Body as _;
use prost::Message as _;
use tailwater_api::cells::WatchFloor;
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_api::grpc::{self, FrameDecoder};
use tailwater_api::health::HealthCheckRequest;
use tailwater_model::{KeyRange, Slot};
use tokio::sync::futures::OwnedNotified;

use super::{End, end_of};
use crate::body::framed;
use crate::route::cells::Client;
use crate::route::replica::{ActiveCall, Replica, Unanswered};
use crate::route::requests::{RequestSender, channel};
use crate::route::{ATTEMPTS_MAX, Forwarder, WATCH, is_elsewhere, no_replica};
use crate::rpc::HEALTH_CHECK;
use crate::status::Code;

/// Maximum size of a response from a replica. It is large because a revision is never split.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

pub(super) struct Link {
    pub(super) forwarder: Forwarder,
    pub(super) replica: Arc<Replica>,
    pub(super) requests: RequestSender,
    body: Body,
    decoder: FrameDecoder,
    /// The highest position that the replica is known to have reached.
    pub(super) reached: u64,
    unready: Pin<Box<OwnedNotified>>,
    _call: ActiveCall,
}

impl Link {
    /// Opens a stream to a replica that covers `range`.
    pub(super) async fn open(forwarder: &Forwarder, headers: &HeaderMap, range: KeyRange) -> Result<Self, End> {
        let (ranges, mut asked) = ([range], Vec::new());
        let mut last = end_of(&no_replica());
        while asked.len() < ATTEMPTS_MAX {
            let Some(replica) = forwarder.pick(&ranges, &asked) else { break };
            asked.push(replica.id());
            match Self::open_at(forwarder, replica, headers).await? {
                Ok(link) => return Ok(link),
                Err(end) => last = end,
            }
        }
        Err(last)
    }

    /// After the inner error, another replica may be tried.
    pub(super) async fn open_at(
        forwarder: &Forwarder,
        replica: Arc<Replica>,
        headers: &HeaderMap,
    ) -> Result<Result<Self, End>, End> {
        let (requests, body) = channel();
        let mut call = match replica.call(forwarder.request(WATCH, headers, Body::new(body))).await {
            Ok(call) => call,
            Err(why @ Unanswered::Late) => return Err(end_of(&why.fault())),
            Err(why) => return Ok(Err(end_of(&why.fault()))),
        };
        if let Some(end) = status_of(call.response.headers()) {
            return if is_elsewhere(call.response.headers()) { Ok(Err(end)) } else { Err(end) };
        }
        let shown = forwarder.shared.answered.remember(call.response.headers_mut());
        Ok(Ok(Self {
            forwarder: forwarder.clone(),
            unready: Box::pin(replica.found_unready()),
            replica,
            requests,
            body: call.response.into_body(),
            decoder: FrameDecoder::new(RESPONSE_BYTES_MAX),
            reached: shown.map_or(0, |shown| shown.position.0),
            _call: call.guard,
        }))
    }

    /// Like [`Link::open`], to one of several cells.
    pub(super) async fn open_to(client: &Client, slot: Slot, range: KeyRange) -> Result<Self, End> {
        let opened = Self::open(client.forwarder(slot).await, &client.headers(), range).await;
        opened
            .map_err(|end| if end == end_of(&no_replica()) { end_of(&client.naming(slot, no_replica())) } else { end })
    }

    /// Whether the replica may lack something that this node has answered.
    pub(super) fn may_lag(&self) -> bool {
        self.reached < self.forwarder.shared.answered.place().position.0
    }

    /// Waits until the replica reaches the highest position served so far, and returns a new value for `reached`. A
    /// watcher without a start revision must not start before that position.
    pub(super) fn reach(&self, headers: HeaderMap) -> impl Future<Output = Result<u64, End>> + use<> {
        let (forwarder, replica) = (self.forwarder.clone(), Arc::clone(&self.replica));
        // A health check needs no credentials, which matters because a stream may outlive its token.
        let body = Body::from(framed(&HealthCheckRequest::default()));
        async move {
            let wanted = forwarder.shared.answered.place();
            let mut call = replica
                .call(forwarder.request(HEALTH_CHECK, &headers, body))
                .await
                .map_err(|why| end_of(&why.fault()))?;
            if let Some(end) = status_of(call.response.headers()).filter(|(code, _)| *code != 0) {
                return Err(end);
            }
            let shown = forwarder.shared.answered.remember(call.response.headers_mut());
            // A replica in another history has nothing to wait for, so count the position as reached.
            Ok(shown.map_or(0, |shown| shown.position.0).max(wanted.position.0))
        }
    }

    /// Sends a request. A cell first raises its revision to `floor`, unless that is 0.
    pub(super) fn send(&self, request: RequestUnion, floor: i64) {
        let mut message = pb::WatchRequest { request_union: Some(request) }.encode_to_vec();
        WatchFloor { floor }.encode(&mut message).expect("a vector takes any length");
        self.requests.send(crate::route::framed(&message.into()));
    }

    /// Polls for the next complete message. An error means that the stream has ended.
    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, End>> {
        loop {
            match self.decoder.next_message() {
                Ok(Some(message)) => return Poll::Ready(Ok(message)),
                Ok(None) => {}
                Err(error) => return Poll::Ready(Err(end_of(&error.into()))),
            }
            let lost = || (Code::Unavailable as i32, "tailwater: the replica was lost".to_owned());
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Pending => return self.unready.as_mut().poll(cx).map(|()| Err(lost())),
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

/// The status that headers or trailers carry.
fn status_of(headers: &HeaderMap) -> Option<End> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let text = headers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
    Some((code, grpc::percent_decode(text)))
}
