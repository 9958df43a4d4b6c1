//! An HTTP/2 connection. A single task reads frames, polls the streams and writes their output.

mod closing;
mod receiving;

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::closing::Closing;
use self::receiving::Block;
use crate::frame::{HEAD_BYTES, PAYLOAD_MAX, Reason, WINDOW_DEFAULT, kind, setting};
use crate::hpack::Decoder;
use crate::pings::{Due, Keepalive, Strikes};
use crate::stream::{GATHER_BYTES, Sending, Service, Stream, Turn};
use crate::wake::{SlotWaker, Woken};

/// Number of bytes to read at a time.
const READ_BYTES: usize = 64 << 10;
/// Reading pauses while this many bytes are waiting to be written. This bounds the queued replies to a client's pings
/// and resets.
const OUT_BYTES_MAX: usize = 4 * GATHER_BYTES;
/// Maximum rounds of reading, polling and writing before yielding to other connections.
const ROUNDS_MAX: usize = 16;
/// The same for rounds that fill a write, as when an event goes to many streams. A call on another connection waits for
/// these.
const FULL_ROUNDS_MAX: usize = 2;
/// Maximum number of early resets to remember. A reset is early if we send it before the client has closed the stream.
/// Frames still in flight for these streams are ignored.
const EARLY_MAX: usize = 256;
/// Payload of the ping sent before the final GOAWAY.
const LEAVING: [u8; 8] = *b"leaving.";
/// Payload of keepalive pings.
const ASKING: [u8; 8] = *b"alive?..";
/// The highest stream ID. In a GOAWAY it covers all streams.
const ALL_STREAMS: u32 = u32::MAX >> 1;

thread_local! {
    /// A read buffer shared by all connections on a thread. Nothing stays in it between reads, so an idle connection
    /// needs no buffer.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; HEAD_BYTES + PAYLOAD_MAX + READ_BYTES]);
}

/// Connection settings.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The per-stream receive window, which limits how many unread bytes a client may send. It grows to half of the
    /// connection window for a call that reads a large request before responding.
    pub stream_window_bytes: u32,
    /// Receive window for all streams of the connection combined.
    pub connection_window_bytes: u32,
    /// Maximum number of concurrent streams. `u32::MAX` means no limit.
    pub streams_max: u32,
    /// Maximum size of a request's headers, counting 32 extra bytes per header.
    pub headers_bytes_max: u32,
    /// Minimum interval between a client's pings. Zero means no limit.
    pub pings_apart: Duration,
    /// How long a client may be silent before it is sent a keepalive ping. Zero disables keepalives.
    pub keepalive_interval: Duration,
    /// How long a client has to respond to a keepalive ping.
    pub keepalive_timeout: Duration,
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The socket failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The client violated the protocol.
    #[error("{1} ({0:?})")]
    Protocol(Reason, &'static str),
    /// The client sent pings too often.
    #[error("too many pings from the client")]
    TooManyPings,
    /// The client didn't respond to a keepalive ping.
    #[error("the client didn't answer a keepalive ping")]
    Silent,
}

/// The shutdown state of a connection.
enum State {
    Open,
    /// The first GOAWAY has been sent. Streams that the client opened before receiving it are still served.
    Leaving,
    /// The client has seen the GOAWAY. Open streams continue, but new ones are ignored.
    Left,
    /// The last stream has ended, or the connection has failed.
    Closing(Closing),
}

struct Slot<B> {
    stream: Option<Stream<B>>,
    waker: Arc<SlotWaker>,
    /// `waker` as a standard `Waker`, for polling the stream.
    task: Waker,
    /// Whether the slot is on a wait list for buffer space or for the send window to open. Keeps repeated wakeups from
    /// adding the slot twice.
    is_waiting: bool,
}

