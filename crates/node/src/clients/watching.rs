//! Ends a connection's watches so that they resume elsewhere without a relist.
//!
//! A client resumes after the last revision that it has seen. For a quiet watch, that revision may have been compacted
//! long ago. So this node first requests a progress notification on the client's behalf.
//!
//! Some clients crash on a response that they didn't ask for. So that notification can be limited to the watchers that
//! expect it. A connection is then kept for as long as one of its other watchers couldn't resume.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http::{HeaderValue, Request};
use hyper::body::Frame;
use parking_lot::Mutex;
use tailwater_api::grpc;
use tailwater_config::connections::ProgressOnClose;
use tailwater_http2::Call;
use tailwater_rpc::marks::{LAST_NOTIFY_REQUEST, LAST_PROGRESS_REQUEST, PROGRESS_ON_CLOSE};
use tailwater_rpc::open_watches::OpenWatches;
use tailwater_rpc::sender::is_forwarded;
use tailwater_rpc::status::Fault;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// How many connections are checked to find one that may be closed.
const CANDIDATES_MAX: usize = 16;
/// The time allowed for a progress notification to reach the socket.
const PROGRESS_TIME: Duration = Duration::from_millis(500);

/// The connections that have watches. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Watching {
    /// Each connection is stored under a random key. Connections from other nodes are left out.
    clients: Arc<Mutex<BTreeMap<u64, Client>>>,
    closing: CancellationToken,
    progress: ProgressOnClose,
}

#[derive(Clone, Debug)]
struct Client {
    streams: usize,
    rebalanced: CancellationToken,
    open: Option<OpenWatches>,
}

/// The watches on one connection.
pub(super) struct Watches {
    all: Watching,
    key: u64,
    open: Option<OpenWatches>,
    /// Signals the connection to make its client reconnect to another node.
    pub(super) rebalanced: CancellationToken,
    closing: CancellationToken,
    ended: CancellationToken,
}

type Signal = Option<Pin<Box<WaitForCancellationFutureOwned>>>;

/// Forwards the client's requests, and inserts a progress request when `closing` fires.
struct Requests {
    body: Option<Body>,
    closing: Signal,
    last_request: &'static [u8],
    /// The part of the gRPC message prefix received so far, and the number of bytes still missing from the current
    /// message.
    prefix: Vec<u8>,
    missing: usize,
}

/// Forwards the responses. After `ended` fires, ends the stream as soon as no more responses are ready.
struct Responses {
    body: Body,
    ended: Signal,
    counted: Option<Arc<Watches>>,
}

impl Watching {
    pub(crate) fn new(progress: ProgressOnClose) -> Self {
        Self { clients: Arc::default(), closing: CancellationToken::new(), progress }
    }

    /// Returns an empty list for the streams of a new connection, if they must be asked before it is closed.
    pub(super) fn open_watches(&self) -> Option<OpenWatches> {
        (self.progress == ProgressOnClose::Asked).then(OpenWatches::default)
    }

    pub(super) fn connection(&self, open: Option<OpenWatches>) -> Arc<Watches> {
        let all = self.clone();
        let closing = self.closing.child_token();
        let (rebalanced, ended) = Default::default();
        Arc::new(Watches { all, key: rand::random(), open, rebalanced, closing, ended })
    }

    pub(super) fn count(&self) -> u64 {
        self.clients.lock().len() as u64
    }

    /// Makes a randomly chosen client reconnect to another node. Returns `false` if it finds none that may move.
    pub(super) fn rebalance_one(&self) -> bool {
        let candidates: Vec<_> = {
            let clients = self.clients.lock();
            let first = rand::random::<u64>();
            let rotated = clients.range(first..).chain(clients.range(..first));
            rotated.take(CANDIDATES_MAX).map(|(key, client)| (*key, client.open.clone())).collect()
        };
        let movable = candidates.iter().find(|(_, open)| open.as_ref().is_none_or(OpenWatches::can_resume));
        let client = movable.and_then(|(key, _)| self.clients.lock().remove(key));
        client.map(|client| client.rebalanced.cancel()).is_some()
    }

    /// Requests progress on all connections at once, because a gateway may need notifications from several connections
    /// before it can forward one to its client. Blocks the calling thread.
    pub(crate) fn send_progress(&self) {
        self.closing.cancel();
        std::thread::sleep(PROGRESS_TIME);
    }
}

