//! Serves one client connection, from its first byte until it closes.

mod buffers;
mod ending;
mod first_answer;
mod gateway_watches;
mod grace;
mod options;
mod renewals;
mod unadmitted;
mod unread;

use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use futures_util::future::OptionFuture;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use socket2::SockRef;
use tailwater_config::connections::ConnectionLimits;
use tailwater_gateway::HEADERS_BYTES_MAX;
use tailwater_http2::{Call, Connection, ConnectionError, Incoming, PREFACE, Service};
use tailwater_report::metrics::tenants;
use tailwater_rpc::cors::OverTls;
use tailwater_rpc::identity::PeerIdentity;
use tailwater_rpc::lasting::is_lasting;
use tailwater_rpc::open_watches::OpenWatches;
use tailwater_rpc::sender::is_forwarded_for_client;
use tailwater_rpc::when_woken::when_woken;
use tailwater_tls::{Accepted, Arrival, Door};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::buffers::{Buffers, Tuned};
use self::gateway_watches::GatewayWatches;
use self::grace::Grace;
use self::unread::Unread;
use crate::clients::arrivals::Arrived;
use crate::clients::front::Front;
use crate::clients::send_away::SendAway;
use crate::clients::watching::{Watches, Watching};
use crate::gate::Reach;

/// HTTP/2 flow control windows: how many bytes a client may send before the server reads them, per stream and per
/// connection.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Timeout for the first bytes of a connection, which identify the protocol. grpc-go has the same limit.
const HELLO_MAX: Duration = Duration::from_secs(120);
/// Protocol detection stops reading a request's first line after this many bytes.
const FIRST_LINE_MAX: usize = 4096;
const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";

/// The services that a listener offers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Surface {
    /// The etcd API, metrics and health.
    Client,
    /// Only gRPC.
    Grpc,
    /// Everything except gRPC.
    Http,
    /// Only metrics and health.
    Metrics,
    /// Only metrics and health, on a client port that has reached its connection limit.
    Full,
}

/// Signals to connections that the server is draining.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Draining {
    #[default]
    No,
    /// Connections shut down at random times within this period, rather than all at once.
    Within(Duration),
}

