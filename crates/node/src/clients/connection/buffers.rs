//! Sizes the kernel's buffers for a client connection.
//!
//! A connection transfers at most one buffer's worth of data per round trip, so a distant client needs buffers of
//! several megabytes. A buffer starts small, grows while it limits throughput, and shrinks when the transfer ends or
//! stalls. Memory is reserved before the kernel can allocate it, and released only after the kernel has freed it, so
//! the memory limit holds even if a client vanishes.

use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{SockRef, Socket};
use tailwater_fanout::SocketShare;
use tailwater_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::options::{limit_receiving, limit_sending, queued, round_trip, unlock_send_buffer};

/// The size of a buffer that hasn't grown, unless the connection's memory reservation specifies another size. All sizes
/// here include the kernel's bookkeeping overhead.
const SMALL_BYTES: usize = 256 << 10;
/// The size of a grown buffer. The kernel may enlarge a send buffer further, up to `net.ipv4.tcp_wmem`.
const GROWN_BYTES: usize = 4 << 20;
/// Maximum number of unsent bytes that the kernel queues. With this limit, only bytes in flight can fill a send buffer,
/// so a client that stops reading ties up little memory.
const UNSENT_BYTES: u32 = 32 << 10;
/// A buffer's size is reviewed each time this many bytes have passed through it.
const STEP_BYTES: usize = 64 << 10;
/// Maximum growth of a send buffer between reviews: one step, the write that completes it, data buffered by TLS, and
/// bookkeeping.
const HEADROOM_BYTES: usize = 4 * STEP_BYTES;
/// The kernel's bookkeeping overhead for one write.
const WRITE_OVERHEAD_BYTES: usize = 1 << 10;
/// Below this round-trip time, a small receive buffer is enough for a gigabit per second.
const NEARBY: Duration = Duration::from_millis(1);
/// A grown buffer shrinks once its extra capacity has gone unused for a full period of this length.
const PERIOD: Duration = Duration::from_secs(2);
/// How many periods a closed connection is given to deliver the data left in a grown buffer.
const CLOSING_PERIODS_MAX: usize = 15;
/// How often a connection that is shutting down checks whether its output has arrived, and for how long.
const DELIVERY_CHECK: Duration = Duration::from_millis(50);
const DELIVERY_MAX: Duration = Duration::from_secs(30);

/// A connection whose buffers grow and shrink with its traffic.
pub(super) struct Tuned {
    stream: Stream,
    buffers: Buffers,
    /// The timer for the current period. It runs only while extra memory is reserved.
    period: Option<Pin<Box<Sleep>>>,
    delivery: Option<Box<Delivery>>,
}

/// The wait for the client to acknowledge the output of a connection that has shut down.
struct Delivery {
    deadline: Instant,
    check: Pin<Box<Sleep>>,
}

/// A connection's send and receive buffers.
pub(super) struct Buffers {
    sending: Buffer,
    receiving: Buffer,
    round_trip: Duration,
    /// When the receive buffer was last reviewed.
    received_at: Instant,
}

struct Buffer {
    /// The memory reservation. Its extra bytes cover whatever the kernel may hold beyond `small_bytes`.
    share: SocketShare,
    small_bytes: usize,
    is_grown: bool,
    /// Whether the grown size was needed in this period.
    is_needed: bool,
    /// Bytes transferred since the last review.
    passed: usize,
}

impl Tuned {
    pub(super) fn new(stream: Stream, buffers: Buffers) -> Self {
        Self { stream, buffers, period: None, delivery: None }
    }

    fn tune(&mut self, change: fn(&mut Buffers, &Socket) -> io::Result<()>) {
        if let Some(socket) = tcp_socket(&self.stream) {
            report(change(&mut self.buffers, &socket));
        }
    }

    /// Makes no system calls unless the send buffer is full or has grown.
    fn after_write(&mut self, is_blocked: bool, cx: &mut Context<'_>) {
        let Buffer { is_grown, passed, .. } = self.buffers.sending;
        let is_due = if is_grown { passed >= STEP_BYTES } else { is_blocked && passed > 0 };
        if is_due {
            self.tune(Buffers::review_sending);
        }
        self.poll_period(cx);
    }