impl Watches {
    /// Serves a watch call using `answer`.
    pub(super) fn serve(
        self: Arc<Self>,
        mut request: Request<Body>,
        answer: impl FnOnce(Request<Body>) -> Call<Body>,
    ) -> Call<Body> {
        let [closing, ended] = [&self.closing, &self.ended].map(|it| Some(Box::pin(it.clone().cancelled_owned())));
        let tells_all = self.all.progress == ProgressOnClose::All;
        let last_request = if tells_all { LAST_PROGRESS_REQUEST } else { LAST_NOTIFY_REQUEST };
        let counted = (!is_forwarded(request.headers())).then_some(self);
        if tells_all {
            request.headers_mut().insert(PROGRESS_ON_CLOSE, HeaderValue::from_static("true"));
        }
        let answer = answer(request.map(|body| {
            Body::new(Requests { body: Some(body), closing, last_request, prefix: Vec::new(), missing: 0 })
        }));
        Box::pin(async move {
            let mut response = answer.await;
            if response.headers().contains_key(grpc::STATUS) {
                return response;
            }
            if let Some(Self { all, key, rebalanced, open, .. }) = counted.as_deref() {
                let new = || Client { streams: 0, rebalanced: rebalanced.clone(), open: open.clone() };
                all.clients.lock().entry(*key).or_insert_with(new).streams += 1;
            } else if tells_all {
                response.headers_mut().insert(PROGRESS_ON_CLOSE, HeaderValue::from_static("true"));
            }
            response.map(|body| Body::new(Responses { body, ended, counted }))
        })
    }

    /// Sends a progress notification unless one was already sent, and then ends the watches.
    pub(super) async fn end(&self) {
        if !self.closing.is_cancelled() {
            self.closing.cancel();
            tokio::time::sleep(PROGRESS_TIME).await;
        }
        self.ended.cancel();
    }
}

impl Requests {
    fn is_between_messages(&self) -> bool {
        self.prefix.is_empty() && self.missing == 0
    }

    fn pass(&mut self, mut data: &[u8]) {
        loop {
            let passed = self.missing.min(data.len());
            self.missing -= passed;
            let Some((byte, rest)) = data[passed..].split_first() else { return };
            data = rest;
            self.prefix.push(*byte);
            if let [_, a, b, c, d] = self.prefix[..] {
                self.missing = u32::from_be_bytes([a, b, c, d]) as usize;
                self.prefix.clear();
            }
        }
    }
}

impl HttpBody for Requests {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.is_between_messages() && has_come(&mut self.closing, cx) {
            return Poll::Ready(Some(Ok(Frame::data(self.last_request.into()))));
        }
        let Some(body) = &mut self.body else { return Poll::Pending };
        let frame = std::task::ready!(Pin::new(body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => self.pass(frame.data_ref().map_or(&[], |data| data)),
            // Watches continue after a half-close, so they still need the progress request.
            None if self.is_between_messages() => {
                self.body = None;
                return Poll::Pending;
            }
            _ => {}
        }
        Poll::Ready(frame)
    }
}

impl HttpBody for Responses {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_ready() || !has_come(&mut self.ended, cx) {
            return frame;
        }
        self.body = Body::empty();
        let fault = Fault::Stopped;
        Poll::Ready(Some(Ok(Frame::trailers(grpc::trailers(fault.status().0 as i32, fault.status().1)))))
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        let Some(Watches { all, key, .. }) = self.counted.as_deref() else { return };
        let mut clients = all.clients.lock();
        match clients.get_mut(key) {
            Some(Client { streams, .. }) if *streams > 1 => *streams -= 1,
            _ => drop(clients.remove(key)),
        }
    }
}

/// Whether the signal has fired. Returns true only once.
fn has_come(signal: &mut Signal, cx: &mut Context<'_>) -> bool {
    signal.take_if(|signal| signal.as_mut().poll(cx).is_ready()).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_request_for_progress_never_splits_a_message() {
        let sent = [LAST_PROGRESS_REQUEST, &[0; 5], LAST_PROGRESS_REQUEST].concat();
        for (len, piece) in (0..=sent.len()).flat_map(|len| (1..9).map(move |piece| (len, piece))) {
            let mut requests =
                Requests { body: None, closing: None, last_request: &[], prefix: Vec::new(), missing: 0 };
            sent[..len].chunks(piece).for_each(|piece| requests.pass(piece));
            assert_eq!(requests.is_between_messages(), [0, 10, 15, 25].contains(&len));
        }
    }
}
