//! Opens connections to other nodes, for every protocol served on the peer URLs.

use std::error::Error;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tailwater_api::channel::ChannelConfig;
use tailwater_tls::{ClientTls, HANDSHAKE_MAX, Protocol, Stream, Target};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::body::Body;

use crate::OldPeers;
use crate::pass::{Pass, PassKey};
use crate::watched::{PING_TIMEOUT, Watched, buffered};
use crate::workers::LinkTasks;

/// Traffic below this rate doesn't count as progress, because pings alone cause some traffic.
const BYTES_PER_SECOND_MIN: u64 = 1000;
/// Maximum age of a connection that is reused for queries. Over time, a host name may resolve to a different node, or a
/// certificate may change.
pub(crate) const CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Settings for connections between nodes.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// The timeout for the TCP handshake and, separately, for the TLS handshake. DNS lookups have their own timeout.
    /// Defaults to 1 s.
    pub connect_timeout: Duration,
    /// Idle time before a keepalive ping is sent. Defaults to 1 s.
    pub keepalive_interval: Duration,
    /// The connection fails if nothing arrives for this long after a ping is due. Defaults to 4 s, so that the interval
    /// and the timeout add up to 5 s, as in etcd.
    pub keepalive_timeout: Duration,
    /// The flow control window: how many unread bytes the other side may send on one stream. This also caps the bytes
    /// per round trip. Defaults to 8 MiB.
    pub stream_window_bytes: u32,
    /// The initial and maximum retry delays. The defaults are 50 ms and 1 s.
    pub backoff: (Duration, Duration),
    /// TLS settings, required for https: URLs. Unset by default.
    pub tls: Option<ClientTls>,
    /// Set on a member, whose calls then carry a pass.
    pub pass_key: Option<PassKey>,
    /// Records the peers that this node refuses because of their release.
    pub old_peers: OldPeers,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            old_peers: OldPeers::default(),
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(1),
            keepalive_timeout: Duration::from_secs(4),
            stream_window_bytes: 8 << 20,
            backoff: (Duration::from_millis(50), Duration::from_secs(1)),
            tls: None,
            pass_key: None,
        }
    }
}

impl LinkConfig {
    /// Returns settings for a client URL. On that port a node disconnects clients that ping more often than
    /// `--grpc-keepalive-min-time` allows (every 5 s by default).
    #[must_use]
    pub fn for_client_urls(tls: ClientTls) -> Self {
        Self { keepalive_interval: Duration::from_secs(10), tls: Some(tls), ..Self::default() }
    }

    /// Checks whether a connection to `url` broke because that node rejects our certificate. If so, returns the reason.
    pub async fn refusal_by(&self, url: &str) -> Option<String> {
        let target = Target::of(url).filter(Target::is_secure)?;
        let error = Box::pin(target.probe_within(self.tls.as_ref(), self.connect_timeout)).await.err()?;
        (error.kind() == io::ErrorKind::PermissionDenied).then(|| error.to_string())
    }

    /// Returns settings for a request that fails if the node is silent for `timeout`.
    pub(crate) fn within(&self, timeout: Duration) -> Self {
        Self { connect_timeout: self.connect_timeout.min(timeout), ..self.clone() }
    }
}

/// A connection to a peer URL. It adds a member's pass to each call.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: tonic::transport::Channel,
    pass: Option<Pass>,
}

impl tower::Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = tonic::transport::channel::ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(pass) = &self.pass {
            pass.write(request.headers_mut());
        }
        self.inner.call(request)
    }
}

/// Why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The URL can't be used.
    #[error("{url}: {reason}")]
    Url {
        /// The URL, as given.
        url: String,
        /// Why the URL is unusable.
        reason: String,
    },
    /// The connection attempt failed.
    #[error("{url}: {}", innermost(source))]
    Unreachable {
        /// The URL, as given.
        url: String,
        /// The last error.
        source: tonic::transport::Error,
    },
    /// The connection attempt timed out.
    #[error("{url}: no answer")]
    Silent {
        /// The URL, as given.
        url: String,
    },
}

/// Opens an HTTP/2 connection to a peer URL, with TLS if the scheme requires it. The connection is closed once the
/// channel is dropped and its calls have ended.
///
/// # Errors
/// See [`ConnectError`].
pub async fn connect(url: &str, config: &LinkConfig) -> Result<Channel, ConnectError> {
    open(url, config, Controls::default(), usize::MAX).await
}

/// Like [`connect`], but also counts the bytes received.
///
/// # Errors
/// See [`ConnectError`].
pub(crate) async fn connect_counting(url: &str, config: &LinkConfig) -> Result<(Channel, Received), ConnectError> {
    let controls = Controls::default();
    Ok((open(url, config, controls.clone(), usize::MAX).await?, controls.received))
}

/// Like [`connect_counting`], but the channel never connects again, so all of its calls reach the same process.
///
/// # Errors
/// See [`ConnectError`].
pub(crate) async fn connect_once(url: &str, config: &LinkConfig) -> Result<(Channel, Received), ConnectError> {
    let controls = Controls::default();
    Ok((open(url, config, controls.clone(), 1).await?, controls.received))
}

/// A count of received bytes, including those of messages that are still incomplete.
#[derive(Clone, Debug, Default)]
pub(crate) struct Received(Arc<AtomicU64>);

impl Received {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Whether data has kept arriving during the last `period`. `before` is the count at the start of that period.
    pub(crate) fn has_progressed(&self, before: u64, period: Duration) -> bool {
        (self.bytes() - before) / BYTES_PER_SECOND_MIN >= period.as_secs().max(1)
    }

