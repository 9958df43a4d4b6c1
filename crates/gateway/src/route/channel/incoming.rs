//! The body of a replica's response.
//!
//! A call with the minimum window is read directly from h2. While the window is larger than that, a task also moves any
//! data that the client hasn't read into a backlog. This allows those bytes to be counted, and stops small frames from
//! keeping h2's read buffers alive.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http_body::Frame;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep_until};

use super::window::Window;
use super::{OpenCall, Shared};

/// The size of each block in a backlog.
const BLOCK_BYTES: usize = 16 << 10;

type Next = Option<Result<Frame<Bytes>, h2::Error>>;

pub(super) struct Incoming {
    /// Exactly one of `direct` and `grown` is set.
    direct: Option<Source>,
    grown: Option<(Arc<Mutex<Backlog>>, JoinSet<()>)>,
}

struct Source {
    stream: RecvStream,
    window: Window,
    _call: OpenCall,
}

#[derive(Default)]
struct Backlog {
    /// `None` once the call has been cancelled for lack of memory.
    source: Option<Source>,
    blocks: VecDeque<Vec<u8>>,
    bytes: usize,
    /// How the stream ended, once that is known. It is delivered after the data.
    end: Option<Next>,
    client: Option<Waker>,
    /// The task's waker. Set while the task has no timer running, in which case a new reservation must wake it.
    task: Option<Waker>,
}

impl Incoming {
    pub(super) fn new(stream: RecvStream, connection: Arc<Shared>, call: OpenCall) -> Self {
        let window = Window::new(stream.stream_id(), connection);
        Self { direct: Some(Source { stream, window, _call: call }), grown: None }
    }

    /// Creates a body for a reader that never waits for a client. No data accumulates, so it gets the largest window
    /// without reserving memory.
    pub(super) fn eager(stream: RecvStream, connection: Arc<Shared>, call: OpenCall) -> Self {
        let window = Window::new(stream.stream_id(), connection).fixed_at_most();
        Self { direct: Some(Source { stream, window, _call: call }), grown: None }
    }

    fn start_backlog(&mut self) {
        let backlog = Arc::new(Mutex::new(Backlog { source: self.direct.take(), ..Backlog::default() }));
        let (_, task) = self.grown.insert((Arc::clone(&backlog), JoinSet::new()));
        task.spawn(async move {
            let mut timer = pin!(sleep_until(Instant::now()));
            poll_fn(|cx| backlog.lock().poll_fill(timer.as_mut(), cx)).await;
        });
    }
}

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Next> {
        let this = self.get_mut();
        if let Some((backlog, _)) = &this.grown {
            let mut backlog = backlog.lock();
            let is_over = backlog.bytes == 0 && backlog.end.is_none();
            this.direct = backlog.source.take_if(|source| is_over && !source.window.is_grown());
            if this.direct.is_none() {
                return backlog.poll_next(cx);
            }
        }
        this.grown = None;
        let source = this.direct.as_mut().expect("set unless there is a backlog");
        let next = ready!(source.poll_next(cx));
        if let Some(data) = data_of(&next) {
            source.window.on_read(data.len());
            if source.window.is_grown() {
                this.start_backlog();
            }
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.direct.as_ref().is_some_and(|source| source.stream.is_end_stream())
    }
}

impl Source {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        let next = match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => self.stream.flow_control().release_capacity(data.len()).map(|()| Some(Frame::data(data))),
            Some(Err(error)) => Err(error),
            None => ready!(self.stream.poll_trailers(cx)).map(|trailers| trailers.map(Frame::trailers)),
        };
        Poll::Ready(match next {
            // The replica has answered without reading all of the request.
            Err(error) if error.is_reset() && error.reason() == Some(Reason::NO_ERROR) => None,
            next => next.transpose(),
        })
    }
}

impl Backlog {
    /// Moves received data into the backlog, and resizes an idle window. Returns `Ready` once the source is gone.
    fn poll_fill(&mut self, mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(source) = &mut self.source {
            if self.end.is_none()
                && let Poll::Ready(next) = source.poll_next(cx)
            {
                if let Some(waker) = self.client.take() {
                    waker.wake();
                }
                match data_of(&next) {
                    Some(data) if source.window.cover(self.bytes + data.len()) => self.push(data),
                    Some(_) => {
                        tracing::warn!(
                            "ended a forwarded call because its client reads too slowly; raise --watch-memory-bytes"
                        );
                        *self = Self { end: Some(Some(Err(Reason::CANCEL.into()))), ..Self::default() };
                    }
                    None => self.end = Some(next),
                }
                continue;
            }
            let Some(quiet_at) = source.window.quiet_at() else {
                self.task = Some(cx.waker().clone());
                return Poll::Pending;
            };
            timer.as_mut().reset(quiet_at);
            ready!(timer.as_mut().poll(cx));
            source.window.on_quiet(self.bytes > 0);
        }
        Poll::Ready(())
    }

    fn push(&mut self, data: &[u8]) {
        self.bytes += data.len();
        // An empty backlog means that the client is keeping up, so the first block gets no spare capacity.
        let Some(last) = self.blocks.back_mut() else { return self.blocks.push_back(data.to_vec()) };
        let (fitting, rest) = data.split_at(data.len().min(last.capacity() - last.len()));
        last.extend_from_slice(fitting);
        if !rest.is_empty() {
            let mut block = Vec::with_capacity(BLOCK_BYTES);
            block.extend_from_slice(rest);
            self.blocks.push_back(block);
        }
    }

    fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Next> {
        let (Some(block), Some(Source { window, .. })) = (self.blocks.pop_front(), &mut self.source) else {
            self.client = Some(cx.waker().clone());
            return self.end.as_mut().map_or(Poll::Pending, |end| Poll::Ready(end.take()));
        };
        self.bytes -= block.len();
        window.on_read(block.len());
        if let Some(waker) = self.task.take_if(|_| window.quiet_at().is_some()) {
            waker.wake();
        }
        Poll::Ready(Some(Ok(Frame::data(block.into()))))
    }
}

fn data_of(next: &Next) -> Option<&Bytes> {
    next.as_ref()?.as_ref().ok()?.data_ref()
}
