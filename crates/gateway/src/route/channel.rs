//! One HTTP/2 connection to a replica, which is opened on first use and again after it has ended.
//!
//! It uses h2 directly, because tonic and hyper give all calls the same window, and end a connection whose ping is late
//! even while data moves.

use std::future::poll_fn;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason, SendStream};
use http::{HeaderMap, Request, Response, Uri, uri::PathAndQuery};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tailwater_fanout::SocketShare;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use self::batcher::{Batcher, Outcome};
use self::incoming::Incoming;
use super::probe::Probe;
use super::replica::Unanswered;
use super::socket::{Wire, batched, keep_alive};
use crate::{batch, rpc};

mod batcher;
mod incoming;
mod window;

/// The flow control window of a whole connection. It exceeds the sum of the stream windows, so that stalled clients
/// never block others.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The stream window that h2 enforces. h2 refills it late, so it must be well above the largest real window.
const ENFORCED_WINDOW_BYTES: u32 = 16 << 20;
/// The number of calls that may begin before the replica has told its limit.
const EARLY_CALLS_MAX: usize = 100;
/// How long calls wait for the first answer on a new connection.
const GREETING_MAX: Duration = Duration::from_millis(500);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The memory limit within which windows grow. They stay small until it is set.
pub(super) type Memory = Arc<OnceLock<SocketShare>>;

pub(super) struct Channel {
    origin: Uri,
    probe: Arc<Probe>,
    memory: Memory,
    runtime: Handle,
    /// Locked during an attempt to connect, so that other calls wait for it.
    connection: Arc<tokio::sync::Mutex<Option<Connection>>>,
}

/// An open connection. It closes once all clones are dropped and its calls have ended.
#[derive(Clone)]
struct Connection {
    sender: SendRequest<Bytes>,
    shared: Arc<Shared>,
}

/// What the calls of a connection share with the task that drives it.
struct Shared {
    wire: Arc<Wire>,
    memory: Memory,
    /// The shortest time that a ping has taken.
    round_trip: parking_lot::Mutex<Option<Duration>>,
    /// Each open call holds a clone.
    calls: Arc<()>,
    called: Notify,
    /// Notified when the first ping is answered, or the connection has ended.
    greeted: Notify,
    batcher: Batcher,
}

/// What a call holds until its response is dropped.
struct OpenCall {
    _counted: Arc<()>,
    /// Sends the request, if it is a stream.
    _sending: Option<JoinSet<()>>,
}

impl Channel {
    /// The current runtime will drive the connections.
    pub(super) fn new(origin: Uri, probe: Arc<Probe>, memory: Memory) -> Self {
        Self { origin, probe, memory, runtime: Handle::current(), connection: Arc::default() }
    }

    /// Sends a call, and waits for the response headers until the call's deadline.
    pub(super) async fn call(&self, mut request: Request<Body>) -> Result<Response<Body>, Unanswered> {
        *request.uri_mut() = self.uri(request.uri().path_and_query().cloned());
        let connection = self.connect().await.map_err(|_| Unanswered::Unsent)?;
        Ok(within(rpc::timeout(request.headers()), connection.call(request)).await??)
    }

    /// Like [`Channel::call`], together with other small calls.
    pub(super) async fn call_batched(&self, kind: u8, headers: &HeaderMap, message: &[u8]) -> Outcome {
        let connection = self.connect().await.map_err(|_| Unanswered::Unsent)?;
        let uri = || self.uri(Some(PathAndQuery::from_static(batch::PATH)));
        let Some(outcome) = connection.enqueue(uri, kind, headers, message) else { return Ok(None) };
        within(rpc::timeout(headers), outcome).await?.unwrap_or(Err(Unanswered::Unreached))
    }

    fn uri(&self, path: Option<PathAndQuery>) -> Uri {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = path;
        Uri::from_parts(uri).expect("an origin and a path make a URI")
    }

    async fn connect(&self) -> io::Result<Connection> {
        let mut current = Arc::clone(&self.connection).lock_owned().await;
        // A new clone never has to wait. It fails if the connection is broken or the replica has sent GOAWAY.
        if let Some(mut open) = current.clone()
            && poll_fn(|cx| open.sender.poll_ready(cx)).await.is_ok()
        {
            return Ok(open);
        }
        let (probe, memory) = (Arc::clone(&self.probe), Arc::clone(&self.memory));
        // The attempt goes on if this call is cancelled, or impatient clients would never get a connection.
        let attempt = self.runtime.spawn(async move {
            let stream = probe.dial().await?;
            keep_alive(&stream, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT)?;
            let mut open =
                Connection::open(stream, memory, move || probe.mark_suspect()).await.map_err(io::Error::other)?;
            // A replica that is stopping closes new connections. A write that isn't sent yet can still go elsewhere.
            timeout(GREETING_MAX, open.shared.greeted.notified()).await.ok();
            poll_fn(|cx| open.sender.poll_ready(cx)).await.map_err(io::Error::other)?;
            Ok(current.insert(open).clone())
        });
        attempt.await?
    }
}

