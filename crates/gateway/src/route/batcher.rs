//! The gateway side of a stream of [batched calls](tailwater_rpc::batch). All queued calls are sent together. [`Calls`]
//! makes the decisions, and this file does the IO.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use parking_lot::Mutex;
use tailwater_api::grpc::{self, RequestStream};
use tailwater_rpc::batch::{self, FAILURE, SUCCESS, TOO_LARGE, parse_head};
use tailwater_rpc::call::{call_of, with_prefix};
use tailwater_rpc::verdict::Verdict;
use tokio::sync::{Notify, oneshot};

use self::calls::{Added, Calls, Fate, Tick};
use super::unanswered::Unanswered;

mod calls;

/// How long calls are collected into a batch while the replica is busy.
const GATHER_MAX: Duration = Duration::from_millis(1);
/// The tick interval for [`Calls`].
const TICK: Duration = Duration::from_millis(500);

/// `None` means that the call must be resent without batching. That is safe, because it either had no effect or is a
/// read.
pub(super) type Outcome = Result<Option<Response<Body>>, Unanswered>;

#[derive(Default)]
pub(super) struct Batcher(Mutex<State>);

#[derive(Default)]
struct State {
    calls: Calls<oneshot::Sender<Outcome>>,
    /// Replaced when a stream ends, because the task that sends the old stream's requests may briefly outlive it and
    /// must not take the next stream's calls.
    signals: Arc<Signals>,
}

#[derive(Default)]
struct Signals {
    queued: Notify,
    less_busy: Notify,
}

/// A call in a batch.
pub(super) struct Queued {
    pub(super) outcome: oneshot::Receiver<Outcome>,
    /// Whether there is no stream yet. The caller must then spawn [`Batcher::run`].
    pub(super) must_open: bool,
}

impl Batcher {
    /// Returns `None` if the call must be sent without batching.
    pub(super) fn enqueue(&self, kind: u8, headers: &HeaderMap, message: &[u8]) -> Option<Queued> {
        let (answer, outcome) = oneshot::channel();
        let mut state = self.0.lock();
        let added = state.calls.add(kind, headers, message, answer)?;
        if added != Added::Nothing {
            state.signals.queued.notify_one();
        }
        Some(Queued { outcome, must_open: added == Added::Open })
    }

    /// Whether this stream has so many calls in progress that another CPU core should serve the next ones.
    pub(super) fn is_busy(&self) -> bool {
        self.0.lock().calls.is_busy()
    }

    /// Runs one stream until it goes idle or fails. `open` sends the stream's request. `on_stall` is called while calls
    /// go unanswered. `is_retired` reports whether the connection is waiting to close.
    pub(super) async fn run<F>(
        self: Arc<Self>,
        open: impl FnOnce(Request<Body>) -> F,
        on_stall: impl Fn(),
        is_retired: impl Fn() -> bool,
    ) where
        F: Future<Output = Result<Response<Body>, Unanswered>>,
    {
        let signals = Arc::clone(&self.0.lock().signals);
        let batches = stream::unfold((Arc::clone(&self), signals), async |(batcher, signals)| {
            let batch = batcher.next_batch(&signals).await?;
            Some((Ok::<_, Infallible>(batch), (batcher, signals)))
        });
        let end = tokio::select! {
            biased;
            end = self.exchange(open(call_of(batch::PATH, Body::from_stream(batches)))) => end,
            is_idle = self.tick_until_over(on_stall, is_retired) => if is_idle { return } else { Err(Unanswered::Unreached) },
        };
        let unanswered = {
            let mut state = self.0.lock();
            state.signals = Arc::default();
            state.calls.on_end(end)
        };
        for (answer, fate) in unanswered {
            // The client may have stopped waiting.
            drop(answer.send(match fate {
                Fate::Alone => Ok(None),
                Fate::Failed(why) => Err(why),
            }));
        }
    }

    /// Relays responses until the stream breaks. Returns `Ok` if the stream was refused.
    async fn exchange(
        &self,
        response: impl Future<Output = Result<Response<Body>, Unanswered>>,
    ) -> Result<Verdict, Unanswered> {
        let response = response.await?;
        let verdict = Verdict::of(&response);
        if verdict != Verdict::Final || response.headers().contains_key(grpc::STATUS) {
            return Ok(verdict);
        }
        self.0.lock().calls.on_accepted();
        self.receive(RequestStream::new(response.into_body(), usize::MAX)).await;
        Err(Unanswered::Unreached)
    }

    /// Waits for the next batch. Returns `None` once the stream that `signals` belongs to has ended.
    async fn next_batch(&self, signals: &Arc<Signals>) -> Option<Bytes> {
        signals.queued.notified().await;
        let less_busy = signals.less_busy.notified();
        if self.is_busy() {
            tokio::time::timeout(GATHER_MAX, less_busy).await.ok();
        }
        // Yield, so that other calls can join the batch, unless this seems to be the only call.
        if self.0.lock().calls.has_company() {
            tokio::task::yield_now().await;
        }
        let mut state = self.0.lock();
        Arc::ptr_eq(&state.signals, signals).then(|| state.calls.take_batch())
    }

    async fn receive(&self, mut answers: RequestStream<Body>) -> Option<Infallible> {
        loop {
            let (id, kind, headers) = parse_head(&answers.message().await.ok()??)?;
            let body = match kind {
                // Copy the message, so that a stalled client doesn't keep the buffers of other responses alive.
                SUCCESS => Some(Body::new(Whole(Some(with_prefix(&answers.message().await.ok()??)), true))),
                FAILURE => Some(Body::empty()),
                TOO_LARGE => None,
                _ => return None,
            };
            let response = body.map(|body| {
                let mut response = Response::new(body);
                *response.headers_mut() = headers;
                response
            });
            drop(self.answered(id)?.send(Ok(response)));
        }
    }

    fn answered(&self, id: u32) -> Option<oneshot::Sender<Outcome>> {
        let mut state = self.0.lock();
        let was_busy = state.calls.is_busy();
        let answer = state.calls.on_answer(id);
        if was_busy && !state.calls.is_busy() {
            state.signals.less_busy.notify_waiters();
        }
        answer
    }

    /// Returns `true` if the stream was closed for being idle, or `false` if it was lost.
    async fn tick_until_over(&self, on_stall: impl Fn(), is_retired: impl Fn() -> bool) -> bool {
        loop {
            tokio::time::sleep(TICK).await;
            let is_retired = is_retired();
            let mut state = self.0.lock();
            match state.calls.tick(is_retired) {
                Tick::Working => {}
                Tick::Stalled => on_stall(),
                Tick::Lost => return false,
                Tick::Closed => {
                    state.signals = Arc::default();
                    return true;
                }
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