    /// Waits for `answer` as long as data keeps arriving. Returns `None` if there is no progress for `silence_max`.
    pub(crate) async fn wait<T>(&self, silence_max: Duration, answer: impl Future<Output = T>) -> Option<T> {
        let mut answer = pin!(answer);
        loop {
            let before = self.bytes();
            let answered = tokio::time::timeout(silence_max, &mut answer).await.ok();
            if answered.is_some() || !self.has_progressed(before, silence_max) {
                return answered;
            }
        }
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Like [`connect`], but aborts the connection when the guard is dropped. Otherwise, a call blocked by flow control
/// could keep its connection and buffers indefinitely.
///
/// # Errors
/// See [`ConnectError`].
pub(crate) async fn connect_for_session(
    url: &str,
    config: &LinkConfig,
    tasks: LinkTasks,
) -> Result<(Channel, DropGuard), ConnectError> {
    let cut = CancellationToken::new();
    let guard = cut.clone().drop_guard();
    Ok((open(url, config, Controls { cut, tasks, ..Controls::default() }, usize::MAX).await?, guard))
}

/// Returns the root cause of an error. The outer errors only say that something failed.
fn innermost(error: &tonic::transport::Error) -> &(dyn Error + 'static) {
    let mut innermost: &dyn Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost
}

/// What a channel's owner shares with its connections.
#[derive(Clone, Default)]
struct Controls {
    cut: CancellationToken,
    received: Received,
    tasks: LinkTasks,
}

async fn open(
    url: &str,
    config: &LinkConfig,
    controls: Controls,
    connections_max: usize,
) -> Result<Channel, ConnectError> {
    let bad = |reason: String| ConnectError::Url { url: url.to_owned(), reason };
    let target = target_of(url, config).map_err(|reason| bad(reason.to_owned()))?;
    let http2 = ChannelConfig {
        ping_interval: config.keepalive_interval,
        ping_timeout: PING_TIMEOUT,
        pings_while_idle: true,
        stream_window_bytes: config.stream_window_bytes,
        full_streams: 2,
    };
    let endpoint = http2.endpoint(&target.origin()).map_err(|error| bad(error.to_string()))?;
    let endpoint = endpoint.executor(controls.tasks.clone());
    let is_secure = target.is_secure();
    let greeted = CancellationToken::new();
    let link = config.clone();
    let greeting = greeted.clone();
    let mut connections = 0..connections_max;
    let connector = tower::service_fn(move |_: Uri| {
        let is_allowed = connections.next().is_some();
        let dialling = dial(target.clone(), link.clone(), controls.clone(), greeting.clone().drop_guard());
        async move { if is_allowed { dialling.await } else { Err(io::ErrorKind::NotConnected.into()) } }
    });
    let channel = endpoint.connect_with_connector(connector).await.map_err(|source| {
        match innermost(&source).downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::TimedOut) => ConnectError::Silent { url: url.to_owned() },
            _ => ConnectError::Unreachable { url: url.to_owned(), source },
        }
    })?;
    // Wait for the node's first bytes. The TLS handshake is done, but the node may still need to resolve the host names
    // in our certificate, and that time must not count towards the first call's timeout.
    if is_secure && tokio::time::timeout(HANDSHAKE_MAX, greeted.cancelled()).await.is_err() {
        return Err(ConnectError::Silent { url: url.to_owned() });
    }
    Ok(Channel { inner: channel, pass: config.pass_key.as_ref().map(|key| key.pass_for(url)) })
}

/// Parses a URL into a target to connect to.
///
/// # Errors
/// Fails if the URL is invalid, or if it requires TLS and TLS is not configured.
pub(crate) fn target_of(url: &str, config: &LinkConfig) -> Result<Target, &'static str> {
    match Target::of(url) {
        Some(target) if target.is_secure() && config.tls.is_none() => {
            Err("the URL requires TLS, but TLS is not configured")
        }
        Some(target) => Ok(target),
        None => Err("expected an http: or https: URL with a host, or a unix: socket URL"),
    }
}

async fn dial(
    target: Target,
    link: LinkConfig,
    controls: Controls,
    greeting: DropGuard,
) -> io::Result<TokioIo<Cuttable>> {
    let Controls { cut, received, tasks } = controls;
    let stream = target.dial_within(link.tls.as_ref(), Protocol::Http2, link.connect_timeout).await?;
    let mut stream = Watched::new(buffered(stream), link.keepalive_interval.saturating_add(link.keepalive_timeout));
    stream.count_for(tasks);
    if target.is_secure() {
        stream.allow_at_first(HANDSHAKE_MAX);
    }
    Ok(TokioIo::new(Cuttable { stream, cut: Box::pin(cut.cancelled_owned()), received, greeting: Some(greeting) }))
}

/// A connection that can be aborted at any time. Only reads check for an abort, which is enough because HTTP/2 always
/// has a read pending.
struct Cuttable {
    stream: Watched<BufReader<Stream>>,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    received: Received,
    /// Dropped when the first read completes, to signal that the other side has responded.
    greeting: Option<DropGuard>,
}

impl AsyncRead for Cuttable {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.cut.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let before = into.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, into);
        self.received.add((into.filled().len() - before) as u64);
        if polled.is_ready() {
            self.greeting = None;
        }
        polled
    }
}

impl AsyncWrite for Cuttable {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests;
