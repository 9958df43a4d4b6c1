//! Tells whether a response came from the server itself or from a proxy in front of it.
//!
//! A proxy responds on behalf of a server if it can't reach the server or loses the connection: Envoy with UNAVAILABLE,
//! nginx and HAProxy with an HTTP error and a web page. Such a response must be treated like a broken connection. The
//! server may be dead, and it may have executed the call.

use std::error::Error as _;

use tonic::metadata::MetadataMap;
use tonic::{Code, Response, Status};

use crate::errors::{ETCD_PREFIX, NO_DESCRIPTION, OWN_PREFIX};

const CONTENT_TYPE: &str = "content-type";

/// Whether the connection broke, or a proxy may have responded instead of the server. An UNAVAILABLE error is
/// attributed to the server only if its message shows that the server sent it.
#[must_use]
pub fn is_unanswered(status: &Status) -> bool {
    // Only locally generated errors have an underlying `source` error.
    if status.source().is_some() {
        return true;
    }
    // A content type other than gRPC means that a proxy responded. A missing content type proves nothing, because an
    // error at the end of a stream comes without headers.
    if status.metadata().contains_key(CONTENT_TYPE) && !is_grpc(status.metadata()) {
        return true;
    }
    let text = status.message();
    let is_servers_text = text.starts_with(OWN_PREFIX) || text.starts_with(ETCD_PREFIX) || text == NO_DESCRIPTION;
    status.code() == Code::Unavailable && !is_servers_text
}

/// Returns the response stream if the server has accepted the call. tonic also returns a stream for an HTTP error, and
/// fails only when that stream is read.
///
/// # Errors
/// Fails with UNAVAILABLE if the response isn't gRPC.
pub fn accepted<T>(response: Response<T>) -> Result<T, Status> {
    if is_grpc(response.metadata()) {
        Ok(response.into_inner())
    } else {
        Err(Status::unavailable("the response isn't gRPC; a proxy may have lost its connection to the server"))
    }
}

fn is_grpc(headers: &MetadataMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}
