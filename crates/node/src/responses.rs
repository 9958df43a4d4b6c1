//! Builds the responses that a node gives by itself, without the API server.

use axum::body::Body;
use http::{HeaderValue, Request, Response, StatusCode, header};
use tailwater_rpc::status::Code;

pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// Returns a gRPC response that has only trailers.
pub(crate) fn refusal(code: Code, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.headers_mut() = tailwater_api::grpc::trailers(code as i32, text);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

pub(crate) fn is_call<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

pub(crate) fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    if status == StatusCode::NOT_FOUND {
        response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    response
}
