//! One HTTP/2 connection to a replica.
//!
//! It uses h2 directly, because tonic and hyper give every call the same window, and they close a connection when a
//! ping response is late, even if data is still flowing.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::{Request, Response, Uri};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tailwater_fanout::SocketShare;
use tailwater_rpc::call::{call_of, with_prefix};
use tailwater_rpc::methods::Method;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use self::incoming::Incoming;
use super::batcher::Batcher;
use super::identify;
use super::probe::{Dialed, Probe};
use super::socket::{Wire, batched, keep_alive};
use super::unanswered::Unanswered;

mod incoming;
mod window;

/// The connection-level flow control window. It exceeds the sum of the stream windows, so that stalled clients never
/// block others.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The stream window that h2 enforces. h2 is slow to replenish it, so it must be well above the largest window that we
/// actually grant to a replica.
const ENFORCED_WINDOW_BYTES: u32 = 16 << 20;
/// The number of streams that may be opened before the replica has announced its limit. h2 would silently queue any
/// streams above that limit.
const EARLY_STREAMS_MAX: usize = 2;
/// How long calls wait for the replica's first response on a new connection.
const GREETING_MAX: Duration = Duration::from_millis(500);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// While other calls are stalled, a ping is sent if a health check takes this long. The check then gets the same amount
/// of time again to complete.
const URGENT_CHECK_MAX: Duration = Duration::from_millis(500);
/// If a stream's response headers take longer than this, a health check is sent. Another is sent each time the wait
/// doubles.
const HEADERS_WAIT: Duration = Duration::from_millis(25);

/// The memory budget for growing windows. Windows stay small until it is set.
pub(super) type Memory = Arc<OnceLock<SocketShare>>;

/// An open connection. It closes once all clones are dropped and its calls have ended.
#[derive(Clone)]
pub(super) struct Connection {
    sender: Arc<SendRequest<Bytes>>,
    shared: Arc<Shared>,
    /// The index of the replica's URL that it leads to.
    url: usize,
}

/// State shared between a connection's calls and the task that drives it.
struct Shared {
    origin: Uri,
    wire: Arc<Wire>,
    memory: Memory,
    /// The shortest round-trip time measured by a ping or a health check.
    round_trip: parking_lot::Mutex<Option<Duration>>,
    /// The number of [`OpenCall`]s.
    calls: AtomicUsize,
    called: Notify,
    /// Requests a health check without the usual delay.
    urged: Notify,
    /// Requests an ordinary health check, because a stream is waiting for its response headers.
    awaited: Notify,
    /// Notified when the first ping is answered, or the connection has ended.
    greeted: Notify,
    batcher: Arc<Batcher>,
}

/// A slot for one stream. A call holds it until its response is dropped.
pub(super) struct OpenCall {
    connection: Connection,
    /// The task that sends the request, if the request is a stream.
    sending: Option<JoinSet<()>>,
}

/// Which side determines how fast a response is read.
#[derive(Clone, Copy)]
pub(super) enum Pace {
    Client,
    /// The replica sets the pace, because the reader never waits for a client.
    Replica,
}

/// The reason for checking a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Opened,
    Silent,
    Urged,
}

impl Connection {
    pub(super) async fn dial(probe: Arc<Probe>, memory: Memory) -> io::Result<Self> {
        let Dialed { stream, origin, url } = probe.dial().await?;
        keep_alive(&stream, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT)?;
        let suspected = Arc::clone(&probe);
        let open = Self::open(stream, origin, memory, move || suspected.on_timeout()).await;
        let open = Self { url, ..open.map_err(io::Error::other)? };
        // A replica that is stopping closes new connections. So wait for its reply to the first ping before sending any
        // calls: a write that hasn't been sent yet can still go to another replica.
        let greeted = timeout(GREETING_MAX, open.shared.greeted.notified());
        let (_, is_verified) = tokio::join!(greeted, probe.verify(url, identify::ask(&open)));
        if is_verified && open.is_open() { Ok(open) } else { Err(io::ErrorKind::ConnectionAborted.into()) }
    }

