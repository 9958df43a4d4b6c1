//! Listening sockets, either TCP or Unix.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};

use tailwater_tls::Arrival;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// A bound socket that is not being served yet. It must be in non-blocking mode.
#[derive(Debug)]
pub enum Listener {
    /// A TCP socket.
    Port(std::net::TcpListener),
    /// A Unix socket.
    Socket(std::os::unix::net::UnixListener),
}

impl Listener {
    /// Returns another handle to the same socket.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Port(listener) => Self::Port(listener.try_clone()?),
            Self::Socket(listener) => Self::Socket(listener.try_clone()?),
        })
    }

    /// Returns the address or path, for display.
    ///
    /// # Errors
    /// Fails if the operating system can't report the socket's address.
    pub fn address(&self) -> io::Result<String> {
        Ok(match self {
            Self::Port(listener) => listener.local_addr()?.to_string(),
            Self::Socket(listener) => {
                listener.local_addr()?.as_pathname().map(|path| path.display().to_string()).unwrap_or_default()
            }
        })
    }
}

impl From<std::net::TcpListener> for Listener {
    fn from(listener: std::net::TcpListener) -> Self {
        Self::Port(listener)
    }
}

impl From<std::os::unix::net::UnixListener> for Listener {
    fn from(listener: std::os::unix::net::UnixListener) -> Self {
        Self::Socket(listener)
    }
}

/// A socket that accepts connections.
pub trait Listening: Send + Sync + 'static {
    /// A connection.
    type Stream: Arrival;

    /// Waits for the next connection. Returns it with an address that is unique among open connections.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;
}

impl Listening for TcpListener {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, remote) = Self::accept(self).await?;
        // A dual-stack socket reports IPv4 addresses as IPv6.
        Ok((stream, SocketAddr::new(remote.ip().to_canonical(), remote.port())))
    }
}

impl Listening for UnixListener {
    type Stream = UnixStream;

    async fn accept(&self) -> io::Result<(UnixStream, SocketAddr)> {
        static ACCEPTED: AtomicU64 = AtomicU64::new(1);
        let (stream, _) = Self::accept(self).await?;
        Ok((stream, numbered(ACCEPTED.fetch_add(1, Ordering::Relaxed))))
    }
}

/// Whether a connection comes over loopback or a Unix socket.
pub(crate) fn is_local(remote: SocketAddr) -> bool {
    remote.ip().is_loopback() || matches!(remote, SocketAddr::V4(remote) if remote.ip().octets()[0] == 0)
}

/// Generates a placeholder address for a connection that has none. The address is in `0.0.0.0/8`, which means "this
/// host" and is never routed.
fn numbered(connection: u64) -> SocketAddr {
    let [.., one, two, three, port_high, port_low] = connection.to_be_bytes();
    (Ipv4Addr::new(0, one, two, three), u16::from_be_bytes([port_high, port_low])).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_without_an_address_are_numbered() {
        assert_eq!(numbered(1).to_string(), "0.0.0.0:1");
        assert_eq!(numbered(0x01_0000).to_string(), "0.0.0.1:0");
        assert_eq!(numbered(0x12_3456_789a).to_string(), "0.18.52.86:30874");
    }
}
