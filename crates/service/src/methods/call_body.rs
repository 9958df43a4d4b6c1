//! The body of a call's response, which counts what it sends.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use tailwater_api::grpc;
use tailwater_rpc::status::{Code, Fault};
use tokio::time::Sleep;

use crate::answer::Answer;
use crate::server::tenants::Observation;

/// The response body of one call. If it is dropped before the trailers are sent, the call counts as cancelled.
pub(crate) struct CallBody {
    answer: Answer,
    /// The client's deadline. Used for streams.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The observation ends when the trailers are sent.
    observation: Box<Observation>,
}

impl CallBody {
    /// Creates a body that ends with `DeadlineExceeded` after `limit`.
    pub(crate) fn new(answer: Answer, limit: Option<Duration>, observation: Box<Observation>) -> Self {
        let deadline = limit.map(|limit| Box::pin(tokio::time::sleep(limit)));
        Self { answer, deadline, observation }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, (i32, String)>> {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            self.answer = Answer::Done;
            let (code, text) = Fault::DeadlineExceeded.status();
            return Poll::Ready(Err((code as i32, text.to_owned())));
        }
        self.answer.poll_chunk(cx)
    }
}

impl http_body::Body for CallBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.observation.is_ended() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(match ready!(self.poll_chunk(cx)) {
            Ok(chunk) => {
                self.observation.sent(&chunk);
                Frame::data(chunk)
            }
            Err((code, text)) => {
                self.observation.end((code != 0).then(|| Fault::Other(Code::from_number(code), text.clone())));
                Frame::trailers(grpc::trailers(code, &text))
            }
        })))
    }
}