    fn poll_period(&mut self, cx: &mut Context<'_>) {
        while self.buffers.extra() > 0
            && self.period.get_or_insert_with(|| Box::pin(sleep(PERIOD))).as_mut().poll(cx).is_ready()
        {
            self.period = None;
            self.tune(Buffers::end_period);
        }
    }
}

impl AsyncRead for Tuned {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.buffers.receiving.passed += buffer.filled().len() - before;
        if self.buffers.receiving.passed >= STEP_BYTES {
            self.tune(Buffers::review_receiving);
        }
        self.poll_period(cx);
        polled
    }
}

impl AsyncWrite for Tuned {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes_max = if self.buffers.sending.is_grown { STEP_BYTES } else { usize::MAX };
        let stream = Pin::new(&mut self.stream);
        let polled = match leading(slices, bytes_max) {
            [only] => stream.poll_write(cx, &only[..only.len().min(bytes_max)]),
            slices => stream.poll_write_vectored(cx, slices),
        };
        if let Poll::Ready(Ok(bytes)) = polled {
            self.buffers.sending.passed += bytes + WRITE_OVERHEAD_BYTES;
        }
        self.after_write(polled.is_pending(), cx);
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(polled.is_pending(), cx);
        polled
    }

    /// Waits until the client has acknowledged the output or closed its side. The kernel would discard the rest if a
    /// closed socket received anything. An idle connection doesn't wait, because HTTP/1.1 clients leave those open.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, delivery, .. } = self.get_mut();
        if delivery.is_none() {
            let is_delivered = is_delivered(stream);
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
            if is_delivered {
                return Poll::Ready(Ok(()));
            }
        }
        delivery.get_or_insert_with(|| Box::new(Delivery::new())).poll(stream, cx).map(Ok)
    }
}

impl Drop for Tuned {
    fn drop(&mut self) {
        // The kernel keeps the send buffer of a closed socket for minutes if the client has vanished.
        if self.buffers.sending.share.extra() > 0
            && let Some(socket) = tcp_socket(&self.stream).filter(|socket| holds_much(socket))
            && let (Ok(socket), Ok(runtime)) = (socket.try_clone(), tokio::runtime::Handle::try_current())
        {
            let empty = self.buffers.sending.share.sibling();
            runtime.spawn(close(socket, std::mem::replace(&mut self.buffers.sending.share, empty)));
        }
    }
}

impl Delivery {
    fn new() -> Self {
        Self { deadline: Instant::now() + DELIVERY_MAX, check: Box::pin(sleep(DELIVERY_CHECK)) }
    }