/// Serves a connection until it ends.
pub(super) async fn serve(
    front: Front,
    (surface, reach): (Surface, Reach),
    mut limits: ConnectionLimits,
    (mut draining, tracker): (watch::Receiver<Draining>, TaskTracker),
    arrived: Arrived,
    (door, stream, peer): (Door, impl Arrival, SocketAddr),
) {
    limits.keepalive.pings_apart = front.inheritance.read(|settings| Duration::from_millis(settings.pings_apart_ms));
    let buffers = Buffers::new(&SockRef::from(&stream), front.share_for_socket());
    let entered = tokio::select! {
        entered = stream.enter(&door, peer) => entered,
        _ = drained(&mut draining) => return,
    };
    let Accepted { stream, peer: certificate, closer } = match entered {
        Ok(accepted) => accepted,
        Err(rejected) => return rejected.log_client(),
    };
    let is_secure = stream.is_secure();
    let lacks_certificate = certificate.is_none() && !reach.exempts(is_secure) && !matches!(surface, Surface::Metrics);
    if lacks_certificate {
        front.gate.note(&closer);
    }
    let named = certificate.filter(|certificate| limits.has_named_users && !certificate.common_name.is_empty());
    let identity = PeerIdentity { common_name: named.map(|certificate| certificate.common_name.into()) };
    let chance = RandomState::new().hash_one(peer);
    let hello = tokio::select! {
        hello = tokio::time::timeout(HELLO_MAX, hello(closer.wrap(Tuned::new(stream, buffers)))) => hello,
        _ = drained(&mut draining) => return,
    };
    let (stream, protocol) = match hello {
        Ok(Ok(hello)) => hello,
        Ok(Err(error)) => return tracing::debug!(%error, "connection failed before its protocol was detected"),
        Err(_) => return tracing::debug!("closed a connection that timed out before its first request"),
    };
    if matches!((&protocol, surface), (Protocol::Http2, Surface::Full)) {
        return tracing::debug!("rejected a connection: this node is at its connection limit");
    }
    let open_watches = front.watching.as_ref().and_then(Watching::open_watches);
    let watching = front.watching.as_ref().filter(|_| matches!(protocol, Protocol::Http2));
    let watches = watching.map(|all| all.connection(open_watches.clone()));
    let end_streams = || front.end_streams_of(peer);
    let drain_turn = CancellationToken::new();
    let of_gateway = Arc::new(GatewayWatches::new(draining.clone(), tracker));
    let grace = (!limits.age_max.is_zero()).then(Grace::default);
    let end = End {
        grace: grace.clone(),
        of_gateway: of_gateway.clone(),
        peer,
        limits,
        draining,
        drain_turn: drain_turn.clone(),
        send_away: front.send_away.clone(),
        chance,
        watches: watches.clone(),
        open_watches: open_watches.clone(),
        end_streams,
    };
    let answering = Answering {
        front: Arc::new(front.clone()),
        surface,
        peer,
        is_secure,
        lacks_certificate,
        identity,
        arrived,
        watches,
        open_watches,
        drain_turn,
        of_gateway,
        grace,
    };
    match protocol {
        Protocol::Other => tracing::debug!("closed a connection that doesn't use HTTP"),
        // Boxed, so that other connections don't pay for its size.
        Protocol::Http2 if !front.admission.is_open() => {
            Box::pin(unadmitted::serve(stream, http2_config(&limits), answering)).await;
        }
        Protocol::Http2 => {
            let mut connection = pin!(Connection::new(stream, http2_config(&limits), answering));
            if is_secure && !limits.keepalive.limits_tls {
                connection.stop_only_ping_floods();
            }
            end.serve(connection).await;
        }
        Protocol::Http1(read) => {
            let answering = Arc::new(answering);
            let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
                let may_wait = request.headers().contains_key(EXPECT);
                let answer = answering.answer(request.map(|body| Body::new(Unread::new(body, may_wait))));
                async move {
                    let mut response = answer.await;
                    if may_wait && !response.status().is_success() {
                        // A client that was waiting for `100 Continue` may or may not still send the body. Close the
                        // connection, because there is no reliable way to find the start of the next request.
                        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                    }
                    Ok::<_, Infallible>(response)
                }
            });
            let (reading, writing) = tokio::io::split(stream);
            let stream = tokio::io::join(std::io::Cursor::new(read).chain(reading), writing);
            let mut builder = http1::Builder::new();
            // No timeout, because clients may keep idle connections in their pools indefinitely.
            builder.timer(TokioTimer::new()).header_read_timeout(None);
            // Boxed, so that HTTP/2 connections don't pay for its size.
            end.serve(Box::pin(builder.serve_connection(TokioIo::new(stream), service).with_upgrades()).as_mut()).await;
        }
    }
}

/// Handles the requests on one connection.
struct Answering {
    front: Arc<Front>,
    surface: Surface,
    peer: SocketAddr,
    is_secure: bool,
    /// Whether the members' rule for certificates applies to this connection, and it has shown none.
    lacks_certificate: bool,
    identity: PeerIdentity,
    arrived: Arrived,
    /// See [`End::drain_turn`].
    drain_turn: CancellationToken,
    of_gateway: Arc<GatewayWatches>,
    grace: Option<Grace>,
    watches: Option<Arc<Watches>>,
    open_watches: Option<OpenWatches>,
}

impl Answering {
    fn answer(&self, request: Request<Body>) -> Call<Body> {
        first_answer::serve(request, &self.arrived, |request| self.dispatch(request))
    }

