//! Closes an HTTP/2 connection that has stopped receiving data.
//!
//! Pings keep traffic flowing on an idle connection, but a ping timeout can't distinguish a dead node from a slow link,
//! where the ping or its reply is queued behind data. So any received byte counts as proof that the other side is
//! alive, and a side that is only receiving sends *receipts*, which are empty frames.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::workers::LinkTasks;

/// The HTTP library's ping timeout. It can't be disabled, so it is set very high.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(3600);
/// Silence is measured in ticks, so that if this process is suspended, at most one tick counts as silence from the
/// other side. Ticks are shorter while a receipt is due, or when the timeout is near.
const TICK: Duration = Duration::from_millis(500);
const LONG_TICK: Duration = Duration::from_secs(2);
/// An empty frame of an unassigned type, which every receiver must ignore (RFC 9113, section 5.5).
const RECEIPT: &[u8] = &[0, 0, 0, 0xf7, 0, 0, 0, 0, 0];
/// Minimum number of received bytes that triggers a receipt, so that receipts don't trigger further receipts.
const RECEIPT_BYTES_MIN: usize = 1 << 10;
const AHEAD_BYTES_MAX: usize = 64 << 10;
const READ_BYTES: usize = 64 << 10;

/// Buffers reads. The HTTP library reads one frame at a time, which would cost a system call for each.
pub(crate) fn buffered<S: AsyncRead>(stream: S) -> BufReader<S> {
    BufReader::with_capacity(READ_BYTES, stream)
}

/// A connection that fails if it is silent for too long. The caller must flush only between frames.
pub(crate) struct Watched<S> {
    stream: S,
    silence_max: Duration,
    /// The time remaining until the connection fails, unless data arrives.
    left: Duration,
    /// When `left` was last set.
    counted: Instant,
    tick: Pin<Box<Sleep>>,
    /// Determined by the first write. HTTP/1 connections aren't monitored.
    is_http2: Option<bool>,
    /// Bytes received since the last write.
    unanswered: usize,
    is_receipt_due: bool,
    /// The unwritten remainder of a receipt, which must be written before anything else.
    receipt: &'static [u8],
    /// Bytes that were read while a write was blocked.
    ahead: Vec<u8>,
    tasks: LinkTasks,
    shutdown: Shutdown,
}

/// What a shutdown of an HTTP/2 connection does.
#[derive(PartialEq, Eq)]
enum Shutdown {
    /// It only ends the output.
    AtOnce,
    /// It ends the output, and then waits for the other side to close.
    WillWait,
    /// It has ended the output, and is waiting.
    Waits,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Watched<S> {
    pub(crate) fn new(stream: S, silence_max: Duration) -> Self {
        // Allow at least two ticks, because a suspension of this process counts as one tick.
        let silence_max = silence_max.max(2 * TICK);
        Self {
            stream,
            silence_max,
            left: silence_max,
            counted: Instant::now(),
            tick: Box::pin(tokio::time::sleep(TICK)),
            is_http2: None,
            unanswered: 0,
            is_receipt_due: false,
            receipt: &[],
            ahead: Vec::new(),
            tasks: LinkTasks::default(),
            shutdown: Shutdown::AtOnce,
        }
    }

    /// Reports the traffic to the tasks that run this connection.
    pub(crate) fn count_for(&mut self, tasks: LinkTasks) {
        self.tasks = tasks;
    }

    /// Makes a shutdown wait until the other side closes or falls silent. A ping or receipt that arrived at a closed
    /// socket would make the kernel discard the end of the output.
    pub(crate) fn close_last(&mut self) {
        self.shutdown = Shutdown::WillWait;
    }

    /// Waits at least this long for the other side's first byte.
    pub(crate) fn allow_at_first(&mut self, silence: Duration) {
        self.left = self.left.max(silence);
    }

    fn read(&mut self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        if into.filled().len() > before {
            self.unanswered += into.filled().len() - before;
            self.tasks.count(into.filled().len() - before);
            self.left = self.silence_max;
            self.counted = Instant::now();
        }
        Poll::Ready(Ok(()))
    }

    /// Stays pending until the silence timeout expires.
    fn wait<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if self.unanswered >= RECEIPT_BYTES_MIN && self.tick.deadline() > self.counted + TICK {
            self.tick.as_mut().reset(self.counted + TICK);
        }
        while self.is_http2 == Some(true) && self.tick.as_mut().poll(context).is_ready() {
            self.left = self.left.saturating_sub(self.tick.deadline().saturating_duration_since(self.counted));
            if self.left.is_zero() {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the other side is not responding")));
            }
            self.is_receipt_due = self.unanswered >= RECEIPT_BYTES_MIN;
            self.counted = Instant::now();
            let length = if self.is_receipt_due { TICK } else { (self.left / 2).clamp(TICK, LONG_TICK) };
            self.tick.as_mut().reset(self.counted + length.min(self.left));
        }
        Poll::Pending
    }

