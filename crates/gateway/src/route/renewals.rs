//! Forwards a client's stream of lease renewals.
//!
//! A renewal is safe to repeat. So when its replica stops or goes silent, the unanswered renewals go to another one, and
//! the client's stream stays open.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use tailwater_api::grpc::{self, RequestStream};
use tailwater_rpc::answers::Answers;
use tailwater_rpc::call::{mark_as_grpc, refusal, with_prefix};
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::Fault;
use tailwater_rpc::token_use::TokenKey;
use tailwater_rpc::verdict::Verdict;
use tokio::sync::futures::OwnedNotified;

use super::connections::Purpose;
use super::requests::{RequestSender, channel};
use super::unanswered::{Retry, Unanswered};
use super::{ATTEMPTS_MAX, Forwarder, Replica};

/// No request is read while this many bytes of them wait for answers.
const UNANSWERED_BYTES_MAX: usize = 32 << 10;

struct Renewals {
    forwarder: Forwarder,
    headers: HeaderMap,
    client: RequestStream<Body>,
    /// How the client's requests have ended. Earlier ones still get answers.
    end: Option<Result<(), Fault>>,
    /// Framed requests, oldest first. A replica answers in this order.
    unanswered: VecDeque<Bytes>,
    unanswered_bytes: usize,
    /// `None` from the loss of a replica until the next request.
    upstream: Option<Upstream>,
    /// The number of replicas that were lost since the last answer, while a request was waiting.
    losses: usize,
}

struct Upstream {
    requests: RequestSender,
    answers: Answers,
    moved: Pin<Box<OwnedNotified>>,
}

pub(super) async fn open(forwarder: &Forwarder, headers: &HeaderMap, body: Body) -> Result<Response<Body>, Fault> {
    let renewals = Renewals {
        upstream: Some(Upstream::open(forwarder, headers).await?),
        forwarder: forwarder.clone(),
        headers: headers.clone(),
        client: RequestStream::new(body, forwarder.message_bytes_max()),
        end: None,
        unanswered: VecDeque::new(),
        unanswered_bytes: 0,
        losses: 0,
    };
    let frames = stream::unfold(Some(Box::new(renewals)), |renewals| async {
        let mut renewals = renewals?;
        let trailers = match renewals.next_answers().await {
            Ok(Some(answers)) => return Some((Ok::<_, Infallible>(Frame::data(answers)), Some(renewals))),
            Ok(None) => grpc::trailers(0, ""),
            Err(fault) => grpc::trailers(fault.status().0 as i32, fault.status().1),
        };
        Some((Ok(Frame::trailers(trailers)), None))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames.fuse())));
    mark_as_grpc(response.headers_mut());
    Ok(response)
}

impl Renewals {
    /// Returns the next framed answers, or `None` at the end.
    async fn next_answers(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if let Some(end) = self.end.take_if(|_| self.unanswered.is_empty()) {
                return end.map(|()| None);
            }
            if self.upstream.is_none() && !self.unanswered.is_empty() {
                let upstream = Box::pin(Upstream::open(&self.forwarder, &self.headers)).await;
                let upstream = upstream.map_err(|fault| self.forwarder.explain(fault))?;
                upstream.requests.send(self.unanswered.make_contiguous().concat().into());
                self.upstream = Some(upstream);
            }
            match poll_fn(|cx| if self.pass_requests(cx) { Poll::Ready(None) } else { self.poll_answers(cx).map(Some) })
                .await
            {
                None => {}
                Some(Ok(answers)) => return Ok(Some(answers)),
                Some(Err(fault)) => {
                    self.upstream = None;
                    self.losses += usize::from(!self.unanswered.is_empty());
                    let is_lost = matches!(Verdict::of(&refusal(&fault)), Verdict::Elsewhere | Verdict::LostByProxy);
                    // The client may have used its token at other replicas meanwhile. A new stream says so.
                    let may_be_in_use = self.losses == 1
                        && fault.status() == Fault::InvalidAuthToken.status()
                        && TokenKey::of_call(&self.headers).is_some();
                    if !(is_lost || may_be_in_use) || self.losses >= ATTEMPTS_MAX {
                        return Err(fault);
                    }
                }
            }
        }
    }

    /// Sends on the requests that have arrived. Returns whether there were any, or their stream has just ended.
    fn pass_requests(&mut self, cx: &mut Context<'_>) -> bool {
        if self.end.is_some() {
            return false;
        }
        let mut batch = Vec::new();
        while self.end.is_none()
            && self.unanswered_bytes < UNANSWERED_BYTES_MAX
            && let Poll::Ready(request) = self.client.poll_message(cx)
        {
            match request {
                Ok(Some(request)) => {
                    let request = with_prefix(&request);
                    batch.extend_from_slice(&request);
                    self.unanswered_bytes += request.len();
                    self.unanswered.push_back(request);
                }
                end => self.end = Some(end.map(drop).map_err(Fault::from)),
            }
        }
        let has_requests = !batch.is_empty();
        if has_requests {
            self.forwarder.token_uses().on_forwarded(&self.headers);
            if let Some(upstream) = &self.upstream {
                upstream.requests.send(batch.into());
            }
        }
        has_requests || self.end.is_some()
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Fault>> {
        let Some(upstream) = &mut self.upstream else { return Poll::Pending };
        let mut answers = Vec::new();
        loop {
            match pin!(upstream.answers.next()).poll(cx) {
                Poll::Ready(Ok(Some(answer))) => {
                    self.unanswered_bytes -= self.unanswered.pop_front().map_or(0, |request| request.len());
                    self.losses = 0;
                    grpc::put_prefix(&mut answers, answer.len());
                    answers.extend_from_slice(&answer);
                }
                // An end is reported again by the next poll.
                _ if !answers.is_empty() => return Poll::Ready(Ok(answers.into())),
                Poll::Ready(end) => return Poll::Ready(Err(end.err().unwrap_or(Fault::Stopped))),
                Poll::Pending => {
                    return upstream.moved.as_mut().poll(cx).map(|()| Err(Unanswered::Unreached.fault()));
                }
            }
        }
    }
}

impl Upstream {
    async fn open(forwarder: &Forwarder, headers: &HeaderMap) -> Result<Self, Fault> {
        let open_at = |replica: Arc<Replica>| async move {
            let (requests, body) = channel();
            let request = forwarder.request(Method::LeaseKeepAlive, headers, Body::new(body));
            let call =
                replica.unless_silent(pin!(replica.call(Method::LeaseKeepAlive, Purpose::Streams, request))).await;
            let call = call.map_err(|why| (why.fault(), Retry::after(Err(why), true)))?;
            let retry = Retry::after(Ok(call.verdict), true);
            let answers = Answers::of(forwarder.deliver(call)).map_err(|fault| (fault, retry))?;
            Ok(Self { requests, answers, moved: Box::pin(replica.renewals_moved()) })
        };
        forwarder.open_stream(&[], open_at).await
    }
}