    fn dispatch(&self, mut request: Request<Body>) -> Call<Body> {
        if let Some(answer) = self.front.gate.answer(&request, self.lacks_certificate) {
            return Box::pin(std::future::ready(answer));
        }
        if !self.front.access.admits_page(&request) {
            return Box::pin(tailwater_rpc::cors::refuse_page(request));
        }
        // Only watches and plain HTTP need the client's address as a request extension. Adding it to KV calls would
        // cost three allocations per call.
        let is_kv = request.uri().path().starts_with("/etcdserverpb.KV/");
        if !is_kv {
            request.extensions_mut().insert(self.peer);
            if let Some(open) = &self.open_watches {
                request.extensions_mut().insert(open.clone());
            }
        }
        if self.is_secure {
            request.extensions_mut().insert(OverTls);
        }
        if self.identity.common_name.is_some() {
            request.extensions_mut().insert(self.identity.clone());
        }
        let front = self.front.clone();
        let surface = self.surface;
        let from_etcd = front.proxy_pages.as_ref().and_then(|pages| pages.route(&mut request));
        let hides_tenants = !is_kv && !matches!(surface, Surface::Metrics) && front.hides_tenants_from(&request);
        let lasting = self.grace.as_ref().filter(|_| !is_kv && is_lasting(&request));
        // Boxed because a watch lives for hours and would otherwise retain all the memory needed to open it.
        let answer: Call<Body> = match surface {
            _ if let Some(answer) = from_etcd => answer,
            Surface::Client => front.serve(self.peer, request),
            Surface::Grpc => front.serve_one(self.peer, request, true),
            Surface::Http => front.serve_one(self.peer, request, false),
            Surface::Metrics => Box::pin(async move { front.serve_metrics(request).await }),
            Surface::Full => Box::pin(async move { front.serve_full(request).await }),
        };
        if let Some(grace) = lasting {
            return grace.extend_for(answer);
        }
        if hides_tenants { Box::pin(async move { tenants::hide(answer.await).await }) } else { answer }
    }
}

impl Service<Body> for Answering {
    fn call(&self, request: Request<Incoming>) -> Call<Body> {
        if request.uri().path() == renewals::PATH {
            return renewals::serve(request.map(Body::new), &self.drain_turn, |request| self.answer(request));
        }
        if request.uri().path() != WATCH_PATH {
            return self.answer(request.map(Body::new));
        }
        let is_of_gateway = is_forwarded_for_client(request.headers());
        let answer = match &self.watches {
            Some(watches) => watches.clone().serve(request.map(Body::new), |request| self.answer(request)),
            None => self.answer(request.map(Body::new)),
        };
        let answer = match &self.grace {
            Some(grace) => grace.limit(answer),
            None => answer,
        };
        if is_of_gateway { self.of_gateway.spread(answer) } else { answer }
    }
}

/// The protocol that a client uses.
enum Protocol {
    Http2,
    /// HTTP/1.1. Holds the bytes that have already been read.
    Http1(Vec<u8>),
    /// An unsupported protocol. Like etcd, the server sends no response.
    Other,
}

/// Reads enough bytes to detect the protocol. HTTP/2 starts with the connection preface, and HTTP/1 with a request line
/// that contains the version.
async fn hello<S: AsyncRead + Unpin>(mut stream: S) -> std::io::Result<(S, Protocol)> {
    let mut read = [0; PREFACE.len()];
    let mut len = 0;
    while len < read.len() {
        let more = stream.read(&mut read[len..]).await?;
        len += more;
        if more == 0 || read[..len] != PREFACE[..len] {
            let protocol = first_line(&mut stream, read[..len].to_vec()).await?;
            return Ok((stream, protocol));
        }
    }
    Ok((stream, Protocol::Http2))
}

async fn first_line<S: AsyncRead + Unpin>(stream: &mut S, mut read: Vec<u8>) -> std::io::Result<Protocol> {
    loop {
        if let Some(end) = read.iter().position(|byte| *byte == b'\n') {
            let version = read[..end].trim_ascii_end().rsplit(|byte| *byte == b' ').next();
            let is_known = version.is_some_and(|version| version.starts_with(b"HTTP/1."));
            return Ok(if is_known { Protocol::Http1(read) } else { Protocol::Other });
        }
        // Leave a truncated or overlong line to the HTTP/1 parser.
        if read.len() >= FIRST_LINE_MAX || stream.read_buf(&mut read).await? == 0 {
            return Ok(Protocol::Http1(read));
        }
    }
}

/// A connection that supports graceful shutdown.
trait Serving: Future<Output = Result<(), Self::Error>> {
    type Error: std::fmt::Debug;

    /// Finishes the calls in progress and accepts no new ones.
    fn graceful_shutdown(self: Pin<&mut Self>);

