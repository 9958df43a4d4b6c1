//! An HTTP/2 stream: the incoming request, the call that handles it, and the response, which is sent at the client's
//! pace.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Method, Request, Response};
use http_body::Body;

use crate::body::{Inbound, Incoming};
use crate::connection::Config;
use crate::frame::{PAYLOAD_MAX, WINDOW_DEFAULT, flag, kind};
use crate::hpack;
use crate::out::Out;
use crate::pings::{BDP_PING, BdpPings, Strikes};
use crate::wake::SlotWaker;

/// Target size of one write. Response bodies aren't polled while this many bytes are buffered.
pub(crate) const GATHER_BYTES: usize = 64 << 10;
/// Number of bytes that a stream may output before it yields to other streams.
const TURN_BYTES: usize = 16 << 10;

/// A future that produces the response to a request.
pub type Call<B> = Pin<Box<dyn Future<Output = Response<B>> + Send>>;

/// Handles the requests on a connection.
///
/// Calls are started and first polled in the order of their requests. Data that arrives for a request body wakes its
/// reader at once, before any call is polled.
pub trait Service<B> {
    /// Starts handling a request. The future is dropped if the client cancels the call.
    fn call(&self, request: Request<Incoming>) -> Call<B>;
}

impl<B, F: Fn(Request<Incoming>) -> Call<B>> Service<B> for F {
    fn call(&self, request: Request<Incoming>) -> Call<B> {
        self(request)
    }
}

/// The output state shared by all streams on a connection.
pub(crate) struct Sending {
    pub(crate) out: Out,
    /// The connection's send window, in bytes.
    pub(crate) window: i64,
    /// The initial send window of a new stream, in bytes.
    pub(crate) stream_window: i64,
    pub(crate) strikes: Strikes,
    pub(crate) bdp_pings: BdpPings,
}

impl Sending {
    pub(crate) fn new(strikes: Strikes) -> Self {
        Self {
            out: Out::default(),
            window: WINDOW_DEFAULT,
            stream_window: WINDOW_DEFAULT,
            strikes,
            bdp_pings: BdpPings::default(),
        }
    }
}

/// The current phase of a stream.
enum Work<B> {
    /// The service hasn't been called yet. Holds the request and any data that arrived with its headers.
    Opened(Box<Request<()>>, Option<Bytes>),
    Call(Call<B>),
    Answer(B),
}

/// The outcome of polling a stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The stream is waiting for its waker or for a stream-level window update.
    Waits,
    /// The stream has more to send, but yields to other streams.
    Again,
    /// The output buffer is full and must be written first.
    NoRoom,
    /// The connection's send window is exhausted.
    NoWindow,
    /// The whole response has been queued.
    Finished,
    /// The stream has failed.
    Failed,
}

pub(crate) struct Stream<B> {
    pub(crate) id: u32,
    work: Work<B>,
    inbound: Option<Arc<Inbound>>,
    is_head: bool,
    /// The client has closed its side of the stream.
    pub(crate) client_ended: bool,
    /// The body size declared in `content-length`, to be compared with `received`.
    announced: Option<u64>,
    received: u64,
    /// The stream's send window, in bytes. It can become negative if the client lowers the initial window size.
    pub(crate) window: i64,
    /// Number of bytes that the client may still send on this stream.
    pub(crate) receive_window: i64,
    /// Number of received bytes that still count against the connection's window.
    pub(crate) unreleased: usize,
    /// Bytes of the receive window that have been freed but not yet announced to the client.
    untold: usize,
    /// Whether the receive window has grown.
    is_grown: bool,
    /// The part of `unreleased` that is padding, which the service never reads.
    pub(crate) padding: usize,
    /// Response data that is waiting for buffer space or for a send window to open.
    pending: Bytes,
    /// Whether `pending` is the end of the response.
    is_last: bool,
}

