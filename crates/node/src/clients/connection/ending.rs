//! Ends a watch stream so that its client resumes it elsewhere.

use std::task::Poll;

use axum::body::{Body, HttpBody as _};
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tailwater_api::grpc;
use tailwater_http2::Call;
use tailwater_rpc::status::Fault;

/// Ends the stream with UNAVAILABLE once `turn` has come and no more responses are ready.
pub(super) fn end_at(answer: Call<Body>, turn: impl Future<Output = ()> + Send + 'static) -> Call<Body> {
    Box::pin(async move {
        let response = answer.await;
        if response.headers().contains_key(grpc::STATUS) { response } else { response.map(|body| until(body, turn)) }
    })
}

fn until(mut body: Body, turn: impl Future<Output = ()> + Send + 'static) -> Body {
    let mut turn = Box::pin(turn);
    Body::new(StreamBody::new(stream::poll_fn(move |cx| {
        let frame = std::pin::Pin::new(&mut body).poll_frame(cx);
        if frame.is_ready() || turn.as_mut().poll(cx).is_pending() {
            return frame;
        }
        body = Body::empty();
        let fault = Fault::Stopped;
        Poll::Ready(Some(Ok(Frame::trailers(grpc::trailers(fault.status().0 as i32, fault.status().1)))))
    })))
}