/// Serves one client, from the end of the preface until either side closes the connection. Must be polled by a single
/// task.
pub struct Connection<IO, S, B> {
    io: IO,
    service: S,
    config: Config,
    /// The bytes received so far of an incomplete frame.
    partial: Vec<u8>,
    /// Whether the client's SETTINGS frame has arrived.
    is_greeted: bool,
    decoder: Decoder,
    block: Option<Block>,
    /// The number of headers in the last request. A client's requests tend to be similar.
    header_count: usize,
    slots: Vec<Slot<B>>,
    free: Vec<usize>,
    by_id: HashMap<u32, usize>,
    newest: u32,
    /// Streams that we reset before the client closed them, oldest first.
    early: VecDeque<u32>,
    /// Set once `early` has overflowed, and so no longer lists every stream that we reset early.
    forgets_early: bool,
    woken: Arc<Woken>,
    /// Slots that are ready to be polled.
    queue: VecDeque<usize>,
    /// Slots waiting for space in the output buffer.
    waiting_for_room: Vec<usize>,
    /// Slots waiting for the connection's send window to open.
    waiting_for_window: Vec<usize>,
    sending: Sending,
    /// Number of bytes that the client may still send.
    receive_window: i64,
    /// Bytes of the receive window that have been freed but not yet announced to the client.
    released: usize,
    keepalive: Option<Keepalive>,
    state: State,
}

