//! The replica's side of a stream of batched calls.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, Method, Request, Response, Uri, Version};
use http_body::{Body as _, Frame};
use tailwater_api::grpc::{self, RequestStream};
use tailwater_plane::route::Step;

use super::{
    CALLS_MAX, FAILURE, MESSAGE_BYTES_MAX, METHODS, READ, SETTLE, SUCCESS, TOO_LARGE, WITH_ID, parse_head, put_head,
};
use crate::call::{Answering, mark_as_grpc, with_prefix};
use crate::request_id;
use crate::status::{Code, Fault};

/// Responses are batched into chunks of about this size.
const PIECE_BYTES: usize = 14 << 10;

/// Serves a request to [`BATCH_PATH`](super::PATH). `serve` answers one call.
pub fn serve_batch(requests: Body, serve: impl Fn(Request<Body>) -> Answering + Send + 'static) -> Response<Body> {
    let mut response = Response::new(Body::new(Batch {
        serve: Box::new(serve),
        uris: METHODS.map(|method| Uri::from_static(method.path())),
        requests: Some(RequestStream::new(requests, MESSAGE_BYTES_MAX)),
        head: None,
        calls: FuturesUnordered::new(),
        sending: None,
        out: Vec::new(),
        is_done: false,
    }));
    mark_as_grpc(response.headers_mut());
    response
}

/// A stream of batched calls. It is only polled while the gateway can accept more data, so no further calls are read
/// from a gateway that isn't reading its responses.
struct Batch {
    serve: Box<dyn Fn(Request<Body>) -> Answering + Send>,
    uris: [Uri; METHODS.len()],
    /// `None` once the gateway has closed its side of the stream.
    requests: Option<RequestStream<Body>>,
    /// The head of a call whose message hasn't arrived yet.
    head: Option<Bytes>,
    calls: FuturesUnordered<Running>,
    sending: Option<Sending>,
    out: Vec<u8>,
    is_done: bool,
}

struct Running {
    id: u32,
    is_read: bool,
    answer: Answering,
}

struct Sending {
    id: u32,
    is_read: bool,
    /// The response headers. `None` once the head has been written.
    headers: Option<HeaderMap>,
    body: Body,
}

impl Future for Running {
    type Output = Sending;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Sending> {
        let (head, body) = ready!(self.answer.as_mut().poll(cx)).into_parts();
        Poll::Ready(Sending { id: self.id, is_read: self.is_read, headers: Some(head.headers), body })
    }
}

impl Batch {
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        while self.calls.len() < CALLS_MAX
            && let Some(Poll::Ready(message)) = self.requests.as_mut().map(|requests| requests.poll_message(cx))
        {
            match (message?, self.head.take()) {
                (None, _) => self.requests = None,
                (Some(head), None) => self.head = Some(head),
                (Some(message), Some(head)) => self.calls.push(self.begin(&head, &message).ok_or_else(|| {
                    Fault::Other(Code::InvalidArgument, "tailwater: a batched call is malformed".into())
                })?),
            }
        }
        Ok(())
    }

    fn begin(&self, head: &Bytes, message: &Bytes) -> Option<Running> {
        let (id, kind, headers) = parse_head(head)?;
        let mut request = Request::new(Body::from(with_prefix(message)));
        let index = match kind & (READ | WITH_ID | SETTLE) {
            flag @ (WITH_ID | SETTLE) => {
                let id = request_id::find(&headers)?;
                request.extensions_mut().insert(if flag == SETTLE { Step::Settle(id) } else { Step::SendWithId(id) });
                kind & !flag
            }
            _ => kind & !READ,
        };
        *request.uri_mut() = self.uris.get(usize::from(index))?.clone();
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = headers;
        Some(Running { id, is_read: kind & READ != 0, answer: (self.serve)(request) })
    }

    /// Appends responses to `out`. Returns `Ready` once `out` is full, or no calls are left.
    fn poll_answers(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        while self.out.len() < PIECE_BYTES {
            if self.sending.is_none() {
                self.sending = ready!(self.calls.poll_next_unpin(cx));
            }
            let Some(Sending { id, is_read, headers, body }) = &mut self.sending else { break };
            let frame = ready!(Pin::new(body).poll_frame(cx)).and_then(Result::ok);
            self.out.reserve((PIECE_BYTES + 2048).saturating_sub(self.out.len()));
            match (frame.map(Frame::into_data), headers.take()) {
                (Some(Ok(data)), Some(_)) if *is_read && !begins_small_message(&data) => {
                    put_head(&mut self.out, *id, TOO_LARGE, &HeaderMap::new());
                }
                (Some(Ok(data)), headers) => {
                    if let Some(headers) = &headers {
                        put_head(&mut self.out, *id, SUCCESS, headers);
                    }
                    self.out.extend_from_slice(&data);
                    continue;
                }
                (end, Some(mut headers)) => {
                    headers.extend(end.and_then(|end| end.err()?.into_trailers().ok()).unwrap_or_default());
                    put_head(&mut self.out, *id, FAILURE, &headers);
                }
                (Some(Err(end)), None) if is_success(&end) => {}
                _ => {
                    return Poll::Ready(Err(Fault::Other(
                        Code::Internal,
                        "tailwater: a response was truncated".into(),
                    )));
                }
            }
            self.sending = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl http_body::Body for Batch {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.is_done {
            return Poll::Ready(None);
        }
        let frame = match self.poll_requests(cx).map(|()| self.poll_answers(cx)) {
            Err(fault) | Ok(Poll::Ready(Err(fault))) => {
                Frame::trailers(grpc::trailers(fault.status().0 as i32, fault.status().1))
            }
            Ok(_) if !self.out.is_empty() => Frame::data(std::mem::take(&mut self.out).into()),
            Ok(Poll::Ready(_)) if self.requests.is_none() => Frame::trailers(grpc::trailers(0, "")),
            Ok(_) => return Poll::Pending,
        };
        self.is_done = frame.is_trailers();
        Poll::Ready(Some(Ok(frame)))
    }
}

fn begins_small_message(data: &[u8]) -> bool {
    data.first_chunk().is_some_and(|prefix| grpc::message_len(*prefix).is_ok_and(|len| len <= MESSAGE_BYTES_MAX))
}

fn is_success(end: &Frame<Bytes>) -> bool {
    end.trailers_ref().is_some_and(|trailers| trailers.iter().any(|(name, code)| name == grpc::STATUS && code == "0"))
}