    fn write_receipt(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.receipt.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, self.receipt))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.receipt = &self.receipt[written..],
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Sends any pending receipt, then runs `write`. Keeps checking for silence while the write is blocked.
    fn write<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.write_receipt(context)?.is_ready()
            && let Poll::Ready(written) = write(Pin::new(&mut self.stream), context)
        {
            return Poll::Ready(written);
        }
        // Read ahead here. The HTTP library stops reading while it has no buffer space to write a ping, so it would
        // miss the receipts.
        let mut bytes = [0; 1024];
        let mut into = ReadBuf::new(&mut bytes);
        if self.ahead.len() < AHEAD_BYTES_MAX && self.read(context, &mut into)?.is_ready() && !into.filled().is_empty()
        {
            self.ahead.extend(into.filled());
            context.waker().wake_by_ref();
        }
        self.wait(context)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.ahead.is_empty() {
            let len = self.ahead.len().min(into.remaining());
            into.put_slice(self.ahead.drain(..len).as_slice());
        } else if self.read(context, into)?.is_pending() {
            return self.wait(context);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_http2.get_or_insert_with(|| !bytes.iter().any(|bytes| bytes.starts_with(b"HTTP/1")));
        self.unanswered = 0;
        let written = ready!(self.write(context, |stream, context| stream.poll_write_vectored(context, bytes)))?;
        self.tasks.count(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.is_receipt_due) && self.receipt.is_empty() {
            self.receipt = RECEIPT;
            self.unanswered = 0;
        }
        self.write(context, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.shutdown != Shutdown::Waits {
            ready!(self.write(context, S::poll_shutdown))?;
            if self.shutdown == Shutdown::AtOnce || self.is_http2 != Some(true) {
                return Poll::Ready(Ok(()));
            }
            self.shutdown = Shutdown::Waits;
        }
        let mut bytes = [0; 1024];
        loop {
            let mut discarded = ReadBuf::new(&mut bytes);
            if ready!(self.as_mut().poll_read(context, &mut discarded)).is_err() || discarded.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt as _, Full};
    use hyper::body::Incoming;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};

    use super::*;

    const SILENCE_MAX: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn a_server_reads_until_the_other_side_closes_or_falls_silent() {
        for closes in [true, false] {
            let (mut client, server) = duplex(1024);
            let mut server = Watched::new(server, SILENCE_MAX);
            server.close_last();
            server.write_all(RECEIPT).await.expect("there is room");
            let closing = tokio::spawn(async move { server.shutdown().await });
            client.read_to_end(&mut Vec::new()).await.expect("the output ends");
            client.write_all(&RECEIPT.repeat(1000)).await.expect("the server still reads");
            let begin = Instant::now();
            let _open = (!closes).then_some(client);
            closing.await.expect("no panic").expect("it has shut down");
            assert_eq!(begin.elapsed() >= SILENCE_MAX, !closes);
        }
    }

    /// Carries 5 kB/s.
    async fn carry(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut piece = [0; 500];
        loop {
            let len = from.read(&mut piece).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
            to.write_all(&piece[..len]).await?;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pings_may_wait_behind_data_in_either_direction() {
        for buffer_bytes in [100_000, 1_000_000] {
            let ((client, near), (server, far)) = (duplex(buffer_bytes), duplex(buffer_bytes));
            let (near, far) = (split(near), split(far));
            tokio::spawn(carry(near.0, far.1));
            tokio::spawn(carry(far.0, near.1));
            let [client, server] = [client, server].map(|stream| TokioIo::new(Watched::new(stream, SILENCE_MAX)));
            let echo = hyper::service::service_fn(|request: http::Request<Incoming>| async {
                request.collect().await.map(|body| http::Response::new(Full::new(body.to_bytes())))
            });
            tokio::spawn(crate::port::builder(LinkTasks::default()).serve_connection(server, echo).into_owned());
            let (mut sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), client).await.expect("HTTP/2");
            tokio::spawn(connection);
            let sent: Bytes = (0..=250).cycle().take(500_000).collect();
            let request = http::Request::post("http://far/").body(Full::new(sent.clone())).expect("a request");
            let answer = sender.send_request(request).await.expect("an answer");
            assert!(answer.collect().await.expect("a body").to_bytes() == sent);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_reads_and_blocked_writes() {
        for len in [10, 1000] {
            let ((near, _far), begun) = (duplex(100), Instant::now());
            let mut near = Watched::new(near, SILENCE_MAX);
            let ended = near.write_all(&vec![0; len]).await.and(near.read_u8().await);
            assert_eq!(ended.expect_err("nothing came").kind(), io::ErrorKind::TimedOut);
            assert_eq!(begun.elapsed(), SILENCE_MAX);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn http_1_is_left_alone() {
        let (near, _far) = duplex(100);
        let mut near = Watched::new(near, SILENCE_MAX);
        near.write_all(b"HTTP/1.1 200 OK").await.expect("room");
        assert!(tokio::time::timeout(10 * SILENCE_MAX, near.read_u8()).await.is_err());
    }
}
