//! Responses to plain HTTP requests, as etcd words them.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};

/// Limits for draining an unused request body.
const DRAINED_BYTES_MAX: usize = 64 << 10;
const DRAINED_WAIT: Duration = Duration::from_secs(1);
/// The content type of text.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// Returns the 404 response of Go's HTTP server.
pub fn not_found() -> Response<Body> {
    plain(StatusCode::NOT_FOUND, "404 page not found\n".into())
}

/// Returns a text response that browsers must not take for anything else.
pub fn plain(status: StatusCode, body: String) -> Response<Body> {
    let mut response = response(status, TEXT, body);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns a response with the given content type.
pub fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Drains the request body, up to a time and size limit, and then returns `answer`. Some clients, including curl,
/// report an error if a stream ends while they are still sending.
pub async fn behind_body(request: Request<Body>, answer: Response<Body>) -> Response<Body> {
    let drain = Limited::new(request.into_body(), DRAINED_BYTES_MAX).collect();
    // The outcome doesn't matter.
    let _ = tokio::time::timeout(DRAINED_WAIT, drain).await;
    answer
}