impl<B: Body<Data = Bytes> + Unpin> Stream<B> {
    pub(crate) fn new(id: u32, request: Request<()>, window: i64, receive_window: i64) -> Self {
        let announced = request.headers().get(CONTENT_LENGTH);
        Self {
            id,
            // Treat an unparsable length as one that can never match.
            announced: announced.map(|bytes| bytes.to_str().ok().and_then(|b| b.parse().ok()).unwrap_or(u64::MAX)),
            received: 0,
            is_head: request.method() == Method::HEAD,
            work: Work::Opened(Box::new(request), None),
            inbound: None,
            client_ended: false,
            window,
            receive_window,
            unreleased: 0,
            untold: 0,
            is_grown: false,
            padding: 0,
            pending: Bytes::new(),
            is_last: false,
        }
    }

    /// Adds data received from the client.
    pub(crate) fn push(&mut self, data: Bytes, waker: &Arc<SlotWaker>) {
        self.received += data.len() as u64;
        if let (Work::Opened(_, early @ None), None) = (&mut self.work, &self.inbound) {
            *early = Some(data);
            return;
        }
        self.inbound(waker).push(data);
    }

    /// Records that the client has closed its side. Returns false if the body size doesn't match `content-length`.
    pub(crate) fn end(&mut self) -> bool {
        self.client_ended = true;
        if let Some(inbound) = &self.inbound {
            inbound.end();
        }
        self.announced.is_none_or(|announced| announced == self.received)
    }

    /// Returns the number of bytes consumed since the last call, to be added back to the connection's window.
    pub(crate) fn take_credit(&mut self) -> usize {
        let mut credit = std::mem::take(&mut self.padding);
        match (&self.inbound, &self.work) {
            (Some(inbound), _) => credit += inbound.take_credit(),
            (None, Work::Opened(..)) => {}
            // The whole body was passed to the call at the start.
            (None, _) => credit = self.unreleased,
        }
        self.unreleased -= credit;
        self.untold += credit;
        credit
    }

    /// Takes the increment for this stream's next WINDOW_UPDATE, if one is worth sending.
    ///
    /// A call that reads a lot before responding must be receiving a large request. Its window grows to half of the
    /// connection window, so that a high-latency client needs fewer round trips. We also send a WINDOW_UPDATE for each
    /// full frame, so that a client on a slow link can tell that we are still alive. Other streams may stall for a long
    /// time, so their windows stay small.
    pub(crate) fn take_untold(&mut self, config: &Config) -> Option<u32> {
        let is_collecting = matches!(self.work, Work::Call(_));
        let quarter = (config.stream_window_bytes / 4) as usize;
        let worth = if is_collecting { quarter.min(PAYLOAD_MAX / 2) } else { quarter };
        if self.client_ended || self.untold < worth {
            return None;
        }
        if is_collecting && !std::mem::replace(&mut self.is_grown, true) {
            self.untold += (config.connection_window_bytes / 2).saturating_sub(config.stream_window_bytes) as usize;
        }
        let untold = u32::try_from(std::mem::take(&mut self.untold)).ok()?;
        self.receive_window += i64::from(untold);
        Some(untold)
    }

    /// Returns the buffer for a streamed request body, creating it if necessary.
    fn inbound(&mut self, waker: &Arc<SlotWaker>) -> &Arc<Inbound> {
        let Self { inbound, work, .. } = self;
        inbound.get_or_insert_with(|| {
            let inbound = Inbound::new(waker.clone());
            if let Work::Opened(_, early) = work
                && let Some(early) = early.take()
            {
                inbound.push(early);
            }
            Arc::new(inbound)
        })
    }

    fn incoming(&mut self, waker: &Arc<SlotWaker>, early: Option<Bytes>) -> Incoming {
        if self.client_ended && self.inbound.is_none() {
            return Incoming::whole(early);
        }
        let has_ended = self.client_ended;
        let inbound = self.inbound(waker);
        if let Some(early) = early {
            inbound.push(early);
        }
        if has_ended {
            inbound.end();
        }
        Incoming::arriving(inbound.clone())
    }

