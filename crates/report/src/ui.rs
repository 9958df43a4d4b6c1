//! The web UI. `/ui` shows the cluster on one page, rendered from the server-sent events at `/ui/events`. `/ui/keys`
//! browses keys and values through the JSON API, with the user's permissions. `/ui/usage` shows clients and sizes, also
//! through the JSON API. `/ui/runbook` is the runbook.
//!
//! While any page is open, a single task collects the cluster status once a second, and all viewers share the result.
//! There are at most `STREAMS_MAX` streams, each with at most `FRAMES_WAITING_MAX` queued frames. A viewer that
//! stops reading is disconnected and may reconnect.
//!
//! The cluster page shows the topology and the same information as the metrics. Keys, prefixes and client addresses
//! appear only on the client port, and only while every client may read every key. See [`Ui::serve`].

use std::cell::LazyCell;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

pub(crate) use self::frame::Frame;
use crate::cluster_status::ClusterStatus;

mod frame;
mod page;

/// Paths of the cluster page, its event stream, the key browser and the runbook.
pub const PAGE: &str = "/ui";
pub(crate) const EVENTS: &str = "/ui/events";
pub(crate) const KEYS: &str = "/ui/keys";
pub(crate) const RUNBOOK: &str = "/ui/runbook";

/// Maximum number of concurrent viewers.
const STREAMS_MAX: usize = 16;
/// Maximum number of frames queued per viewer. This is enough to ride out a connection that stalls for a few seconds.
const FRAMES_WAITING_MAX: usize = 4;
/// Interval between frames.
const PERIOD: Duration = Duration::from_secs(1);
/// Makes a disconnected browser reconnect after this many milliseconds.
const RETRY: &str = "retry: 1000\n\n";

/// A pending query for the cluster status.
pub type StatusQuery = Pin<Box<dyn Future<Output = ClusterStatus> + Send>>;
/// Starts such queries. It keeps its connections to the other nodes until it is dropped.
pub type StatusSource = Box<dyn Fn() -> StatusQuery + Send>;

/// Serves the web UI. Clones share the list of viewers.
#[derive(Clone)]
pub struct Ui {
    shared: Arc<Shared>,
}

struct Shared {
    /// This node's name.
    name: String,
    /// Called when the first viewer arrives.
    status_source: Box<dyn Fn() -> StatusSource + Send + Sync>,
    /// Whether every client that reaches the client port may currently read every key.
    is_open: Box<dyn Fn() -> bool + Send + Sync>,
    runtime: Handle,
    period: Duration,
    begun: Instant,
    viewers: Mutex<Viewers>,
}

#[derive(Default)]
struct Viewers {
    open: Vec<Viewer>,
    /// The task that collects the cluster status. It runs only while there are viewers.
    sampler: Option<JoinHandle<()>>,
}

/// A browser that has the cluster page open.
struct Viewer {
    peer: Option<SocketAddr>,
    /// Whether the request arrived on the client port with an allowed host name.
    may_see_keys: bool,
    frames: mpsc::Sender<Bytes>,
}

impl Ui {
    /// Creates a UI that collects the cluster status on `runtime`. Keys are shown only if both `is_open` and
    /// the `may_see_keys` of [`Ui::serve`] are true.
    pub fn new(
        name: String,
        status_source: impl Fn() -> StatusSource + Send + Sync + 'static,
        is_open: impl Fn() -> bool + Send + Sync + 'static,
        runtime: Handle,
    ) -> Self {
        Self::with_period(name, status_source, is_open, runtime, PERIOD)
    }

    fn with_period(
        name: String,
        status_source: impl Fn() -> StatusSource + Send + Sync + 'static,
        is_open: impl Fn() -> bool + Send + Sync + 'static,
        runtime: Handle,
        period: Duration,
    ) -> Self {
        let status_source = Box::new(status_source);
        let is_open = Box::new(is_open);
        let begun = Instant::now();
        let viewers = Mutex::default();
        Self { shared: Arc::new(Shared { name, status_source, is_open, runtime, period, begun, viewers }) }
    }