    async fn open(
        socket: impl AsyncRead + AsyncWrite + Send + 'static,
        origin: Uri,
        memory: Memory,
        on_silence: impl FnOnce() + Send + 'static,
    ) -> Result<Self, h2::Error> {
        let wire = Arc::new(Wire::new());
        let (socket, sending) = batched(socket, Arc::clone(&wire));
        let handshake = h2::client::Builder::new()
            .enable_push(false)
            .initial_window_size(ENFORCED_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(EARLY_STREAMS_MAX)
            // In-flight frames for cancelled calls must not accumulate into a connection error.
            .max_local_error_reset_streams(None)
            .handshake(socket);
        let (sender, mut connection) = handshake.await?;
        let pings = connection.ping_pong().expect("nobody has taken it yet");
        let shared = Arc::new(Shared {
            origin,
            wire,
            memory,
            round_trip: None.into(),
            calls: AtomicUsize::new(0),
            called: Notify::new(),
            urged: Notify::new(),
            awaited: Notify::new(),
            greeted: Notify::new(),
            batcher: Arc::default(),
        });
        let sender = Arc::new(sender);
        let watched = Arc::clone(&shared);
        let checker = Arc::downgrade(&sender);
        tokio::spawn(async move {
            // Don't drop the connection until `on_silence` has marked the replica as suspect. That way, the calls that
            // fail with the connection are retried on another replica.
            tokio::select! {
                // Poll the connection first, in case the silence was caused by a pause of this process.
                biased;
                ended = &mut connection => match ended.as_ref().err().and_then(h2::Error::get_io) {
                    Some(error) if error.kind() == io::ErrorKind::TimedOut => on_silence(),
                    _ => tracing::debug!(?ended, "a connection to a replica ended"),
                },
                () = sending => {}
                () = watched.check_until_silent(pings, checker) => on_silence(),
            }
            drop(connection);
            watched.greeted.notify_one();
        });
        Ok(Self { sender, shared, url: 0 })
    }

    /// Whether new calls can be started. False once the connection is broken or the replica has sent GOAWAY.
    pub(super) fn is_open(&self) -> bool {
        // A new clone of the sender never has to wait.
        let ready = SendRequest::clone(&self.sender).poll_ready(&mut Context::from_waker(Waker::noop()));
        !matches!(ready, Poll::Ready(Err(_)))
    }

    pub(super) fn url(&self) -> usize {
        self.url
    }

    pub(super) fn has_calls(&self) -> bool {
        self.shared.calls.load(Ordering::Relaxed) > 0
    }

    pub(super) fn heard_at(&self) -> Instant {
        self.shared.wire.heard_at()
    }

    /// Closes the connection within about a second if a proxy has stalled it.
    pub(super) fn check_now(&self) {
        self.shared.urged.notify_one();
    }

    pub(super) fn batcher(&self) -> &Arc<Batcher> {
        &self.shared.batcher
    }

    /// Reserves a slot for a stream, if the other side's limit allows. One slot stays free for health checks, unless it
    /// is the only one.
    pub(super) fn reserve(&self) -> Option<OpenCall> {
        let limit = self.sender.current_max_send_streams();
        let room = if limit > 1 { limit - 1 } else { limit };
        (self.shared.calls.load(Ordering::Relaxed) < room).then(|| self.open_call())
    }

    /// Like [`Connection::reserve`], but ignores the limit.
    pub(super) fn open_call(&self) -> OpenCall {
        self.shared.calls.fetch_add(1, Ordering::Relaxed);
        self.shared.called.notify_one();
        OpenCall { connection: self.clone(), sending: None }
    }
}

impl OpenCall {
    /// Sends the call, and waits for the response headers.
    pub(super) async fn send(mut self, request: Request<Body>, pace: Pace) -> Result<Response<Body>, Unanswered> {
        let shared = Arc::clone(&self.connection.shared);
        let (head, body) = shared.addressed(request);
        let sent = SendRequest::clone(&self.connection.sender).send_request(head, false);
        let (response, stream) = sent.map_err(|_| Unanswered::NotTaken)?;
        self.sending = send(body, stream);
        let response = if self.sending.is_some() { shared.headers_of_stream(response).await } else { response.await };
        Ok(response?.map(|stream| match pace {
            Pace::Client => Body::new(Incoming::new(stream, shared, self)),
            Pace::Replica => Body::new(Incoming::eager(stream, shared, self)),
        }))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.connection.shared.calls.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Shared {
    fn addressed(&self, request: Request<Body>) -> (Request<()>, Body) {
        let (mut head, body) = request.into_parts();
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = head.uri.path_and_query().cloned();
        head.uri = Uri::from_parts(uri).expect("an origin and a path make a URI");
        (Request::from_parts(head, ()), body)
    }

    /// Waits for the response headers of a stream. The stream's first request may itself be waiting for them. With TLS,
    /// nginx buffers headers until more data follows, so a health check is sent to flush them.
    async fn headers_of_stream(&self, mut response: ResponseFuture) -> Result<Response<RecvStream>, h2::Error> {
        let mut wait = HEADERS_WAIT;
        while wait < KEEPALIVE_INTERVAL {
            if let Ok(answered) = timeout(wait, &mut response).await {
                return answered;
            }
            self.awaited.notify_one();
            wait *= 2;
        }
        response.await
    }

    /// Sends a ping immediately to measure the round-trip time, then checks the connection whenever calls are waiting
    /// and no data is arriving. Returns when a check times out. Any received byte counts as a response, because on a
    /// slow link a check and its response are queued behind other data.
    async fn check_until_silent(&self, mut pings: PingPong, sender: Weak<SendRequest<Bytes>>) {
        let mut cause = Cause::Opened;
        loop {
            let asked = Instant::now();
            let silent = async {
                sleep_until(asked + KEEPALIVE_TIMEOUT).await;
                self.wire.silent_for(KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT).await;
            };
            let checking = async {
                let is_checked = match cause {
                    Cause::Opened => false,
                    Cause::Silent => self.check(&sender).await.is_some(),
                    Cause::Urged => return self.check_urgently(&sender, &mut pings).await,
                };
                is_checked || pings.ping(Ping::opaque()).await.is_ok()
            };
            let is_answered = tokio::select! {
                is_answered = checking => is_answered,
                () = silent => false,
            };
            if !is_answered {
                return;
            }
            // Don't measure the round trip from an urgent check, which may not have been sent at all.
            if cause != Cause::Urged {
                let shortest = self.round_trip.lock().unwrap_or(Duration::MAX).min(asked.elapsed());
                *self.round_trip.lock() = Some(shortest);
            }
            self.greeted.notify_one();
            cause = tokio::select! {
                () = self.calls_wait_in_silence() => Cause::Silent,
                () = self.awaited.notified() => Cause::Silent,
                () = self.urged.notified() => Cause::Urged,
            };
        }
    }

    async fn calls_wait_in_silence(&self) {
        self.wire.silent_for(KEEPALIVE_INTERVAL).await;
        // A replica disconnects clients that ping without an open call.
        while self.calls.load(Ordering::Relaxed) == 0 {
            self.called.notified().await;
        }
    }

    /// Sends a health check, followed by a ping if the check is slow. Returns `false` if the ping is answered but the
    /// check isn't. A replica answers them in order, so this only happens behind a proxy.
    async fn check_urgently(&self, sender: &Weak<SendRequest<Bytes>>, pings: &mut PingPong) -> bool {
        let mut check = pin!(self.check(sender));
        if timeout(URGENT_CHECK_MAX, &mut check).await.is_ok() {
            return true;
        }
        if pings.ping(Ping::opaque()).await.is_err() {
            return false;
        }
        tokio::select! {
            biased;
            _ = check => true,
            () = self.wire.silent_for(URGENT_CHECK_MAX) => false,
        }
    }

    /// Sends a health check, and waits for it to complete. Pings aren't enough: a proxy answers them itself, even if
    /// its backend is unresponsive or a stalled stream has blocked all others. Returns `None` if the connection accepts
    /// no more calls.
    async fn check(&self, sender: &Weak<SendRequest<Bytes>>) -> Option<()> {
        let response = {
            let mut sender = SendRequest::clone(&*sender.upgrade()?);
            if self.calls.load(Ordering::Relaxed) >= sender.current_max_send_streams() {
                return None;
            }
            let (head, body) = self.addressed(health_check());
            let (response, stream) = sender.send_request(head, false).ok()?;
            send(body, stream);
            response
        };
        let mut answer = response.await.ok()?.into_body();
        while let Some(data) = answer.data().await {
            data.ok()?;
        }
        Some(())
    }
}

impl From<h2::Error> for Unanswered {
    fn from(error: h2::Error) -> Self {
        tracing::debug!(%error, "a replica did not answer a call");
        match error.reason() {
            // h2 reports this only for streams above the last stream ID in the GOAWAY (RFC 9113, section 8.7).
            Some(Reason::NO_ERROR) if error.is_go_away() && error.is_remote() => Self::NotTaken,
            _ if error.is_io() || error.is_go_away() => Self::Unreached,
            _ => Self::BrokenOff,
        }
    }
}

/// Builds a health check request for the server as a whole. It needs no credentials.
pub(super) fn health_check() -> Request<Body> {
    call_of(Method::HealthCheck.path(), with_prefix(&[]).into())
}

/// Returns `None` if the stream has failed.
async fn await_room(stream: &mut SendStream<Bytes>) -> Option<()> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
    }
    Some(())
}

/// Sends a request's body. A task is only needed for a stream of messages. Any failure shows up in the response.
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
                // Stop reading from the client while the replica has no room.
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
