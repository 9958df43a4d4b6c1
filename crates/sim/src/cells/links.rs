//! Faults on the links between nodes: a proxy loses a response, or one stream ends while the others continue.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{Response, StatusCode};
use parking_lot::Mutex;
use tailwater_api::grpc::{self, RequestStream};
use tailwater_rpc::batch;
use tailwater_rpc::marks::LAST_PROGRESS_REQUEST;
use tailwater_rpc::status::Code;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::network::{WATCH, framed};
use super::{CellsBug, World};

/// How long a stream stays open after its final progress request.
const PROGRESS_TIME: Duration = Duration::from_millis(30);

#[derive(Default)]
pub(super) struct Links {
    /// How many calls per thousand lose their response during the storm, and how many streams per thousand end early.
    lost_per_mille: AtomicU32,
    ended_per_mille: AtomicU32,
    /// Signals that terminate shared watch streams.
    shared: Mutex<Vec<Arc<Notify>>>,
}

/// A plan for ending one stream between nodes early.
pub(super) struct StreamEnd {
    after: Option<Duration>,
    now: Arc<Notify>,
    /// Set if the replica sends a progress notification before the stream ends.
    closing: Option<oneshot::Sender<()>>,
}

impl Links {
    pub(super) fn start_faults(&self, world: &World) {
        self.lost_per_mille.store([0, 5, 20][world.index(3)], Ordering::Relaxed);
        self.ended_per_mille.store([0, 200, 600][world.index(3)], Ordering::Relaxed);
    }

    /// Ends all shared watch streams, and leaves other streams open.
    pub(super) fn end_shared_streams(&self) {
        for stream in self.shared.lock().drain(..) {
            stream.notify_one();
        }
    }
}

impl World {
    /// Returns a proxy error response if this call should lose the replica's response.
    pub(super) fn lose_answer(&self, path: &str) -> Option<Response<Body>> {
        // Batch streams are rare, because each carries many calls, so make them fail more often.
        let per_mille = self.links.lost_per_mille.load(Ordering::Relaxed) * if path == batch::PATH { 10 } else { 1 };
        if !self.is_stormy() || !self.chance(per_mille) {
            return None;
        }
        self.oracle.lock().report.faults += 1;
        self.trace(|| format!("a proxy loses the answer to {path}"));
        let mut answer = Response::new(Body::empty());
        if self.has(CellsBug::SentTwice) && path == batch::PATH {
            *answer.headers_mut() = grpc::trailers(Code::Unimplemented as i32, "unknown service");
        } else if self.chance(500) {
            *answer.headers_mut() = grpc::trailers(Code::Unavailable as i32, "upstream connect error");
        } else {
            *answer.status_mut() = StatusCode::BAD_GATEWAY;
        }
        Some(answer)
    }

    /// Decides whether and how a call between nodes ends early. Returns the call's requests, including any that the
    /// replica adds itself.
    pub(super) fn plan_end(&self, path: &str, is_shared: bool, requests: Body) -> (StreamEnd, Body) {
        let is_stream = path == WATCH || path == batch::PATH;
        let ends = is_stream && self.is_stormy() && self.chance(self.links.ended_per_mille.load(Ordering::Relaxed));
        let mut end = StreamEnd { after: ends.then(|| self.millis(20, 2000)), now: Arc::default(), closing: None };
        if is_shared {
            self.links.shared.lock().push(end.now.clone());
        }
        if path != WATCH {
            return (end, requests);
        }
        let (closing, is_closing) = oneshot::channel();
        end.closing = (ends && self.chance(500)).then_some(closing);
        let added = stream::once(is_closing).filter_map(async |told| told.ok().map(|()| LAST_PROGRESS_REQUEST.into()));
        let mut requests = RequestStream::new(requests, usize::MAX);
        let whole = stream::poll_fn(move |cx| requests.poll_message(cx).map(|it| Some(framed(&it.ok()??))));
        (end, Body::from_stream(stream::select(whole, added).map(Ok::<Bytes, Infallible>)))
    }
}

impl StreamEnd {
    pub(super) fn has_progress(&self) -> bool {
        self.closing.is_some()
    }

    /// Waits until it is time to end the stream.
    pub(super) async fn wait(self, world: &World) {
        if let Some(after) = self.after {
            sleep(after).await;
        }
        if self.after.is_none() || !world.is_stormy() {
            return self.now.notified().await;
        }
        world.oracle.lock().report.faults += 1;
        if self.closing.is_some_and(|closing| closing.send(()).is_ok()) {
            sleep(PROGRESS_TIME).await;
        }
    }
}