    /// Answers a GET request. Returns `None` if the path doesn't belong to the UI.
    pub fn serve(&self, request: &Request<Body>, may_see_keys: bool) -> Option<Response<Body>> {
        match request.uri().path() {
            PAGE => Some(page::CLUSTER.response()),
            KEYS => Some(page::KEYS.response()),
            "/ui/usage" => Some(page::USAGE.response()),
            RUNBOOK => Some(page::RUNBOOK.response()),
            EVENTS => Some(self.events(request.extensions().get().copied(), may_see_keys)),
            _ => None,
        }
    }

    /// Ends a connection's streams so that the connection can close.
    pub fn end_streams_of(&self, peer: SocketAddr) {
        self.shared.viewers.lock().open.retain(|viewer| viewer.peer != Some(peer));
    }

    fn events(&self, peer: Option<SocketAddr>, may_see_keys: bool) -> Response<Body> {
        let Some(frames) = self.enter(peer, may_see_keys) else {
            let mut response = Response::new(Body::from(format!("{STREAMS_MAX} pages are already open\n")));
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            set(&mut response, header::RETRY_AFTER, "5");
            set(&mut response, header::CONTENT_TYPE, "text/plain; charset=utf-8");
            return response;
        };
        let stream = ReceiverStream::new(frames).map(Ok::<_, std::convert::Infallible>);
        let mut response = Response::new(Body::from_stream(stream));
        set(&mut response, header::CONTENT_TYPE, "text/event-stream");
        set(&mut response, header::CACHE_CONTROL, "no-store");
        set(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        // Stop proxies from buffering the stream.
        set(&mut response, HeaderName::from_static("x-accel-buffering"), "no");
        response
    }

    /// Adds a viewer. Returns `None` if there are already too many.
    fn enter(&self, peer: Option<SocketAddr>, may_see_keys: bool) -> Option<mpsc::Receiver<Bytes>> {
        let mut viewers = self.shared.viewers.lock();
        viewers.open.retain(|viewer| !viewer.frames.is_closed());
        if viewers.open.len() >= STREAMS_MAX {
            return None;
        }
        let (frames, receiver) = mpsc::channel(FRAMES_WAITING_MAX);
        frames.try_send(Bytes::from_static(RETRY.as_bytes())).expect("an empty channel has room");
        viewers.open.push(Viewer { peer, may_see_keys, frames });
        // Start the task that collects the cluster status, or restart it if it has failed.
        if viewers.sampler.as_ref().is_none_or(JoinHandle::is_finished) {
            viewers.sampler = Some(self.shared.runtime.spawn(sample(self.shared.clone())));
        }
        Some(receiver)
    }
}

/// Periodically collects the cluster status and sends it to the viewers, until none remain.
async fn sample(shared: Arc<Shared>) {
    let query = (shared.status_source)();
    let mut ticks = tokio::time::interval(shared.period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !shared.is_watched() {
            return;
        }
        let cluster_status = query().await;
        shared.show(&cluster_status);
    }
}

impl Shared {
    /// Whether there are any viewers. If not, clears the sampler so that the next viewer starts a new one.
    fn is_watched(&self) -> bool {
        let mut viewers = self.viewers.lock();
        viewers.open.retain(|viewer| !viewer.frames.is_closed());
        if viewers.open.is_empty() {
            viewers.sampler = None;
        }
        !viewers.open.is_empty()
    }

    fn show(&self, cluster_status: &ClusterStatus) {
        let is_open = (self.is_open)();
        let encode = |with_keys| Frame::new(cluster_status, &self.name, self.begun.elapsed(), with_keys).encode();
        let plain = LazyCell::new(|| encode(false));
        let with_keys = LazyCell::new(|| encode(true));
        let mut viewers = self.viewers.lock();
        viewers.open.retain(|viewer| {
            let frame: &Bytes = if viewer.may_see_keys && is_open { &with_keys } else { &plain };
            // Drop the viewer if its channel is full (too slow) or closed (disconnected).
            viewer.frames.try_send(frame.clone()).is_ok()
        });
    }
}

fn set(response: &mut Response<Body>, name: HeaderName, value: &'static str) {
    response.headers_mut().insert(name, HeaderValue::from_static(value));
}

#[cfg(test)]
mod tests;
