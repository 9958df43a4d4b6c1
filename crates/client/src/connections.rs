//! Keeps one connection per endpoint and tracks which endpoint is in use.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use tailwater_api::channel::ChannelConfig;
use tailwater_tls::{ClientTls, Protocol, Stream, Target, with_scheme};
use tonic::transport::Channel;

use crate::Error;
use crate::config::Builder;

/// HTTP/2 flow control window: how many bytes a server may send ahead of the reader, per stream.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The connection's flow control window, as a multiple of the stream window. A watch whose window is full of small
/// events uses about as much of the connection window as ten ordinary streams.
const FULL_STREAMS: u32 = 256;
/// The initial delay after every endpoint has failed once. It doubles with each further failure.
const BACKOFF: Duration = Duration::from_millis(50);

/// The connections used by the client's calls, or by one informer. Each informer has a separate set, so that a stalled
/// informer can't fill a flow control window that others need.
#[derive(Debug)]
pub(crate) struct Connections {
    nodes: Vec<Arc<Node>>,
    at: AtomicUsize,
}

/// An endpoint.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) url: String,
    pub(crate) channel: Channel,
    /// Set once the server has reported that it doesn't implement `RangeStream`.
    pub(crate) lacks_range_stream: AtomicBool,
}

impl Connections {
    /// Shuffles the endpoints. Each connection is opened on first use.
    pub(crate) fn new(config: &Builder, tls: Option<&ClientTls>) -> Result<Self, Error> {
        let nodes = config.endpoints.iter().map(|url| Node::new(url, config, tls).map(Arc::new));
        let mut nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        if nodes.is_empty() {
            return Err(Error::NoEndpoints);
        }
        nodes.shuffle(&mut rand::rng());
        Ok(Self { nodes, at: AtomicUsize::new(0) })
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The endpoint in use.
    pub(crate) fn current(&self) -> Arc<Node> {
        self.nodes[self.at.load(Ordering::Relaxed) % self.nodes.len()].clone()
    }

    /// Switches to the next endpoint, unless another call has already switched away from `node`.
    pub(crate) fn leave(&self, node: &Arc<Node>) {
        let at = self.at.load(Ordering::Relaxed);
        if Arc::ptr_eq(&self.nodes[at % self.nodes.len()], node) {
            // A failure means that another call switched first, which is fine.
            self.at.compare_exchange(at, at.wrapping_add(1), Ordering::Relaxed, Ordering::Relaxed).ok();
        }
    }
}

impl Node {
    fn new(url: &str, config: &Builder, tls: Option<&ClientTls>) -> Result<Self, Error> {
        let url = with_scheme(url, tls.is_some());
        let unusable = |reason: String| Error::Endpoint { url: url.clone(), reason };
        let no_target = || unusable("expected an http: or https: URL with a host, or a unix: socket".to_owned());
        let target = Target::of(&url).ok_or_else(no_target)?;
        if target.is_secure() && tls.is_none() {
            return Err(unusable("it requires TLS, which is not configured".to_owned()));
        }
        let http2 = ChannelConfig {
            ping_interval: config.keepalive_interval,
            ping_timeout: config.keepalive_timeout,
            pings_while_idle: false,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            full_streams: FULL_STREAMS,
        };
        let endpoint = http2.endpoint(&target.origin()).map_err(|error| unusable(error.to_string()))?;
        let tls = tls.cloned();
        let connector = tower::service_fn(move |_: Uri| dial(target.clone(), tls.clone()));
        let channel = endpoint.connect_timeout(config.connect_timeout).connect_with_connector_lazy(connector);
        Ok(Self { url, channel, lacks_range_stream: AtomicBool::new(false) })
    }
}

async fn dial(target: Target, tls: Option<ClientTls>) -> io::Result<TokioIo<Stream>> {
    target.dial(tls.as_ref(), Protocol::Http2).await.map(TokioIo::new)
}

/// The delay between attempts. It is zero until every endpoint has failed once, then grows exponentially.
#[derive(Debug)]
pub(crate) struct Backoff {
    endpoints: usize,
    max: Duration,
    failures: usize,
}

impl Backoff {
    pub(crate) fn new(endpoints: usize, max: Duration) -> Self {
        Self { endpoints, max, failures: 0 }
    }

    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }

    /// Records a failure and sleeps for the resulting delay.
    pub(crate) async fn pause(&mut self) {
        self.failures += 1;
        let Some(rounds) = self.failures.checked_sub(self.endpoints) else { return };
        let pause = BACKOFF.saturating_mul(1 << rounds.min(16)).min(self.max);
        // Add jitter, so that clients that lost the same server don't all reconnect at once.
        let part = rand::rng().random_range(0.5..1.0);
        tokio::time::sleep(pause.mul_f64(part)).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tower::ServiceExt as _;

    use super::*;

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len().try_into().expect("short"), kind, flags, 0, 0, 0, stream], payload].concat()
    }

    async fn skip_to(socket: &mut TcpStream, kind: u8) {
        let mut head = [0xff; 9];
        while head[3] != kind {
            socket.read_exact(&mut head).await.expect("a frame");
            assert_ne!(head[3], GOAWAY);
            socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await.expect("a payload");
        }
    }

    /// h2 ends a connection that has too many small frames for its window.
    #[tokio::test]
    async fn a_window_full_of_small_events_may_stay_unread() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let node = Node::new(&url, &crate::Client::builder([&url]), None).expect("a node");
        let server = async {
            let (mut socket, _) = listener.accept().await.expect("a client");
            socket.read_exact(&mut [0; 24]).await.expect("the preface");
            skip_to(&mut socket, HEADERS).await;
            // After the client's settings are acknowledged, the response begins with the status 200.
            let start = [frame(SETTINGS, 0, 0, &[]), frame(SETTINGS, 1, 0, &[]), frame(HEADERS, 4, 1, &[0x88])];
            let events = frame(DATA, 0, 1, &[0; 50]).repeat(STREAM_WINDOW_BYTES as usize / 50);
            socket.write_all(&[start.concat(), events, frame(PING, 0, 0, &[0; 8])].concat()).await.expect("sent");
            skip_to(&mut socket, PING).await;
        };
        let call = node.channel.clone().oneshot(http::Request::new(tonic::body::Body::empty()));
        tokio::join!(server, call).1.expect("a response");
    }
}