    /// Logs why the connection has ended.
    fn report(ended: Self::Output, _peer: SocketAddr) {
        report(ended);
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Serving for Connection<IO, Answering, Body> {
    type Error = ConnectionError;

    fn graceful_shutdown(self: Pin<&mut Self>) {
        Connection::graceful_shutdown(self.get_mut());
    }

    fn report(ended: Self::Output, peer: SocketAddr) {
        match ended {
            Err(ConnectionError::TooManyPings) => warn_of_pings(peer),
            ended => report(ended),
        }
    }
}

/// HTTP/1 connections can be upgraded to websockets.
impl<IO, S> Serving for http1::UpgradeableConnection<IO, S>
where
    IO: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    S: hyper::service::HttpService<hyper::body::Incoming, ResBody = Body>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Error = hyper::Error;

    fn graceful_shutdown(self: Pin<&mut Self>) {
        http1::UpgradeableConnection::graceful_shutdown(self);
    }
}

/// Decides when a connection shuts down.
struct End<F> {
    peer: SocketAddr,
    limits: ConnectionLimits,
    draining: watch::Receiver<Draining>,
    /// Cancelled when it is this connection's turn to drain, or to leave a node that is cut off.
    drain_turn: CancellationToken,
    send_away: SendAway,
    of_gateway: Arc<GatewayWatches>,
    /// `None` if connections have no maximum age.
    grace: Option<Grace>,
    /// A random number per connection, used for jitter.
    chance: u64,
    /// Ends the connection's watches.
    end_streams: F,
    watches: Option<Arc<Watches>>,
    open_watches: Option<OpenWatches>,
}

/// Why the server shuts a connection down.
enum Reason {
    Rebalanced,
    /// The connections shut down within this period.
    Draining(Duration),
    SentAway,
    GrownOld,
}

impl<F: Fn()> End<F> {
    async fn wait_for_reason(&mut self) -> Reason {
        let rebalanced = OptionFuture::from(self.watches.as_ref().map(|watches| watches.rebalanced.cancelled()));
        let chance = self.chance;
        tokio::select! {
            Some(()) = rebalanced => Reason::Rebalanced,
            within = drained(&mut self.draining) => Reason::Draining(within),
            () = self.send_away.turn(move |spread| part_of(spread, chance)) => Reason::SentAway,
            () = grown_old(self.limits.age_max, chance, self.open_watches.as_ref()) => Reason::GrownOld,
        }
    }

    /// Serves until the client disconnects, the server drains, rebalances or sends its clients away, or the connection
    /// reaches its maximum age.
    async fn serve<C: Serving>(mut self, mut connection: Pin<&mut C>) {
        let reason = {
            let reason = pin!(self.wait_for_reason());
            tokio::select! {
                ended = connection.as_mut() => Err(ended),
                reason = when_woken(reason) => Ok(reason),
            }
        };
        let grace = match reason {
            Err(ended) => return C::report(ended, self.peer),
            // No deadline, because some calls, such as snapshots and lock requests, can take arbitrarily long.
            Ok(Reason::Rebalanced) => None,
            Ok(Reason::Draining(within)) => {
                let turn = if self.of_gateway.has_any() {
                    // Its streams end one by one, and must resume on another node.
                    connection.as_mut().graceful_shutdown();
                    self.drain_turn.cancel();
                    within
                } else {
                    // Add jitter so that clients don't all reconnect at the same moment.
                    part_of(within, self.chance)
                };
                tokio::select! {
                    ended = connection.as_mut() => return C::report(ended, self.peer),
                    () = tokio::time::sleep(turn) => {}
                }
                self.drain_turn.cancel();
                // Remaining clients are disconnected when the server's own grace period ends.
                None
            }
            Ok(Reason::SentAway) => {
                self.drain_turn.cancel();
                None
            }
            Ok(Reason::GrownOld) => self.grace.take(),
        };
        // On HTTP/2, send GOAWAY first, so that the client opens its next stream elsewhere. End the watches only after
        // that, or the client would resume them on this connection.
        connection.as_mut().graceful_shutdown();
        if let Some(watches) = &self.watches {
            tokio::select! {
                ended = connection.as_mut() => return C::report(ended, self.peer),
                () = watches.end() => {}
            }
        }
        // If the node drains, this also ends the calls that are waiting for a lock.
        if !self.watches.as_ref().is_some_and(|watches| watches.rebalanced.is_cancelled()) {
            (self.end_streams)();
        }
        let (peer, period) = (self.peer, self.limits.age_grace);
        tokio::select! {
            ended = connection.as_mut() => C::report(ended, peer),
            Some(()) = OptionFuture::from(grace.map(|grace| grace.pass(period))) => {
                tracing::debug!("closed a connection whose calls outlasted the grace period");
            }
            never = self.end_lasting_calls() => match never {},
        }
    }

