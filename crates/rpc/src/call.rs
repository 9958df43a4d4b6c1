//! The HTTP representation of a gRPC call: its headers, its request, and its error responses.

use std::pin::Pin;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use prost::Message;
use tailwater_api::{etcdserverpb as pb, grpc};

use crate::headers;
use crate::methods::Method;
use crate::status::{Code, Fault};

/// The header with the client's deadline.
pub const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The header by which a client requires a leader.
pub const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// The header with the version of etcd's client library.
pub const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// A future that resolves to a response.
pub type Answering = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// A call's request body. It may already have been read in order to route the call to a cell.
pub enum Input {
    /// Nothing has been read yet.
    Unread(Body),
    /// The request's message has been read, and may have been decoded.
    Read(Bytes, Decoded),
}

/// A request that was decoded during routing, so that this node's own replica doesn't have to decode it again.
pub enum Decoded {
    /// The request hasn't been decoded.
    Nothing,
    /// The request of `KV.Range`.
    Range(pb::RangeRequest),
    /// The request of `KV.Put`.
    Put(pb::PutRequest),
    /// The request of `KV.Txn`.
    Txn(pb::TxnRequest),
}

impl Decoded {
    /// Decodes the request if its method is one of the three most common ones.
    pub fn of(method: Method, message: &Bytes) -> Result<Self, Fault> {
        Ok(match method {
            Method::Range => Self::Range(decode(message.clone())?),
            Method::Put => Self::Put(decode(message.clone())?),
            Method::Txn => Self::Txn(decode_txn(message.clone())?),
            _ => Self::Nothing,
        })
    }
}

/// Decodes a request, or fails as etcd does on a malformed one.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Fault> {
    M::decode(message).map_err(|error| Fault::malformed(&error))
}

/// Decodes a txn, preallocating one item per list. Each list in a Kubernetes txn has one item, but an empty `Vec` would
/// allocate room for four on the first push.
fn decode_txn(message: Bytes) -> Result<pb::TxnRequest, Fault> {
    let mut txn = pb::TxnRequest {
        compare: Vec::with_capacity(1),
        success: Vec::with_capacity(1),
        failure: Vec::with_capacity(1),
    };
    txn.merge(message).map_err(|error| Fault::malformed(&error))?;
    Ok(txn)
}

/// Builds a request with exactly these headers.
pub fn post(path: &'static str, headers: HeaderMap, body: Body) -> Request<Body> {
    let mut request = Request::new(body);
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.headers_mut() = headers;
    request
}

/// Builds a gRPC request without any client headers.
pub fn call_of(path: &'static str, body: Body) -> Request<Body> {
    let mut headers = HeaderMap::from_iter([(header::TE, HeaderValue::from_static("trailers"))]);
    mark_as_grpc(&mut headers);
    post(path, headers, body)
}

/// Adds the gRPC prefix to an encoded message.
pub fn with_prefix(message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(grpc::PREFIX_BYTES + message.len());
    grpc::put_prefix(&mut out, message.len());
    out.extend_from_slice(message);
    out.freeze()
}

/// Whether the content type is gRPC's.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Sets gRPC's content type.
pub fn mark_as_grpc(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
}

/// Whether the client would rather get an error than wait without a leader.
pub fn requires_leader(headers: &HeaderMap) -> bool {
    headers::find(headers, &HAS_LEADER).is_some_and(|value| value == "true")
}

/// Builds a trailers-only error response.
pub fn refusal(fault: &Fault) -> Response<Body> {
    let (code, text) = fault.status();
    let mut response = Response::new(Body::empty());
    *response.headers_mut() = grpc::trailers(code as i32, text);
    mark_as_grpc(response.headers_mut());
    response
}

/// Builds the response to a request that has gRPC's content type, but isn't a POST.
pub fn not_post(head: &Parts) -> Response<Body> {
    let text = format!("Received a HEADERS frame with :method {:?} which should be POST", head.method.as_str());
    http_refusal(StatusCode::METHOD_NOT_ALLOWED, text)
}

/// Builds the response to a request whose timeout header was rejected by [`timeout`].
pub fn malformed_timeout(reason: &str) -> Response<Body> {
    http_refusal(StatusCode::BAD_REQUEST, format!("malformed grpc-timeout: transport: {reason}"))
}

/// Builds the error response for a request that violates gRPC's transport rules.
fn http_refusal(status: StatusCode, text: String) -> Response<Body> {
    let mut response = refusal(&Fault::Other(Code::Internal, text));
    *response.status_mut() = status;
    response
}

/// Parses `grpc-timeout`: up to eight digits and a unit. The error messages match grpc-go's.
pub fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, String> {
    let Some(value) = headers::find(headers, &TIMEOUT) else { return Ok(None) };
    let text = String::from_utf8_lossy(value.as_bytes());
    match text.len() {
        0 | 1 => return Err(format!("timeout string is too short: {text:?}")),
        2..=9 => {}
        _ => return Err(format!("timeout string is too long: {text:?}")),
    }
    let Some((digits, unit)) = text.split_at_checked(text.len() - 1) else {
        return Err(format!("timeout unit is not recognized: {text:?}"));
    };
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return Err(format!("timeout unit is not recognized: {text:?}")),
    };
    let count = digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse::<u32>().ok()).flatten();
    match count {
        Some(count) => Ok(Some(unit * count)),
        None => Err(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_digits_and_a_unit() {
        let parse = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", HeaderValue::from_static(text));
            timeout(&headers)
        };
        assert_eq!(parse("5S"), Ok(Some(Duration::from_secs(5))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(parse("250m"), Ok(Some(Duration::from_millis(250))));
        let refused = [
            ("S", "timeout string is too short: \"S\""),
            ("999999999S", "timeout string is too long: \"999999999S\""),
            ("5x", "timeout unit is not recognized: \"5x\""),
            ("-5S", "strconv.ParseUint: parsing \"-5\": invalid syntax"),
        ];
        for (text, reason) in refused {
            assert_eq!(parse(text), Err(reason.to_owned()));
        }
        assert_eq!(timeout(&HeaderMap::new()), Ok(None));
    }

    #[test]
    fn a_refusal_is_trailers_only() {
        let response = refusal(&Fault::unserved("etcdserverpb.Auth", "AuthEnable"));
        assert_eq!(response.headers()["grpc-status"], "12");
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let text = "tailwater: etcdserverpb.Auth/AuthEnable is not served by this version";
        assert_eq!(response.headers()["grpc-message"], text);
    }
}
