//! The socket of a connection to a replica: keeps it alive, batches its writes, and adds our window updates.
//!
//! h2 writes and flushes each message of 256 bytes or more by itself. That would cost both nodes a system call per
//! request. So h2 writes to memory, and a task sends whatever has gathered there. No timer holds anything back.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BufMut as _;
use futures_util::FutureExt as _;
use h2::StreamId;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tailwater_tls::Stream;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, DuplexStream, Join, ReadBuf, ReadHalf,
};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::frames::{Frames, GREETING, put_update};

mod frames;
pub(super) mod fuzzing;

/// The size of one batch. A connection holds at most two: one gathers while the other is sent.
const BATCH_BYTES_MAX: usize = 32 << 10;
/// h2 reads one frame at a time, which would cost a system call and an acknowledgement for each 16 KiB.
const READ_BYTES: usize = 128 << 10;

/// A socket whose writes are batched. Dropping it closes the socket, even if bytes are still waiting.
pub(super) type Batched<S> = Join<Reader<S>, DuplexStream>;

/// Reads from the socket, and owns the task that writes to it.
pub(super) struct Reader<S> {
    socket: BufReader<ReadHalf<S>>,
    wire: Arc<Wire>,
    _writer: JoinSet<io::Result<()>>,
}

/// Access to a socket that bypasses h2.
pub(super) struct Wire {
    heard_at: Mutex<Instant>,
    /// Window updates that wait to be sent. A stream adds only a few before the replica must have received one.
    updates: Mutex<Vec<u8>>,
    updated: Notify,
}

impl Wire {
    pub(super) fn new() -> Self {
        Self { heard_at: Instant::now().into(), updates: Mutex::default(), updated: Notify::new() }
    }

    /// Lets the replica send this many more bytes on a stream.
    pub(super) fn grant(&self, stream: StreamId, bytes: usize) {
        put_update(&mut self.updates.lock(), stream.into(), bytes.try_into().expect("no more than a window"));
        self.updated.notify_one();
    }

    /// Waits until no byte has arrived for this long.
    pub(super) async fn silent_for(&self, time: Duration) {
        let due = || *self.heard_at.lock() + time;
        while Instant::now() < due() {
            sleep_until(due()).await;
        }
    }
}

/// Sends a TCP keepalive after each `interval` of silence, so that firewalls remember an idle connection. The connection
/// fails after a further `timeout` without an acknowledgement. HTTP/2 pings can't do this, because a replica disconnects
/// clients that ping without an open call.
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

/// Starts the writing task. It ends when the socket fails, and all later writes fail too.
pub(super) fn batched<S: AsyncRead + AsyncWrite + Send + 'static>(socket: S, wire: Arc<Wire>) -> Batched<S> {
    let (socket, out) = tokio::io::split(socket);
    let (gathering, gathered) = tokio::io::duplex(BATCH_BYTES_MAX);
    let mut writer = JoinSet::new();
    writer.spawn(send(gathered, out, Arc::clone(&wire)));
    tokio::io::join(Reader { socket: BufReader::with_capacity(READ_BYTES, socket), wire, _writer: writer }, gathering)
}

impl<S: AsyncRead> AsyncRead for Reader<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer).map_ok(|()| *self.wire.heard_at.lock() = Instant::now())
    }
}

async fn send(mut gathered: DuplexStream, mut socket: impl AsyncWrite + Unpin, wire: Arc<Wire>) -> io::Result<()> {
    let (mut batch, mut edited, mut frames) = (Vec::with_capacity(BATCH_BYTES_MAX), GREETING.to_vec(), Frames::new());
    loop {
        tokio::select! {
            read = gathered.read_buf(&mut batch) => if read? == 0 { break },
            () = wire.updated.notified() => {}
        }
        // tokio runs a woken task next, so the other waiting calls haven't had their turn yet.
        tokio::task::yield_now().await;
        let room = BATCH_BYTES_MAX - batch.len();
        gathered.read_buf(&mut (&mut batch).limit(room)).now_or_never().transpose()?;
        frames.edit(&batch, &mut wire.updates.lock(), &mut edited);
        socket.write_all(&edited).await?;
        // TLS may keep the end of a batch until it is flushed.
        socket.flush().await?;
        batch.clear();
        edited.clear();
    }
    socket.shutdown().await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use tokio::io::{BufWriter, duplex};

    use super::*;

    fn batched<S: AsyncRead + AsyncWrite + Send + 'static>(socket: S) -> Batched<S> {
        super::batched(socket, Arc::new(Wire::new()))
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
        let (mut socket, mut read) = (batched(BufWriter::new(socket)), Vec::new());
        for message in [&start()[..], b"one", b"two"] {
            socket.write_all(message).await.unwrap();
            socket.flush().await.unwrap();
        }
        assert!(replica.read_u8().now_or_never().is_none());
        replica.read_buf(&mut read).await.unwrap();
        assert_eq!(read, [&start()[..], b"onetwo"].concat());
    }

    #[tokio::test]
    async fn a_large_message_arrives_whole_through_a_slow_socket() {
        let (socket, mut replica) = duplex(1000);
        let message: Vec<u8> = start().into_iter().chain((0..251).cycle()).take(5 * BATCH_BYTES_MAX).collect();
        let (mut socket, mut read) = (batched(socket), Vec::new());
        let sending = async { socket.write_all(&message).await.and(socket.shutdown().await) };
        tokio::try_join!(sending, replica.read_to_end(&mut read)).unwrap();
        assert_eq!(read, message);
    }

    #[tokio::test]
    async fn a_stalled_connection_takes_two_batches_and_closes_when_dropped() {
        let (socket, mut replica) = duplex(1);
        let mut socket = batched(socket);
        socket.write_all(&vec![0; 2 * BATCH_BYTES_MAX]).await.unwrap();
        tokio::task::yield_now().await;
        assert!(socket.write_u8(0).now_or_never().is_none());
        replica.write_u8(7).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), 7);
        drop(socket);
        assert!(replica.read_to_end(&mut Vec::new()).await.unwrap() <= 1);
    }

    #[tokio::test]
    async fn writes_fail_once_the_socket_has_failed() {
        let mut socket = batched(duplex(1).0);
        let error = socket.write_all(&vec![0; 3 * BATCH_BYTES_MAX]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
