//! The socket for a connection to a replica. This module keeps it alive, batches its writes, and inserts our window
//! updates.
//!
//! h2 writes and flushes each message of 256 bytes or more separately, which would cost both nodes one system call per
//! request. Instead, h2 writes to a memory buffer, and its task then sends whatever has accumulated. Writes are never
//! delayed by a timer.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use h2::StreamId;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tailwater_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf, ReadHalf};
use tokio::time::{Instant, sleep_until};

use self::frames::{Frames, GREETING, put_update};

mod frames;
pub(super) mod fuzzing;

/// The size of one batch. A connection holds at most two: one is filled while the other is sent.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// The size of the read buffer. h2 reads one frame at a time, which would otherwise cost a system call and an
/// acknowledgement for each 16 KiB.
const READ_BYTES: usize = 128 << 10;
/// If a write follows the previous one within this time, it yields first, so that other calls can add their requests.
const BUSY_FOR: Duration = Duration::from_micros(500);

/// A socket whose writes are buffered in memory.
pub(super) struct Batched<S> {
    socket: BufReader<ReadHalf<S>>,
    wire: Arc<Wire>,
}

/// A handle for accessing the socket without going through h2.
pub(super) struct Wire {
    heard_at: Mutex<Instant>,
    gathered: Mutex<Gathered>,
}

/// The data that is waiting to be sent.
struct Gathered {
    frames: Frames,
    batch: Vec<u8>,
    /// Window updates that are waiting for the end of a frame. This stays small: a stream can only add a few before it
    /// has to wait for the replica to receive one.
    updates: Vec<u8>,
    /// `sender` is woken when there is a window update, and `blocked` wakes h2 when there is room again.
    sender: Option<Waker>,
    blocked: Option<Waker>,
    has_failed: bool,
}

impl Wire {
    pub(super) fn new() -> Self {
        let gathered = Gathered {
            frames: Frames::new(),
            batch: GREETING.to_vec(),
            updates: Vec::new(),
            sender: None,
            blocked: None,
            has_failed: false,
        };
        Self { heard_at: Instant::now().into(), gathered: gathered.into() }
    }

    /// Lets the replica send this many more bytes on a stream.
    pub(super) fn grant(&self, stream: StreamId, bytes: usize) {
        let mut gathered = self.gathered.lock();
        put_update(&mut gathered.updates, stream.into(), bytes.try_into().expect("no more than a window"));
        gathered.add(&[]);
        if let Some(sender) = gathered.sender.take() {
            sender.wake();
        }
    }

    /// When the last byte arrived, or the connection was opened.
    pub(super) fn heard_at(&self) -> Instant {
        *self.heard_at.lock()
    }

    /// Waits until no data has arrived for the given time.
    pub(super) async fn silent_for(&self, time: Duration) {
        let due = || *self.heard_at.lock() + time;
        while Instant::now() < due() {
            sleep_until(due()).await;
        }
    }
}

impl Gathered {
    fn add(&mut self, written: &[u8]) {
        self.frames.edit(written, &mut self.updates, &mut self.batch);
    }

    fn poll_batch(&mut self, cx: &Context<'_>) -> Poll<()> {
        if !self.batch.is_empty() {
            return Poll::Ready(());
        }
        self.sender.get_or_insert_with(|| cx.waker().clone());
        Poll::Pending
    }

    fn unblock(&mut self) {
        if let Some(blocked) = self.blocked.take() {
            blocked.wake();
        }
    }
}

/// Sends a TCP keepalive after each `interval` of silence, so that firewalls don't drop an idle connection. The
/// connection fails after a further `timeout` without an acknowledgement. HTTP/2 pings can't do this, because a replica
/// disconnects clients that ping without an open call.
pub(super) fn keep_alive(stream: &Stream, interval: Duration, timeout: Duration) -> io::Result<()> {
    let socket = match stream {
        Stream::Plain(socket) => SockRef::from(socket),
        Stream::Tls(stream) => SockRef::from(stream.get_ref().0),
        Stream::Local { .. } => return Ok(()),
    };
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(interval).with_interval(Duration::from_secs(1)))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(interval + timeout))?;
    Ok(())
}

/// Returns the socket for h2, and the future that sends what h2 writes. Writes don't wake that future, so h2's task
/// must poll it each time it has polled h2. The future never completes. Once the socket has failed, all later writes
/// fail.
pub(super) fn batched<S: AsyncRead + AsyncWrite>(socket: S, wire: Arc<Wire>) -> (Batched<S>, impl Future<Output = ()>) {
    let (socket, out) = tokio::io::split(socket);
    let batched = Batched { socket: BufReader::with_capacity(READ_BYTES, socket), wire: Arc::clone(&wire) };
    let sending = async move {
        let Err(error) = send(out, &wire).await;
        tracing::debug!(%error, "a write to a replica failed");
        wire.gathered.lock().has_failed = true;
        wire.gathered.lock().unblock();
        std::future::pending().await
    };
    (batched, sending)
}

