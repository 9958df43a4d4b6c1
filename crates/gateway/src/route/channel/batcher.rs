//! The gateway's side of a stream of [batched calls](crate::batch). Whatever waits is sent together.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, Uri};
use http_body::Frame;
use parking_lot::Mutex;
use tailwater_api::grpc::{self, RequestStream};
use tokio::sync::{Notify, oneshot};

use super::Connection;
use crate::batch::{CALLS_MAX, FAILURE, SUCCESS, parse_head, put_head};
use crate::route::framed;
use crate::route::replica::Unanswered;
use crate::rpc::mark_as_grpc;

/// While this many bytes wait, the stream's window limits the rate. Further calls then get streams of their own.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// While the replica has this many calls, further ones gather for up to `GATHER_MAX`. Each batch of reads costs the replica
/// a round trip to the leader, and it makes only one at a time anyway.
const BUSY_CALLS: usize = 32;
const GATHER_MAX: Duration = Duration::from_millis(1);
/// A stream ends after one or two such periods without calls, so that its connection can rest or close.
const IDLE: Duration = Duration::from_millis(100);

/// `None` means that the call had no effect, and must be sent by itself.
pub(super) type Outcome = Result<Option<Response<Body>>, Unanswered>;

#[derive(Default)]
pub(super) struct Batcher {
    state: Mutex<State>,
    queued: Notify,
    less_busy: Notify,
}

#[derive(Default)]
struct State {
    phase: Phase,
    waiting: Vec<u8>,
    unanswered: BTreeMap<u32, oneshot::Sender<Outcome>>,
    /// How many of the unanswered calls the replica has.
    sent: usize,
    last_id: u32,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Closed,
    Open,
    /// The replica is of an older release.
    Unsupported,
}

impl Connection {
    /// Queues a call, and opens the stream if necessary. Returns `None` if the call must be sent by itself.
    pub(super) fn enqueue(
        self,
        uri: impl FnOnce() -> Uri,
        kind: u8,
        headers: &HeaderMap,
        message: &[u8],
    ) -> Option<oneshot::Receiver<Outcome>> {
        let batcher = &self.shared.batcher;
        let mut state = batcher.state.lock();
        if state.phase == Phase::Unsupported
            || state.waiting.len() > WAITING_BYTES_MAX
            || state.unanswered.len() >= CALLS_MAX
        {
            return None;
        }
        if state.waiting.is_empty() {
            batcher.queued.notify_one();
        }
        let (id, (answer, outcome)) = (state.last_id.wrapping_add(1), oneshot::channel());
        state.last_id = id;
        state.unanswered.insert(id, answer);
        put_head(&mut state.waiting, id, kind, headers);
        grpc::put_prefix(&mut state.waiting, message.len());
        state.waiting.extend_from_slice(message);
        if std::mem::replace(&mut state.phase, Phase::Open) == Phase::Closed {
            tokio::spawn(self.clone().run_batches(uri()));
        }
        Some(outcome)
    }

    async fn run_batches(self, uri: Uri) {
        let shared = Arc::clone(&self.shared);
        let (phase, outcome) = tokio::select! {
            () = shared.batcher.close_when_idle() => return,
            ended = self.exchange(uri) => match ended {
                Ok(phase) => (phase, Ok(())),
                Err(why) => (Phase::Closed, Err(why)),
            },
        };
        let state = std::mem::replace(&mut *shared.batcher.state.lock(), State { phase, ..State::default() });
        // A client may have stopped waiting.
        state.unanswered.into_values().for_each(|answer| drop(answer.send(outcome.map(|()| None))));
    }

    /// Runs the stream until it breaks. Returns `Ok` if the replica has read none of it.
    async fn exchange(mut self, uri: Uri) -> Result<Phase, Unanswered> {
        let mut head = Request::post(uri).header("te", "trailers").body(()).expect("all parts are valid");
        mark_as_grpc(head.headers_mut());
        let call = self.open_call();
        let Ok((response, stream)) = self.sender.send_request(head, false) else { return Ok(Phase::Closed) };
        let batcher = &self.shared.batcher;
        let receiving = async {
            let response = response.await?;
            if response.headers().contains_key(grpc::STATUS) || !response.status().is_success() {
                return Ok(Phase::Unsupported);
            }
            let answers = super::Incoming::eager(response.into_body(), Arc::clone(&self.shared), call);
            batcher.receive(RequestStream::new(answers, usize::MAX)).await;
            Err(Unanswered::Unreached)
        };
        tokio::select! {
            biased;
            ended = receiving => ended,
            // The response reports any failure.
            Some(never) = batcher.send(stream) => match never {},
        }
    }
}

impl Batcher {
    async fn send(&self, mut stream: h2::SendStream<Bytes>) -> Option<Infallible> {
        loop {
            let less_busy = self.less_busy.notified();
            if self.state.lock().sent >= BUSY_CALLS {
                tokio::time::timeout(GATHER_MAX, less_busy).await.ok();
            }
            // Let the other waiting calls have their turn first.
            tokio::task::yield_now().await;
            super::await_room(&mut stream).await?;
            let waiting = {
                let mut state = self.state.lock();
                state.sent = state.unanswered.len();
                std::mem::replace(&mut state.waiting, Vec::with_capacity(16 << 10))
            };
            if !waiting.is_empty() {
                stream.send_data(waiting.into(), false).ok()?;
            }
            self.queued.notified().await;
        }
    }

    async fn receive(&self, mut answers: RequestStream<super::Incoming>) -> Option<Infallible> {
        loop {
            let (id, kind, headers) = parse_head(&answers.message().await.ok()??)?;
            let mut response = match kind {
                // The copy keeps a stalled client from holding the bytes of other answers.
                SUCCESS => Some(Response::new(Body::new(Whole(Some(framed(&answers.message().await.ok()??)), true)))),
                FAILURE => Some(Response::new(Body::empty())),
                _ => None,
            };
            if let Some(response) = &mut response {
                *response.headers_mut() = headers;
            }
            drop(self.answered(id)?.send(Ok(response)));
        }
    }

    fn answered(&self, id: u32) -> Option<oneshot::Sender<Outcome>> {
        let mut state = self.state.lock();
        if state.sent == BUSY_CALLS {
            self.less_busy.notify_waiters();
        }
        state.sent = state.sent.checked_sub(1)?;
        state.unanswered.remove(&id)
    }

    async fn close_when_idle(&self) {
        let mut seen = None;
        loop {
            tokio::time::sleep(IDLE).await;
            let mut state = self.state.lock();
            if seen.replace(state.last_id) == Some(state.last_id) && state.unanswered.is_empty() {
                *state = State::default();
                return;
            }
        }
    }
}

/// A message, and whether the trailers are still to come.
struct Whole(Option<Bytes>, bool);

impl http_body::Body for Whole {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let data = self.0.take().map(Frame::data);
        Poll::Ready(
            data.or_else(|| std::mem::take(&mut self.1).then(|| Frame::trailers(grpc::trailers(0, "")))).map(Ok),
        )
    }
}