    /// Advances the stream as far as possible. `cx` must wake this stream.
    pub(crate) fn poll(
        &mut self,
        service: &impl Service<B>,
        sending: &mut Sending,
        waker: &Arc<SlotWaker>,
        cx: &mut Context<'_>,
    ) -> Turn {
        if let Work::Opened(request, early) = &mut self.work {
            let request = std::mem::take(&mut **request);
            let early = early.take();
            let body = self.incoming(waker, early);
            self.work = Work::Call(service.call(request.map(|()| body)));
        }
        if let Work::Call(call) = &mut self.work {
            let Poll::Ready(response) = call.as_mut().poll(cx) else { return Turn::Waits };
            let (mut head, body) = response.into_parts();
            let is_all = self.is_head || body.is_end_stream();
            if !is_all
                && let Some(bytes) = body.size_hint().exact()
                && !head.headers.contains_key(CONTENT_LENGTH)
            {
                head.headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes));
            }
            let flags = if is_all { flag::END_STREAM } else { 0 };
            sending.out.headers(self.id, flags, |block| hpack::encode_head(block, head.status, &head.headers));
            sending.strikes.forgive();
            self.work = Work::Answer(body);
            if is_all {
                return Turn::Finished;
            }
        }
        self.poll_answer(sending, cx)
    }

    fn poll_answer(&mut self, sending: &mut Sending, cx: &mut Context<'_>) -> Turn {
        let begin = sending.out.len();
        loop {
            if let Some(turn) = self.send_pending(sending) {
                return turn;
            }
            if self.is_last {
                return Turn::Finished;
            }
            // Don't poll the body while the stream's send window is exhausted.
            if self.window <= 0 {
                return Turn::Waits;
            }
            if sending.window <= 0 {
                return Turn::NoWindow;
            }
            if sending.out.len() >= GATHER_BYTES {
                return Turn::NoRoom;
            }
            if sending.out.len() - begin >= TURN_BYTES {
                return Turn::Again;
            }
            let Work::Answer(body) = &mut self.work else { return Turn::Failed };
            match Pin::new(body).poll_frame(cx) {
                Poll::Pending => return Turn::Waits,
                Poll::Ready(Some(Err(_))) => return Turn::Failed,
                Poll::Ready(None) => {
                    sending.out.frame(kind::DATA, flag::END_STREAM, self.id, &[]);
                    return Turn::Finished;
                }
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.pending = data,
                    Err(frame) => {
                        if let Ok(trailers) = frame.into_trailers() {
                            let encode = |block: &mut _| hpack::encode(block, &trailers);
                            sending.strikes.forgive();
                            sending.out.headers(self.id, flag::END_STREAM, encode);
                            return Turn::Finished;
                        }
                    }
                },
            }
            self.is_last = matches!(&self.work, Work::Answer(body) if body.is_end_stream());
            if self.is_last && self.pending.is_empty() {
                sending.out.frame(kind::DATA, flag::END_STREAM, self.id, &[]);
                return Turn::Finished;
            }
        }
    }

    /// Sends as much of `pending` as fits. If data is left over, returns the reason why it couldn't be sent.
    fn send_pending(&mut self, sending: &mut Sending) -> Option<Turn> {
        while !self.pending.is_empty() {
            if self.window <= 0 {
                return Some(Turn::Waits);
            }
            if sending.window <= 0 {
                return Some(Turn::NoWindow);
            }
            if sending.out.len() >= GATHER_BYTES {
                return Some(Turn::NoRoom);
            }
            let room = usize::try_from(self.window.min(sending.window)).unwrap_or_default().min(PAYLOAD_MAX);
            let part = self.pending.split_to(room.min(self.pending.len()));
            let bytes = i64::try_from(part.len()).expect("below a window's size");
            self.window -= bytes;
            sending.window -= bytes;
            let flags = if self.is_last && self.pending.is_empty() { flag::END_STREAM } else { 0 };
            let ends_measurement = sending.bdp_pings.on_data(part.len());
            sending.out.data(self.id, flags, part);
            if ends_measurement {
                sending.out.frame(kind::PING, flag::ACK, 0, &BDP_PING);
            }
            sending.strikes.forgive();
        }
        None
    }
}

impl<B> Drop for Stream<B> {
    fn drop(&mut self) {
        // Another task may still be reading the body, and must not wait forever.
        if let Some(inbound) = &self.inbound {
            inbound.abandon();
        }
    }
}
