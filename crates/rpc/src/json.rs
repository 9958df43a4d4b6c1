//! The JSON gateway. Like etcd's grpc-gateway, it serves every gRPC method as `POST /v3/…` with JSON messages.
//!
//! Each request is translated into a gRPC call with the caller's token and served like any other. Messages are
//! converted using their descriptors. Responses are written only as fast as the client reads them (`answer.rs`). Streams
//! have one JSON value per line in both directions. As in etcd, a certificate's common name never authenticates the
//! call.

use std::net::SocketAddr;

use axum::body::{Body, BodyDataStream};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header, request};
use tailwater_api::grpc;
use tailwater_fanout::TextMemory;

use crate::answers::Answers;
use crate::call::{Answering, call_of, with_prefix};
use crate::identity::PeerIdentity;
use crate::methods::{Kind, Method};
use crate::open_watches::OpenWatches;
use crate::origin::ShownCertificate;
use crate::status::{Code, Fault};

mod answer;
pub(crate) mod fuzzing;
mod messages;
pub(super) mod routes;
mod shapes;
mod split;
mod strict;
pub(crate) mod websocket;
mod writer;

use messages::Codec;
use split::Splitter;

/// Prefix of the HTTP headers that are passed on as gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// Maximum ratio of a message's JSON size to its protobuf size. JSON encodes bytes as base64.
const JSON_PER_BYTE: usize = 2;