impl<IO, S, B> Connection<IO, S, B>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    S: Service<B>,
    B: Body<Data = Bytes> + Unpin,
{
    /// Creates a connection. The client's preface must already have been read from `io`.
    pub fn new(io: IO, config: Config, service: S) -> Self {
        let mut sending = Sending::new(Strikes::new(config.pings_apart));
        let mut settings = Vec::new();
        let mut set = |id: u16, value: u32| {
            settings.extend(id.to_be_bytes());
            settings.extend(value.to_be_bytes());
        };
        set(setting::INITIAL_WINDOW_SIZE, config.stream_window_bytes);
        set(setting::MAX_HEADER_LIST_SIZE, config.headers_bytes_max);
        if config.streams_max != u32::MAX {
            set(setting::MAX_CONCURRENT_STREAMS, config.streams_max);
        }
        sending.out.frame(kind::SETTINGS, 0, 0, &settings);
        let receive_window = i64::from(config.connection_window_bytes).max(WINDOW_DEFAULT);
        let more = u32::try_from(receive_window - WINDOW_DEFAULT).unwrap_or_default();
        if more > 0 {
            sending.out.frame(kind::WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
        }
        Self {
            io,
            service,
            config,
            partial: Vec::new(),
            is_greeted: false,
            decoder: Decoder::default(),
            block: None,
            header_count: 0,
            slots: Vec::new(),
            free: Vec::new(),
            by_id: HashMap::new(),
            newest: 0,
            early: VecDeque::new(),
            forgets_early: false,
            woken: Arc::default(),
            queue: VecDeque::new(),
            waiting_for_room: Vec::new(),
            waiting_for_window: Vec::new(),
            sending,
            receive_window,
            released: 0,
            keepalive: Keepalive::new(config.keepalive_interval, config.keepalive_timeout),
            state: State::Open,
        }
    }

    /// Allows pings that come sooner than [`Config::pings_apart`], up to 50 in a second.
    pub fn stop_only_ping_floods(&mut self) {
        self.sending.strikes.stop_only_floods();
    }

    /// Sends GOAWAY, so that the client opens no more streams. Open streams continue. After the last one ends, the
    /// connection waits up to 30 s for the client to close it. The GOAWAY precedes any response written after this call.
    pub fn graceful_shutdown(&mut self) {
        if matches!(self.state, State::Open) {
            self.goaway(ALL_STREAMS, Reason::NoError, "");
            self.sending.out.frame(kind::PING, 0, 0, &LEAVING);
            self.state = State::Leaving;
        }
    }

    fn goaway(&mut self, last: u32, reason: Reason, text: &str) {
        let mut payload = last.to_be_bytes().to_vec();
        payload.extend((reason as u32).to_be_bytes());
        payload.extend(text.as_bytes());
        self.sending.out.frame(kind::GOAWAY, 0, 0, &payload);
    }

    /// Drops all streams and starts closing the connection, with a GOAWAY that gives the reason.
    fn fail(&mut self, error: ConnectionError) {
        match &error {
            ConnectionError::Io(_) | ConnectionError::Silent => {}
            ConnectionError::Protocol(reason, text) => self.goaway(self.newest, *reason, text),
            ConnectionError::TooManyPings => self.goaway(self.newest, Reason::EnhanceYourCalm, "too_many_pings"),
        }
        self.slots.clear();
        self.by_id.clear();
        self.state = State::Closing(Closing::failed(error));
    }

    fn drive(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        let mut full_rounds = 0;
        for _ in 0..ROUNDS_MAX {
            if let State::Closing(closing) = &mut self.state {
                // A slot that stayed among the woken ones would have the task polled again and again.
                self.woken.take(&mut self.queue);
                return closing.poll(&mut self.io, &mut self.sending.out, cx);
            }
            let mut has_moved = false;
            if self.sending.out.len() < OUT_BYTES_MAX {
                match self.poll_read(cx) {
                    Poll::Pending => {}
                    Poll::Ready(Ok(0)) => return Poll::Ready(Ok(())),
                    Poll::Ready(Ok(_)) => has_moved = true,
                    Poll::Ready(Err(ConnectionError::Io(error))) => return Poll::Ready(Err(error.into())),
                    Poll::Ready(Err(error)) => {
                        self.fail(error);
                        continue;
                    }
                }
            }
            self.poll_streams();
            if let Some(keepalive) = &mut self.keepalive
                && let Poll::Ready(due) = keepalive.poll(cx)
            {
                match due {
                    Due::Ping => self.sending.out.frame(kind::PING, 0, 0, &ASKING),
                    Due::End => return Poll::Ready(Err(ConnectionError::Silent)),
                }
            }
            full_rounds += usize::from(self.sending.out.len() >= GATHER_BYTES);
            let written = self.sending.out.poll_write(&mut self.io, cx)?;
            if self.sending.out.len() < GATHER_BYTES {
                let mut waiting = std::mem::take(&mut self.waiting_for_room);
                for at in waiting.drain(..) {
                    self.wait_no_more(at);
                }
                self.waiting_for_room = waiting;
            }
            if written.is_ready() && matches!(self.state, State::Left) && self.by_id.is_empty() {
                self.state = State::Closing(Closing::graceful());
                continue;
            }
            self.woken.take(&mut self.queue);
            if !has_moved && self.queue.is_empty() {
                return Poll::Pending;
            }
            if full_rounds == FULL_ROUNDS_MAX {
                break;
            }
        }
        // A task that woke itself would run again before the runtime has looked for new requests.
        pin!(tokio::task::yield_now()).poll(cx).map(|()| unreachable!("the first poll yields"))
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<usize, ConnectionError>> {
        SCRATCH.with_borrow_mut(|scratch| {
            let held = self.partial.len();
            scratch[..held].copy_from_slice(&self.partial);
            let mut buffer = ReadBuf::new(&mut scratch[held..]);
            ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer))?;
            let read = buffer.filled().len();
            if read > 0 {
                if let Some(keepalive) = &mut self.keepalive {
                    keepalive.heard();
                }
                let bytes = &scratch[..held + read];
                let parsed = self.parse(bytes)?;
                self.partial.clear();
                self.partial.extend_from_slice(&bytes[parsed..]);
                if self.partial.is_empty() {
                    self.partial = Vec::new();
                }
            }
            Poll::Ready(Ok(read))
        })
    }

    /// Polls each woken stream once.
    fn poll_streams(&mut self) {
        self.woken.take(&mut self.queue);
        for _ in 0..self.queue.len() {
            let Some(at) = self.queue.pop_front() else { return };
            let Slot { stream, waker, task, is_waiting } = &mut self.slots[at];
            waker.leave();
            let Some(polled) = stream else { continue };
            let turn = polled.poll(&self.service, &mut self.sending, waker, &mut Context::from_waker(task));
            let credit = polled.take_credit();
            let id = polled.id;
            let client_ended = polled.client_ended;
            let told = polled.take_untold(&self.config);
            match turn {
                Turn::Waits => {}
                Turn::Again => {
                    if waker.queue() {
                        self.queue.push_back(at);
                    }
                }
                Turn::NoRoom | Turn::NoWindow if *is_waiting => {}
                Turn::NoRoom => {
                    *is_waiting = true;
                    self.waiting_for_room.push(at);
                }
                Turn::NoWindow => {
                    *is_waiting = true;
                    self.waiting_for_window.push(at);
                }
                Turn::Finished | Turn::Failed => self.remove(at),
            }
            match turn {
                Turn::Finished if client_ended => {}
                // The rest of the request is no longer needed.
                Turn::Finished => self.reset_early(id, Reason::NoError),
                Turn::Failed if client_ended => self.reset(id, Reason::InternalError),
                Turn::Failed => self.reset_early(id, Reason::InternalError),
                _ => {
                    if let Some(bytes) = told {
                        self.tell_window(id, bytes);
                    }
                }
            }
            self.release(credit);
        }
    }

    fn tell_window(&mut self, stream: u32, bytes: u32) {
        self.sending.out.frame(kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    }

    /// Adds `bytes` back to the connection's receive window. A WINDOW_UPDATE is sent once enough bytes have
    /// accumulated.
    fn release(&mut self, bytes: usize) {
        self.released += bytes;
        if self.released >= (self.config.connection_window_bytes / 4) as usize {
            let released = u32::try_from(std::mem::take(&mut self.released)).expect("no more than a window");
            self.receive_window += i64::from(released);
            self.tell_window(0, released);
        }
    }

    fn reset(&mut self, stream: u32, reason: Reason) {
        self.sending.out.frame(kind::RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
    }

    /// Resets a stream on which the client may still be sending.
    fn reset_early(&mut self, stream: u32, reason: Reason) {
        self.reset(stream, reason);
        self.early.push_back(stream);
        if self.early.len() > EARLY_MAX {
            self.early.pop_front();
            self.forgets_early = true;
        }
    }

    /// Whether the client may have sent a frame on this closed stream before learning that it was closed.
    fn may_be_late(&self, stream: u32) -> bool {
        self.forgets_early || self.early.contains(&stream)
    }

    /// Drops a stream and frees its slot.
    fn remove(&mut self, at: usize) {
        if let Some(stream) = self.slots[at].stream.take() {
            self.by_id.remove(&stream.id);
            self.free.push(at);
            self.release(stream.unreleased);
        }
    }

    fn fail_stream(&mut self, stream: u32, reason: Reason) {
        if let Some(at) = self.by_id.get(&stream) {
            self.remove(*at);
        }
        self.reset_early(stream, reason);
    }

    fn wait_no_more(&mut self, at: usize) {
        self.slots[at].is_waiting = false;
        self.enqueue(at);
    }

    fn enqueue(&mut self, at: usize) {
        if self.slots[at].waker.queue() {
            self.queue.push_back(at);
        }
    }
}

impl<IO, S, B> Future for Connection<IO, S, B>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    S: Service<B> + Unpin,
    B: Body<Data = Bytes> + Unpin,
{
    type Output = Result<(), ConnectionError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        this.woken.begin(cx);
        // tokio's cooperative budget makes everything in a task return `Pending` after a fixed number of operations.
        // That suits a single future. This task drives many futures and has its own limit.
        let polled = pin!(tokio::task::unconstrained(poll_fn(|cx| this.drive(cx)))).poll(cx);
        if this.woken.end() && polled.is_pending() {
            cx.waker().wake_by_ref();
        }
        polled
    }
}

#[cfg(test)]
mod tests;
