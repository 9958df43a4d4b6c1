//! Ends a connection's lease keepalive streams when the node drains, so that their clients renew elsewhere.
//!
//! The requests are cut off first. The call then answers the renewals that it has, and ends with UNAVAILABLE.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Frame;
use tailwater_api::grpc;
use tailwater_http2::Call;
use tailwater_rpc::status::Fault;
use tokio_util::sync::CancellationToken;

pub(super) const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Serves a keepalive call using `answer`, until `drained` is cancelled.
pub(super) fn serve(
    request: Request<Body>,
    drained: &CancellationToken,
    answer: impl FnOnce(Request<Body>) -> Call<Body>,
) -> Call<Body> {
    let is_cut = Arc::new(AtomicBool::new(false));
    let answer = answer(request.map(|body| cut_off(body, drained.clone(), is_cut.clone())));
    let with_status = move |frame: Frame<_>| {
        if frame.is_data() || !is_cut.load(Ordering::Relaxed) {
            return frame;
        }
        let fault = Fault::Stopped;
        Frame::trailers(grpc::trailers(fault.status().0 as i32, fault.status().1))
    };
    Box::pin(async move { answer.await.map(|body| Body::new(body.map_frame(with_status))) })
}

fn cut_off(requests: Body, drained: CancellationToken, is_cut: Arc<AtomicBool>) -> Body {
    let mut requests = requests.into_data_stream();
    let mut drained = Box::pin(drained.cancelled_owned());
    // Some clients open a stream for each renewal, and don't retry it.
    let mut has_begun = false;
    let open = stream::poll_fn(move |cx| {
        let next = requests.poll_next_unpin(cx);
        has_begun |= next.is_ready();
        if next.is_ready() || !has_begun || drained.as_mut().poll(cx).is_pending() {
            return next;
        }
        is_cut.store(true, Ordering::Relaxed);
        Poll::Ready(None)
    });
    Body::from_stream(open.fuse())
}
