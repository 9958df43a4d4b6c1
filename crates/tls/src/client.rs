//! The client side of a TLS handshake.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::{TlsConnector, TlsStream, client};

use crate::connect::{connect, lookup, within};
use crate::files::TlsError;
use crate::own::OwnCertificate;
use crate::rejection::in_words;
use crate::reload::Reloading;
use crate::stream::Duplex;
use crate::trusted::Use;
use crate::verify::{Servers, explained};
use crate::{Stream, TlsConfig};

/// The application protocol used on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

/// Opens TLS connections using the current certificate files. Clones share the loaded state.
#[derive(Clone)]
pub struct ClientTls {
    config: Arc<TlsConfig>,
    /// Loaded on first use, because a process without TLS URLs never needs it.
    state: Arc<parking_lot::Mutex<Option<Arc<Reloading<State>>>>>,
    /// The local address for outgoing connections. By default, the OS chooses one.
    source: Option<IpAddr>,
    server_names: Arc<[String]>,
}

/// One configuration per protocol.
struct State {
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    servers: Arc<Servers>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Creates the connector without reading any files; see [`ClientTls::check`].
    #[must_use]
    pub fn new(config: TlsConfig) -> Self {
        Self { config: Arc::new(config), state: Arc::default(), source: None, server_names: Arc::default() }
    }

    /// Also accepts a server dialed by IP address if its certificate is valid for one of `names`. This is needed
    /// because a pod's address isn't known when its certificate is issued.
    #[must_use]
    pub fn with_server_names(self, names: Vec<String>) -> Self {
        Self { server_names: names.into(), state: Arc::default(), ..self }
    }

    /// Binds outgoing connections to `source`, so that firewalls and certificate checks see the expected address. This
    /// also applies to a [`crate::Target`] without TLS.
    #[must_use]
    pub fn dialing_from(self, source: Option<IpAddr>) -> Self {
        Self { source, ..self }
    }

    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.source
    }

    /// The path of the certificate that is presented to servers.
    pub(crate) fn certificate_file(&self) -> Option<&Path> {
        self.config.client_cert_file.as_deref().or(self.config.cert_file.as_deref())
    }

    /// Loads the TLS files to check that they are usable.
    ///
    /// # Errors
    /// Fails if the files can't be used, or the configuration has conflicting options.
    pub fn check(&self) -> Result<(), TlsError> {
        self.current().map(drop)
    }

    fn current(&self) -> Result<Arc<State>, TlsError> {
        let mut state = self.state.lock();
        if let Some(state) = &*state {
            return Ok(state.current());
        }
        let config = self.config.clone();
        let names = self.server_names.clone();
        let own = if config.client_cert_file.is_some() || config.client_key_file.is_some() {
            OwnCertificate::new(config.client_cert_file.clone(), config.client_key_file.clone(), Use::Client)?
        } else {
            OwnCertificate::new(config.cert_file.clone(), config.key_file.clone(), Use::Client)?
        };
        let files = Vec::from_iter(config.trusted_ca_file.clone());
        let read = Arc::new(Reloading::new(files, move || load(&config, own.clone(), names.clone()))?);
        let current = read.current();
        *state = Some(read);
        Ok(current)
    }

    /// Performs the handshake. The server's certificate must be valid for `host`, a name or an IP address.
    ///
    /// # Errors
    /// Returns an error with the reason if the handshake fails.
    pub async fn connect(&self, host: &str, protocol: Protocol, stream: TcpStream) -> io::Result<Stream> {
        let stream = self.shake_hands(host, protocol, stream).await?;
        Ok(Stream::Tls(Box::new(TlsStream::Client(stream))))
    }

    async fn shake_hands<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        protocol: Protocol,
        stream: S,
    ) -> io::Result<client::TlsStream<S>> {
        let state = self.current().map_err(io::Error::other)?;
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let mut config = match protocol {
            Protocol::Http1 => state.http1.clone(),
            Protocol::Http2 => state.http2.clone(),
        };
        let name = ServerName::try_from(bare.to_owned()).unwrap_or_else(|_| {
            // rustls rejects some names that Go allows, such as `etcd.1`. As a workaround, give it an IP address, for
            // which it sends no server name, and let our verifier check the real name.
            Arc::make_mut(&mut config).dangerous().set_certificate_verifier(Arc::new(state.servers.expecting(bare)));
            Ipv4Addr::UNSPECIFIED.into()
        });
        explained(TlsConnector::from(config).connect(name, stream)).await.map_err(in_words)
    }
}

/// Connects to a host name or IP address, with or without TLS. Sets `TCP_NODELAY`.
///
/// # Errors
/// Returns an error if the host is unreachable or the handshake fails.
pub async fn dial(host: &str, port: u16, tls: Option<&ClientTls>, protocol: Protocol) -> io::Result<Stream> {
    dial_from(tls.and_then(ClientTls::source), host, port, tls, protocol, Duration::MAX).await
}

/// Like [`dial`], but from the local address `source`. See [`crate::Target::dial_within`] for `step_max`.
pub(crate) async fn dial_from(
    source: Option<IpAddr>,
    host: &str,
    port: u16,
    tls: Option<&ClientTls>,
    protocol: Protocol,
    step_max: Duration,
) -> io::Result<Stream> {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let addresses = lookup(bare, port).await?;
    let begun = Instant::now();
    let stream = within(step_max, connect(source, addresses)).await?;
    stream.set_nodelay(true)?;
    match tls {
        // TLS 1.2 needs a second round trip, so extend the timeout by the time that the TCP connection took.
        Some(tls) => {
            within(step_max.saturating_add(begun.elapsed()), Box::pin(tls.connect(bare, protocol, stream))).await
        }
        None => Ok(Stream::Plain(stream)),
    }
}

/// Connects to a Unix socket, with or without TLS. The server's certificate must be valid for `localhost`.
pub(crate) async fn dial_socket(path: &Path, tls: Option<&ClientTls>, protocol: Protocol) -> io::Result<Stream> {
    let stream = UnixStream::connect(path).await?;
    let (stream, is_secure): (Box<dyn Duplex>, bool) = match tls {
        Some(tls) => (Box::new(tls.shake_hands("localhost", protocol, stream).await?), true),
        None => (Box::new(stream), false),
    };
    Ok(Stream::Local { stream, is_secure })
}

/// Returns the loopback address if `host` is `localhost`. Some containers can't resolve that name, because they have no
/// /etc/hosts.
#[must_use]
pub fn loopback(host: &str) -> Option<IpAddr> {
    host.eq_ignore_ascii_case("localhost").then_some(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

fn load(config: &TlsConfig, own: Arc<OwnCertificate>, server_names: Arc<[String]>) -> Result<State, TlsError> {
    let provider = config.provider();
    let servers = Arc::new(Servers::new(config, server_names)?);
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&config.versions.supported())?
        .dangerous()
        .with_custom_certificate_verifier(servers.clone());
    let mut made = builder.with_client_cert_resolver(own);
    made.resumption = Resumption::disabled();
    let with = |protocol: &[u8]| {
        let mut with = made.clone();
        with.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(with)
    };
    Ok(State { http1: with(b"http/1.1"), http2: with(b"h2"), servers })
}