impl Connection {
    async fn open(
        socket: impl AsyncRead + AsyncWrite + Send + 'static,
        memory: Memory,
        on_silence: impl FnOnce() + Send + 'static,
    ) -> Result<Self, h2::Error> {
        let wire = Arc::new(Wire::new());
        let handshake = h2::client::Builder::new()
            .enable_push(false)
            .initial_window_size(ENFORCED_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(EARLY_CALLS_MAX)
            // Frames that were in flight for cancelled calls must not add up to an error of the connection.
            .max_local_error_reset_streams(None)
            .handshake(batched(socket, Arc::clone(&wire)));
        let (sender, mut connection) = handshake.await?;
        let pings = connection.ping_pong().expect("nobody has taken it yet");
        let shared = Arc::new(Shared {
            wire,
            memory,
            round_trip: None.into(),
            calls: Arc::default(),
            called: Notify::new(),
            greeted: Notify::new(),
            batcher: Batcher::default(),
        });
        let watched = Arc::clone(&shared);
        tokio::spawn(async move {
            // The connection outlives `on_silence`, so that the retries of its calls go to another replica.
            tokio::select! {
                // Read first, in case it was this process that paused.
                biased;
                ended = &mut connection => match ended.as_ref().err().and_then(h2::Error::get_io) {
                    Some(error) if error.kind() == io::ErrorKind::TimedOut => on_silence(),
                    _ => tracing::debug!(?ended, "a connection to a replica ended"),
                },
                () = watched.ping_until_silent(pings) => on_silence(),
            }
            drop(connection);
            watched.greeted.notify_one();
        });
        Ok(Self { sender, shared })
    }

    fn open_call(&self) -> OpenCall {
        let call = OpenCall { _counted: Arc::clone(&self.shared.calls), _sending: None };
        self.shared.called.notify_one();
        call
    }

    async fn call(mut self, request: Request<Body>) -> Result<Response<Body>, h2::Error> {
        let (head, body) = request.into_parts();
        let (response, stream) = self.sender.send_request(Request::from_parts(head, ()), false)?;
        let call = OpenCall { _sending: send(body, stream), ..self.open_call() };
        Ok(response.await?.map(|stream| Body::new(Incoming::new(stream, self.shared, call))))
    }
}

impl Shared {
    /// Pings at once to learn the round trip, and then whenever calls wait in silence. Returns if nothing arrives in
    /// time. Any byte counts, because on a slow link a ping and its answer queue behind data.
    async fn ping_until_silent(&self, mut pings: PingPong) {
        loop {
            let asked = Instant::now();
            let silent = async {
                sleep_until(asked + KEEPALIVE_TIMEOUT).await;
                self.wire.silent_for(KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT).await;
            };
            let answer = tokio::select! {
                answer = pings.ping(Ping::opaque()) => answer,
                () = silent => return,
            };
            if answer.is_err() {
                return;
            }
            let shortest = self.round_trip.lock().unwrap_or(Duration::MAX).min(asked.elapsed());
            *self.round_trip.lock() = Some(shortest);
            self.greeted.notify_one();
            self.wire.silent_for(KEEPALIVE_INTERVAL).await;
            // A replica disconnects clients that ping without an open call.
            while Arc::strong_count(&self.calls) == 1 {
                self.called.notified().await;
            }
        }
    }
}

impl From<h2::Error> for Unanswered {
    fn from(error: h2::Error) -> Self {
        tracing::debug!(%error, "a replica did not answer a call");
        if error.is_io() || error.is_go_away() { Self::Unreached } else { Self::BrokenOff }
    }
}

/// Waits until the call's deadline. The replica reports a malformed one.
async fn within<T>(limit: Result<Option<Duration>, String>, answer: impl Future<Output = T>) -> Result<T, Unanswered> {
    match limit {
        Ok(Some(limit)) => timeout(limit, answer).await.map_err(|_| Unanswered::Late),
        Ok(None) | Err(_) => Ok(answer.await),
    }
}

/// Returns `None` if the stream has failed.
async fn await_room(stream: &mut SendStream<Bytes>) -> Option<()> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
    }
    Some(())
}

/// Sends a request's body. Only a stream of messages needs a task. The response reports any failure.
fn send(mut body: Body, mut stream: SendStream<Bytes>) -> Option<JoinSet<()>> {
    let mut first = body.frame().now_or_never();
    if let Some(Some(Ok(frame))) = &mut first
        && let Some(data) = frame.data_mut().filter(|_| body.is_end_stream())
    {
        stream.send_data(std::mem::take(data), true).ok();
        return None;
    }
    let mut task = JoinSet::new();
    task.spawn(async move {
        let sent = async {
            let mut next = if let Some(first) = first { first } else { body.frame().await };
            while let Some(frame) = next {
                // Take no more from the client while the replica has no room.
                await_room(&mut stream).await?;
                stream.send_data(frame.ok()?.into_data().unwrap_or_default(), false).ok()?;
                next = body.frame().await;
            }
            stream.send_data(Bytes::new(), true).ok()
        };
        if sent.await.is_none() {
            stream.send_reset(Reason::CANCEL);
        }
    });
    Some(task)
}

#[cfg(test)]
mod tests;
