//! Calls that the gateway makes on a client's behalf. Elections, locks and the JSON API are built on them.
//!
//! They carry the client's credentials and take the same path as any other call, so they are checked, routed and
//! forwarded in the same way.

use std::pin::Pin;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Response, header, request};
use http_body_util::BodyExt as _;
use prost::Message;
use tailwater_api::grpc::{self, FrameDecoder};

use crate::Gateway;
use crate::cell::ticket;
use crate::route::position::POSITION_MIN;
use crate::status::{Code, Fault};

/// A future that resolves to a response.
pub(crate) type Answering = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// Makes calls on behalf of a client.
#[derive(Clone)]
pub(crate) struct Caller {
    gateway: Gateway,
    headers: HeaderMap,
    extensions: http::Extensions,
}

impl Caller {
    /// Creates a caller for the client that sent this request head.
    pub(crate) fn of(gateway: &Gateway, head: &request::Parts) -> Self {
        let mut headers = head.headers.clone();
        // These headers describe the original call, not its client.
        for name in [header::CONTENT_LENGTH, crate::rpc::TIMEOUT, POSITION_MIN, ticket::TICKET] {
            headers.remove(name);
        }
        Self { gateway: gateway.clone(), headers, extensions: head.extensions.clone() }
    }

    /// Makes a unary call and waits for the response.
    ///
    /// # Errors
    /// Fails if the called method returns an error.
    pub(crate) async fn unary<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, Fault> {
        self.stream(path, request).await?.only().await
    }

    /// Makes a call and returns its response stream.
    ///
    /// # Errors
    /// Fails if the called method returns an error immediately.
    pub(crate) async fn stream(&self, path: &'static str, request: &impl Message) -> Result<Answers, Fault> {
        let mut call = call_of(path, framed_body(&request.encode_to_vec()));
        call.headers_mut().extend(self.headers.clone());
        *call.extensions_mut() = self.extensions.clone();
        Answers::of(answer(self.gateway.clone(), call).await)
    }
}

/// Serves a call. The future is boxed because calls can recurse.
pub(crate) fn answer(gateway: Gateway, call: Request<Body>) -> Answering {
    Box::pin(async move { gateway.serve(call).await })
}

/// Builds a gRPC request without any client headers.
pub(crate) fn call_of(path: &'static str, body: Body) -> Request<Body> {
    let mut call = Request::new(body);
    *call.method_mut() = http::Method::POST;
    *call.version_mut() = http::Version::HTTP_2;
    *call.uri_mut() = http::Uri::from_static(path);
    call.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    call.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    call
}

/// Builds a body that contains one message.
pub(crate) fn framed_body(message: &[u8]) -> Body {
    let mut body = BytesMut::with_capacity(grpc::PREFIX_BYTES + message.len());
    grpc::put_prefix(&mut body, message.len());
    body.extend_from_slice(message);
    Body::from(body.freeze())
}

/// The stream of messages in a response.
pub(crate) struct Answers {
    body: Body,
    decoder: FrameDecoder,
    /// The final status, once the response has ended.
    ended: Option<Result<(), Fault>>,
}

impl Answers {
    /// # Errors
    /// Fails if the response consists only of an error status.
    pub(crate) fn of(response: Response<Body>) -> Result<Self, Fault> {
        let (head, body) = response.into_parts();
        if let Some(status) = status_of(&head.headers) {
            status?;
        }
        Ok(Self { body, decoder: FrameDecoder::new(usize::MAX), ended: None })
    }

    /// Returns the next message, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if let Some(message) = self.decoder.next_message()? {
                return Ok(Some(message));
            }
            match self.next_piece().await? {
                Some(piece) => self.decoder.push(piece),
                None => return Ok(None),
            }
        }
    }

    /// Decodes the next message. Returns `None` at the end.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub(crate) async fn decoded<A: Message + Default>(&mut self) -> Result<Option<A>, Fault> {
        let decoded = self.next().await?.map(A::decode).transpose();
        decoded.map_err(|error| Fault::Other(Code::Internal, error.to_string()))
    }

    /// Decodes the response of a unary call.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub(crate) async fn only<A: Message + Default>(mut self) -> Result<A, Fault> {
        let answer = self.decoded().await?.ok_or(Fault::Stopped)?;
        self.end().await?;
        Ok(answer)
    }

    /// Returns the next raw chunk of the response, or `None` at the end. For callers that parse the framing themselves.
    /// The sender may wait for the previous chunk to be dropped before it produces the next.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub(crate) async fn next_piece(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if let Some(ended) = &self.ended {
                return ended.clone().map(|()| None);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => return Ok(Some(data)),
                    Err(frame) => self.ended = frame.trailers_ref().and_then(status_of),
                },
                Some(Err(error)) => self.ended = Some(Err(Fault::Other(Code::Unavailable, error.to_string()))),
                None => {
                    self.ended = Some(Err(Fault::Other(
                        Code::Internal,
                        "server closed the stream without sending trailers".to_owned(),
                    )));
                }
            }
        }
    }

    /// Waits for the response to end.
    ///
    /// # Errors
    /// Fails if the response ended with an error status.
    pub(crate) async fn end(&mut self) -> Result<(), Fault> {
        while self.next_piece().await?.is_some() {}
        Ok(())
    }
}

/// Reads the gRPC status from headers or trailers. Returns `None` if they have no status.
fn status_of(headers: &HeaderMap) -> Option<Result<(), Fault>> {
    let code = headers.get("grpc-status")?.to_str().ok().and_then(|code| code.parse().ok());
    if code == Some(0) {
        return Some(Ok(()));
    }
    let text = headers.get("grpc-message").map(|text| grpc::percent_decode(text.as_bytes())).unwrap_or_default();
    Some(Err(Fault::Other(code.map_or(Code::Unknown, Code::from_number), text)))
}