impl<S: AsyncRead> AsyncRead for Batched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer).map_ok(|()| *self.wire.heard_at.lock() = Instant::now())
    }
}

impl<S> AsyncWrite for Batched<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut gathered = self.wire.gathered.lock();
        if gathered.has_failed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = BATCH_BYTES_MAX.saturating_sub(gathered.batch.len());
        if room == 0 {
            gathered.blocked = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let taken = &bytes[..bytes.len().min(room)];
        gathered.add(taken);
        Poll::Ready(Ok(taken.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// The socket closes when it is dropped, even if it still has unsent data.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

async fn send(mut socket: impl AsyncWrite + Unpin, wire: &Wire) -> io::Result<std::convert::Infallible> {
    let mut batch = Vec::new();
    let mut busy_until = Instant::now();
    loop {
        poll_fn(|cx| wire.gathered.lock().poll_batch(cx)).await;
        if Instant::now() < busy_until {
            let_others_run().await;
        }
        {
            let mut gathered = wire.gathered.lock();
            std::mem::swap(&mut batch, &mut gathered.batch);
            gathered.unblock();
        }
        socket.write_all(&batch).await?;
        // TLS may buffer the end of a batch until it is flushed.
        socket.flush().await?;
        batch.clear();
        busy_until = Instant::now() + BUSY_FOR;
    }
}

/// Moves this task to the back of the run queue. `tokio::task::yield_now` isn't suitable, because the next forwarded
/// call would then move the task to the front.
async fn let_others_run() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, BufWriter, duplex};

    use super::*;

    /// Runs `work` on a batched socket, as a connection's task runs h2.
    async fn beside_sender<S: AsyncRead + AsyncWrite>(socket: S, work: impl AsyncFnOnce(Batched<S>)) {
        let (socket, sending) = batched(socket, Arc::new(Wire::new()));
        tokio::select! {
            biased;
            () = work(socket) => {}
            () = sending => unreachable!("it never ends"),
        }
    }

    /// Returns the start of a connection, up to the payload of a very long DATA frame.
    fn start() -> Vec<u8> {
        [GREETING, &[255, 0, 0, 0, 0, 0, 0, 0, 1]].concat()
    }

    #[tokio::test]
    async fn an_idle_connection_sends_keepalives() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = Stream::Plain(tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        keep_alive(&stream, Duration::from_secs(5), Duration::from_secs(3)).unwrap();
        let Stream::Plain(socket) = &stream else { unreachable!() };
        let socket = SockRef::from(socket);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(5));
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_secs(8)));
    }

    #[tokio::test]
    async fn waiting_writes_leave_together_even_if_the_socket_buffers() {
        let (socket, mut replica) = duplex(100);
        beside_sender(BufWriter::new(socket), async |mut socket| {
            for message in [&start()[..], b"one", b"two"] {
                socket.write_all(message).await.unwrap();
                socket.flush().await.unwrap();
            }
            assert!(replica.read_u8().now_or_never().is_none());
            let mut read = Vec::new();
            replica.read_buf(&mut read).await.unwrap();
            assert_eq!(read, [&start()[..], b"onetwo"].concat());
        })
        .await;
    }

    #[tokio::test]
    async fn a_large_message_arrives_whole_through_a_slow_socket() {
        let (socket, mut replica) = duplex(1000);
        let message: Vec<u8> = start().into_iter().chain((0..251).cycle()).take(5 * BATCH_BYTES_MAX).collect();
        let mut read = vec![0; message.len()];
        beside_sender(socket, async |mut socket| {
            tokio::try_join!(socket.write_all(&message), replica.read_exact(&mut read)).unwrap();
        })
        .await;
        assert_eq!(read, message);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_connection_takes_two_batches_and_closes_when_dropped() {
        let (socket, mut replica) = duplex(1);
        let message = [start(), vec![0; 2 * BATCH_BYTES_MAX - start().len()]].concat();
        beside_sender(socket, async |mut socket| {
            socket.write_all(&message).await.unwrap();
            assert!(tokio::time::timeout(Duration::from_secs(1), socket.write_u8(0)).await.is_err());
            replica.write_u8(7).await.unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), 7);
        })
        .await;
        assert!(replica.read_to_end(&mut Vec::new()).await.unwrap() <= 1);
    }

    #[tokio::test]
    async fn writes_fail_once_the_socket_has_failed() {
        let socket = duplex(1).0;
        beside_sender(socket, async |mut socket| {
            let error = socket.write_all(&vec![0; 3 * BATCH_BYTES_MAX]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
        })
        .await;
    }
}
