//! The body of a forwarded response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use http_body::Frame;
use tailwater_api::grpc;
use tailwater_rpc::status::Code;

use super::replica::ActiveCall;

/// Forwards frames on demand. A broken connection is reported as a gRPC status that clients understand.
pub(super) struct ForwardedBody {
    body: Body,
    /// Counts the call as active until it ends.
    call: Option<ActiveCall>,
}

impl ForwardedBody {
    pub(super) fn new(body: Body, call: ActiveCall) -> Self {
        Self { body, call: Some(call) }
    }
}

impl http_body::Body for ForwardedBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::convert::Infallible>>> {
        if self.call.is_none() {
            return Poll::Ready(None);
        }
        Poll::Ready(match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                if frame.is_trailers() {
                    self.call = None;
                }
                Some(Ok(frame))
            }
            None => {
                self.call = None;
                None
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "lost the connection to a replica in the middle of a response");
                self.call = None;
                let text = "tailwater: lost the connection to the replica in the middle of its response";
                Some(Ok(Frame::trailers(grpc::trailers(Code::Unavailable as i32, text))))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        self.call.is_none() || self.body.is_end_stream()
    }
}
