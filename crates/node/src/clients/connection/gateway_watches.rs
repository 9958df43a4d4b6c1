//! Ends a gateway's watch streams one by one when the node drains.
//!
//! A few connections carry the streams of all of a gateway's clients. If they ended with their connection, all those
//! clients would resume at once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use axum::body::{Body, HttpBody as _};
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tailwater_api::grpc;
use tailwater_gateway::Fault;
use tailwater_http2::Call;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::{Draining, drained, part_of};

/// The watch streams that a gateway has opened for its clients on one connection.
pub(super) struct GatewayWatches {
    draining: watch::Receiver<Draining>,
    /// Each stream counts as a connection, so that the drain takes longer.
    tracker: TaskTracker,
    has_any: AtomicBool,
}

impl GatewayWatches {
    pub(super) fn new(draining: watch::Receiver<Draining>, tracker: TaskTracker) -> Self {
        Self { draining, tracker, has_any: AtomicBool::new(false) }
    }

    /// Whether the connection has ever had such a stream.
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// Makes a stream end at a random time of the drain.
    pub(super) fn spread(&self, answer: Call<Body>) -> Call<Body> {
        self.has_any.store(true, Ordering::Relaxed);
        let mut draining = self.draining.clone();
        let turn = self.tracker.track_future(async move {
            let within = drained(&mut draining).await;
            tokio::time::sleep(part_of(within, rand::random())).await;
        });
        Box::pin(async move {
            let response = answer.await;
            if response.headers().contains_key(grpc::STATUS) {
                response
            } else {
                response.map(|body| until(body, turn))
            }
        })
    }
}

/// Ends `body` with UNAVAILABLE once `turn` has come and no more responses are ready.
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
