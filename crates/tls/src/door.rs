//! Sets up a new connection before any requests are served on it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;

use crate::rejection::{Cause, Refusal, Rejected};
use crate::{Closer, PeerCertificate, ServerTls, Stream};

/// The handshake timeout. It keeps a stalled client from occupying a connection slot for long.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// The first byte of a TLS connection: the handshake record type.
const HANDSHAKE_RECORD: u8 = 22;

/// Determines which connections a port accepts: plaintext, TLS, or both. They are distinguished by their first byte.
#[derive(Clone, Debug)]
pub struct Door {
    is_plain: bool,
    tls: Option<ServerTls>,
}

/// An accepted connection.
#[derive(Debug)]
pub struct Accepted {
    /// The stream to serve.
    pub stream: Stream,
    /// The other side's verified certificate, or `None` if none was requested.
    pub peer: Option<PeerCertificate>,
    /// The stream must be served through this, so that it can be closed when the rules change.
    pub closer: Closer,
}

impl Accepted {
    fn plain(stream: Stream) -> Self {
        Self { stream, peer: None, closer: Closer::default() }
    }
}

impl Door {
    /// Accepts only plaintext connections.
    #[must_use]
    pub fn plain() -> Self {
        Self { is_plain: true, tls: None }
    }

    /// Accepts only TLS connections.
    #[must_use]
    pub fn secure(tls: ServerTls) -> Self {
        Self { is_plain: false, tls: Some(tls) }
    }

    /// Accepts both TLS and plaintext connections.
    #[must_use]
    pub fn either(tls: ServerTls) -> Self {
        Self { is_plain: true, tls: Some(tls) }
    }

    /// Whether plaintext connections are accepted.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Whether TLS connections are accepted.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// Accepts or rejects a connection, performing the TLS handshake if needed.
    ///
    /// # Errors
    /// Fails if the connection is rejected, in which case it is closed. [`Rejected::log_client`] and
    /// [`Rejected::log_peer`] log the reason as etcd does.
    pub async fn accept(&self, stream: TcpStream, remote: SocketAddr) -> Result<Accepted, Rejected> {
        let Some(tls) = &self.tls else { return Ok(Accepted::plain(Stream::Plain(stream))) };
        // The handshake's time starts only now, because a busy server may get to the first bytes late.
        in_time(async { stream.readable().await.map_err(|error| Refusal::early(Cause::Io(error))) }, remote).await?;
        let entering = async {
            if self.is_plain && !begins_with_tls(&stream).await.map_err(|error| Refusal::early(Cause::Io(error)))? {
                return Ok(Accepted::plain(Stream::Plain(stream)));
            }
            let closer = Closer::default();
            // Boxed, because otherwise the handshake's state would take up memory for the lifetime of the connection.
            let (stream, peer) = Box::pin(tls.accept(stream, Some(remote.ip()), &closer)).await?;
            Ok(Accepted { stream: Stream::Tls(Box::new(TlsStream::Server(stream))), peer, closer })
        };
        in_time(entering, remote).await
    }

    /// Like `accept`, for a Unix socket. A Unix socket serves either TLS or plaintext, never both.
    async fn accept_local(&self, stream: UnixStream, remote: SocketAddr) -> Result<Accepted, Rejected> {
        let Some(tls) = &self.tls else {
            return Ok(Accepted::plain(Stream::Local { stream: Box::new(stream), is_secure: false }));
        };
        let entering = async {
            let closer = Closer::default();
            let (stream, peer) = Box::pin(tls.accept(stream, None, &closer)).await?;
            Ok(Accepted { stream: Stream::Local { stream: Box::new(stream), is_secure: true }, peer, closer })
        };
        in_time(entering, remote).await
    }
}

/// A new connection that hasn't yet been accepted or rejected by a `Door`.
pub trait Arrival: AsFd + AsRawFd + Send + Sync + 'static {
    /// Passes the connection through `door`. Sets `TCP_NODELAY` on TCP connections.
    fn enter(self, door: &Door, remote: SocketAddr) -> impl Future<Output = Result<Accepted, Rejected>> + Send;
}

impl Arrival for TcpStream {
    async fn enter(self, door: &Door, remote: SocketAddr) -> Result<Accepted, Rejected> {
        // This fails if the other side has disconnected, in which case the next read fails too.
        self.set_nodelay(true).ok();
        door.accept(self, remote).await
    }
}

impl Arrival for UnixStream {
    async fn enter(self, door: &Door, remote: SocketAddr) -> Result<Accepted, Rejected> {
        door.accept_local(self, remote).await
    }
}

async fn in_time<T>(
    entering: impl Future<Output = Result<T, Box<Refusal>>>,
    remote: SocketAddr,
) -> Result<T, Rejected> {
    let entered = tokio::time::timeout(HANDSHAKE_MAX, entering).await;
    let entered = entered.unwrap_or_else(|_| Err(Refusal::early(Cause::Slow)));
    entered.map_err(|refusal| Rejected::new(remote, refusal))
}

/// Waits for the first byte and returns whether it starts a TLS handshake. The byte is not consumed.
async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first[0] == HANDSHAKE_RECORD)
}