    fn poll(&mut self, stream: &mut Stream, cx: &mut Context<'_>) -> Poll<()> {
        while self.check.as_mut().poll(cx).is_ready() {
            if is_delivered(stream) || Instant::now() >= self.deadline {
                return Poll::Ready(());
            }
            self.check.as_mut().reset(Instant::now() + DELIVERY_CHECK);
        }
        let mut bytes = [0; 4096];
        let mut discarded = ReadBuf::new(&mut bytes);
        if ready!(Pin::new(stream).poll_read(cx, &mut discarded)).is_err() || discarded.filled().is_empty() {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Buffers {
    /// Gives a new connection small buffers.
    pub(super) fn new(socket: &Socket, share: SocketShare) -> Self {
        let send_bytes = if share.bytes() == 0 { SMALL_BYTES } else { 2 * share.bytes() };
        let limited = limit_sending(socket, send_bytes).and(limit_receiving(socket, SMALL_BYTES));
        report(limited.and(socket.set_tcp_notsent_lowat(UNSENT_BYTES)));
        let buffer = |share, small_bytes| Buffer { share, small_bytes, is_grown: false, is_needed: false, passed: 0 };
        Self {
            receiving: buffer(share.sibling(), SMALL_BYTES),
            sending: buffer(share, send_bytes),
            round_trip: round_trip(socket).unwrap_or_default(),
            received_at: Instant::now(),
        }
    }

    fn extra(&self) -> usize {
        self.sending.share.extra() + self.receiving.share.extra()
    }

    /// Reserves memory before the kernel uses it. If memory is short, limits the buffer to the reserved amount.
    fn review_sending(&mut self, socket: &Socket) -> io::Result<()> {
        let buffer = &mut self.sending;
        buffer.passed = 0;
        let held = queued(socket)?.sending;
        if held < buffer.small_bytes / 2 {
            return Ok(());
        }
        buffer.is_needed = true;
        let was_grown = buffer.is_grown;
        buffer.is_grown = buffer.share.resize((held + HEADROOM_BYTES).saturating_sub(buffer.small_bytes));
        match (was_grown, buffer.is_grown) {
            (false, true) => limit_sending(socket, GROWN_BYTES).and(unlock_send_buffer(socket)),
            (true, false) => limit_sending(socket, buffer.small_bytes + buffer.share.extra()),
            _ => Ok(()),
        }
    }

    /// Grows the receive buffer if a distant client fills a large part of it in each round trip.
    fn review_receiving(&mut self, socket: &Socket) -> io::Result<()> {
        let buffer = &mut self.receiving;
        let now = Instant::now();
        buffer.passed = 0;
        let took = now - std::mem::replace(&mut self.received_at, now);
        buffer.is_needed |= self.round_trip >= NEARBY && took < self.round_trip;
        if buffer.is_needed && !buffer.is_grown && buffer.share.resize(GROWN_BYTES - SMALL_BYTES) {
            buffer.is_grown = true;
            limit_receiving(socket, GROWN_BYTES)?;
        }
        Ok(())
    }

    fn end_period(&mut self, socket: &Socket) -> io::Result<()> {
        if self.sending.is_due_to_shrink() {
            limit_sending(socket, self.sending.small_bytes)?;
            self.sending.shrink_to(queued(socket)?.sending);
        }
        if self.receiving.is_due_to_shrink() {
            limit_receiving(socket, SMALL_BYTES)?;
            self.receiving.shrink_to(queued(socket)?.receiving);
        }
        Ok(())
    }
}

impl Buffer {
    /// Returns whether the buffer should shrink now, and starts the next period.
    fn is_due_to_shrink(&mut self) -> bool {
        !std::mem::take(&mut self.is_needed) && self.share.extra() > 0
    }

    fn shrink_to(&mut self, held: usize) {
        self.is_grown = false;
        self.share.resize(held.saturating_sub(self.small_bytes));
    }
}

/// Holds the memory reservation until the send buffer is nearly empty. If that takes too long, discards the buffer.
async fn close(socket: Socket, _share: SocketShare) -> io::Result<()> {
    socket.shutdown(Shutdown::Both)?;
    for _ in 0..CLOSING_PERIODS_MAX {
        sleep(PERIOD).await;
        if !holds_much(&socket) {
            return Ok(());
        }
    }
    socket.set_linger(Some(Duration::ZERO))
}

/// Whether the client has acknowledged all output.
fn is_delivered(stream: &Stream) -> bool {
    tcp_socket(stream).and_then(|socket| queued(&socket).ok()).is_none_or(|queued| queued.sending == 0)
}

fn holds_much(socket: &Socket) -> bool {
    queued(socket).is_ok_and(|queued| queued.sending > SMALL_BYTES)
}

/// Returns as many leading slices as fit into `bytes_max`. If none fit, returns only the first non-empty slice.
fn leading<'a>(slices: &'a [IoSlice<'a>], bytes_max: usize) -> &'a [IoSlice<'a>] {
    let slices = &slices[slices.iter().take_while(|slice| slice.is_empty()).count()..];
    let mut bytes = 0;
    let beyond = slices.iter().position(|slice| {
        bytes += slice.len();
        bytes > bytes_max
    });
    beyond.map_or(slices, |at| &slices[..at.max(1)])
}

fn tcp_socket(stream: &Stream) -> Option<SockRef<'_>> {
    match stream {
        Stream::Plain(socket) => Some(socket.into()),
        Stream::Tls(stream) => Some(stream.get_ref().0.into()),
        Stream::Local { .. } => None,
    }
}

fn report(tuned: io::Result<()>) {
    if let Err(error) = tuned {
        tracing::debug!(%error, "can't resize a connection's buffers");
    }
}

#[cfg(test)]
mod tests;