/// Whether a path belongs to the JSON gateway.
pub fn is_json(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// Serves a JSON request. `call` makes the gRPC call, whose messages are limited to `message_bytes_max` bytes. The
/// response text is charged to `memory`.
pub async fn serve(
    request: Request<Body>,
    message_bytes_max: usize,
    memory: impl FnOnce() -> TextMemory,
    call: impl FnOnce(Request<Body>) -> Answering + Send + 'static,
) -> Response<Body> {
    let Some(method) = routes::find(request.uri().path()) else {
        return refusal(StatusCode::NOT_FOUND, &Fault::Other(Code::NotFound, "Not Found".to_owned()));
    };
    if !websocket::is_asked(request.headers()) {
        return answer_to(request, method, message_bytes_max, memory, call).await;
    }
    let memory = memory();
    let serve = move |request| answer_to(request, method, message_bytes_max, || memory, call);
    let is_stream = method.kind() == Kind::BidiStream;
    let bytes_max = message_bytes_max.saturating_mul(JSON_PER_BYTE);
    websocket::accept(request.into_parts().0, is_stream, bytes_max, serve).await
}

async fn answer_to(
    request: Request<Body>,
    method: Method,
    message_bytes_max: usize,
    memory: impl FnOnce() -> TextMemory,
    call: impl FnOnce(Request<Body>) -> Answering,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    if head.method != http::Method::POST {
        let fault = Fault::Other(Code::Unimplemented, "Method Not Allowed".to_owned());
        return refusal(StatusCode::NOT_IMPLEMENTED, &fault);
    }
    let codec = Codec::of(method.path());
    let bytes_max = message_bytes_max.saturating_mul(JSON_PER_BYTE);
    let body = match method.kind() {
        Kind::BidiStream => requests(body, codec.clone(), bytes_max),
        Kind::Unary | Kind::ServerStream => match one_request(body, &codec, bytes_max).await {
            Ok(message) => with_prefix(&message).into(),
            Err(fault) => return fault_response(&fault),
        },
    };
    let mut grpc_call = call_of(method.path(), body);
    copy_metadata(&head, grpc_call.headers_mut());
    if let Some(peer) = head.extensions.get::<SocketAddr>() {
        grpc_call.extensions_mut().insert(*peer);
    }
    if let Some(name) = head.extensions.get::<PeerIdentity>().and_then(|peer| peer.common_name.clone()) {
        grpc_call.extensions_mut().insert(ShownCertificate(name));
    }
    if let Some(open) = head.extensions.get::<OpenWatches>() {
        grpc_call.extensions_mut().insert(open.for_json());
    }
    let answers = Answers::of(call(grpc_call).await);
    match method.kind() {
        Kind::Unary => answer::unary(answers, codec, memory()).await,
        Kind::ServerStream | Kind::BidiStream => answer::stream(answers, codec, memory()).await,
    }
}

/// Copies the request headers that apply to the gRPC call.
fn copy_metadata(head: &request::Parts, call: &mut HeaderMap) {
    for name in ["authorization", "grpc-timeout"] {
        if let Some(value) = head.headers.get(name) {
            call.insert(name, value.clone());
        }
    }
    for (name, value) in &head.headers {
        let metadata = name.as_str().strip_prefix(METADATA_PREFIX).and_then(|name| HeaderName::try_from(name).ok());
        if let Some(name) = metadata.filter(|name| !is_transports(name)) {
            call.insert(name, value.clone());
        }
    }
}

/// Whether this is a transport header, which clients may not set through metadata.
fn is_transports(name: &HeaderName) -> bool {
    name.as_str().starts_with("grpc-")
        || name.as_str().starts_with("tailwater-")
        || [header::TE, header::CONTENT_TYPE, header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::CONNECTION]
            .contains(name)
}

/// Reads a request's only message. An empty body means an empty message.
async fn one_request(body: Body, codec: &Codec, bytes_max: usize) -> Result<Vec<u8>, Fault> {
    let json = axum::body::to_bytes(body, bytes_max).await.map_err(|_| {
        Fault::Other(Code::ResourceExhausted, format!("tailwater: a request of more than {bytes_max} bytes of JSON"))
    })?;
    codec.request(&json).map_err(bad_request)
}

fn bad_request(reason: String) -> Fault {
    Fault::Other(Code::InvalidArgument, reason)
}

/// Converts a stream of JSON requests into a gRPC body. Invalid input ends the stream normally, as in etcd. A client
/// disconnect ends it with an error.
fn requests(body: Body, codec: Codec, bytes_max: usize) -> Body {
    let begin = Some(Requests { body: body.into_data_stream(), splitter: Some(Splitter::new(bytes_max)) });
    Body::from_stream(futures_util::stream::unfold(begin, move |requests| {
        let codec = codec.clone();
        async move {
            let mut requests = requests?;
            match requests.next(&codec).await {
                Ok(message) => {
                    let message = message?;
                    let mut framed = BytesMut::with_capacity(grpc::PREFIX_BYTES + message.len());
                    grpc::put_prefix(&mut framed, message.len());
                    framed.put_slice(&message);
                    Some((Ok(framed.freeze()), Some(requests)))
                }
                Err(gone) => Some((Err(gone), None)),
            }
        }
    }))
}

/// A stream of requests.
struct Requests {
    body: BodyDataStream,
    /// Splits the body into JSON values. `None` after invalid input.
    splitter: Option<Splitter>,
}

impl Requests {
    /// Returns the next message, or `None` at the end. After invalid input, the rest of the body is read and discarded,
    /// because reading is the only way to notice a disconnect.
    ///
    /// # Errors
    /// Fails if the client has disconnected.
    async fn next(&mut self, codec: &Codec) -> Result<Option<Vec<u8>>, axum::Error> {
        if let Some(splitter) = &mut self.splitter {
            let mut gone = None;
            let mut pieces = self.body.by_ref().map(|piece| {
                piece.map_err(|error| {
                    gone = Some(error);
                    "the client has disconnected"
                })
            });
            let json = splitter.next(&mut pieces).await;
            if let Some(gone) = gone {
                return Err(gone);
            }
            match json.and_then(|json| json.map(|json| codec.request(&json)).transpose()) {
                Ok(message) => return Ok(message),
                Err(reason) => {
                    tracing::debug!(reason, "invalid message in JSON request stream");
                    self.splitter = None;
                }
            }
        }
        while let Some(piece) = self.body.next().await {
            piece?;
        }
        Ok(None)
    }
}

fn success(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("grpc-metadata-content-type", grpc);
    response
}

/// Builds an error response with the HTTP status for the fault's gRPC code.
fn fault_response(fault: &Fault) -> Response<Body> {
    refusal(http_status(fault.status().0), fault)
}

fn refusal(status: StatusCode, fault: &Fault) -> Response<Body> {
    let mut response = Response::new(Body::from(status_json(fault)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let (code, text) = fault.status();
    if code == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_bytes(text.as_bytes())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, text);
    }
    response
}

/// Builds the error response for a stream that fails before its first message.
fn stream_refusal(fault: &Fault) -> Response<Body> {
    let mut response = refusal(http_status(fault.status().0), fault);
    *response.body_mut() = Body::from(error_line(fault));
    response
}

fn error_line(fault: &Fault) -> Bytes {
    format!("{{\"error\":{}}}\n", status_json(fault)).into()
}

fn status_json(fault: &Fault) -> String {
    let (code, text) = fault.status();
    format!("{{\"code\":{},\"message\":{}}}", code as i32, serde_json::Value::from(text))
}

/// Maps a gRPC code to an HTTP status, as grpc-gateway does.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Canceled => StatusCode::from_u16(499).expect("three digits are a status"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    /// Returns the encoded messages, or an error if the stream is aborted.
    async fn read(pieces: Vec<Result<&'static str, std::io::Error>>) -> Result<Bytes, axum::Error> {
        let body = Body::from_stream(futures_util::stream::iter(pieces));
        Ok(requests(body, Codec::of("/etcdserverpb.Watch/Watch"), 64).collect().await?.to_bytes())
    }

    #[tokio::test]
    async fn a_client_disconnect_aborts_the_request_stream() {
        let create = r#"{"create_request":{"key":"YQ=="}}"#;
        let message = &b"\0\0\0\0\x05\n\x03\n\x01a"[..];
        for (sent, expected) in [("", &b""[..]), (create, message), ("xx", b""), ("{]", b""), ("{", b"")] {
            let whole = read(vec![Ok(sent), Ok("")]).await.expect("the client has ended its side");
            assert_eq!(whole, expected, "{sent}");
            let gone = || Err(std::io::ErrorKind::ConnectionReset.into());
            read(vec![Ok(sent), gone()]).await.expect_err("the client has disconnected");
            read(vec![Ok(sent), Ok("xx"), Ok("{}"), gone()]).await.expect_err("the client has disconnected");
        }
    }
}