    /// Ends the calls that have stayed on an old or rebalanced connection, once the node drains or sends its clients
    /// away.
    async fn end_lasting_calls(&mut self) -> Infallible {
        if !self.drain_turn.is_cancelled() {
            let chance = self.chance;
            tokio::select! {
                within = drained(&mut self.draining) => tokio::time::sleep(part_of(within, chance)).await,
                () = self.send_away.turn(move |spread| part_of(spread, chance)) => {}
            }
            self.drain_turn.cancel();
            (self.end_streams)();
        }
        std::future::pending().await
    }
}

fn report<E: std::fmt::Debug>(ended: Result<(), E>) {
    if let Err(error) = ended {
        tracing::debug!(?error, "connection failed");
    }
}

/// Logs at most one line a second, because all clients of an application have the same settings.
fn warn_of_pings(remote: SocketAddr) {
    static LOGGED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut logged = LOGGED.lock();
    if logged.is_none_or(|logged| logged.elapsed() >= Duration::from_secs(1)) {
        *logged = Some(Instant::now());
        tracing::warn!(
            %remote,
            "disconnected a client for too many pings; raise its keepalive time, or lower --grpc-keepalive-min-time"
        );
    }
}

/// Waits until the server drains or is dropped. Returns the period over which connections should shut down.
async fn drained(draining: &mut watch::Receiver<Draining>) -> Duration {
    match draining.wait_for(|draining| matches!(draining, Draining::Within(_))).await.as_deref() {
        Ok(Draining::Within(within)) => *within,
        Ok(Draining::No) | Err(_) => Duration::ZERO,
    }
}

/// Waits until the connection has reached its maximum age, and its watchers could resume elsewhere.
async fn grown_old(age_max: Duration, chance: u64, open_watches: Option<&OpenWatches>) {
    if age_max.is_zero() {
        std::future::pending::<()>().await;
    }
    // Wait for 90% to 110% of the maximum age, so that connections opened together don't close together.
    tokio::time::sleep(age_max * 9 / 10 + part_of(age_max / 5, chance)).await;
    while open_watches.is_some_and(|open| !open.can_resume()) {
        tracing::debug!("keeping an old connection, because one of its watchers couldn't resume");
        tokio::time::sleep(age_max / 4).await;
    }
}

/// Returns a fraction of `whole`, chosen by the connection's random number.
fn part_of(whole: Duration, chance: u64) -> Duration {
    whole * u32::try_from(chance % 1000).expect("below 1000") / 1000
}

fn http2_config(limits: &ConnectionLimits) -> tailwater_http2::Config {
    tailwater_http2::Config {
        stream_window_bytes: STREAM_WINDOW_BYTES,
        connection_window_bytes: CONNECTION_WINDOW_BYTES,
        streams_max: limits.streams_max,
        headers_bytes_max: HEADERS_BYTES_MAX,
        pings_apart: limits.keepalive.pings_apart,
        keepalive_interval: limits.keepalive.interval,
        keepalive_timeout: limits.keepalive.timeout,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn protocol_is_detected_from_the_first_bytes() {
        for (sent, is_http2) in [
            (&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nmore"[..], Some(true)),
            (b"PRINT / HTTP/1.1\r\n\r\n", Some(false)),
            (b"GET / HTTP/1.0\nmore", Some(false)),
            (b"PRI", Some(false)),
            (b"", Some(false)),
            (b"HELO there\r\n", None),
            (b"PRI * HTTP/2.0\r\n\r\nno preface", None),
        ] {
            let (_, protocol) = hello(sent).await.expect("what was sent can be read");
            match protocol {
                Protocol::Http2 => assert_eq!(is_http2, Some(true)),
                Protocol::Http1(read) => {
                    assert!(is_http2 == Some(false) && sent.starts_with(&read) && read.len() >= sent.len().min(4));
                }
                Protocol::Other => assert_eq!(is_http2, None),
            }
        }
    }

    #[test]
    fn jitter_stays_within_the_period() {
        let whole = Duration::from_secs(10);
        assert_eq!(part_of(whole, 0), Duration::ZERO);
        assert_eq!(part_of(whole, 1999), Duration::from_millis(9990));
        assert!(part_of(whole, u64::MAX) < whole);
    }
}
