//! One replica that calls may be forwarded to.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use prost::Message as _;
use tailwater_api::grpc;
use tailwater_api::health::HealthCheckResponse;
use tailwater_api::health::health_check_response::ServingStatus;
use tailwater_model::{ForwardingSecret, KeyRange, Scope};
use tailwater_tls::{ClientTls, Target};
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use super::channel::{Channel, Memory};
use super::position::Place;
use super::probe::Probe;
use super::watch::Groups;
use crate::auth::PROXIED;
use crate::auth::forwarded::{NameKey, believe_name, needs_signature};
use crate::caller::Answering;
use crate::rpc::{HEALTH_CHECK, UNREADY};
use crate::status::{Code, Fault};
use crate::tenants::origin::Origin;
use crate::{Gateway, headers};

/// Number of connections per replica. Calls are spread across them.
const CONNECTIONS: usize = 4;
/// Larger requests have as many connections of their own, so that small ones don't wait behind them.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// One core serves a stream of batched calls at each end. More streams than cores only make the batches smaller.
static BATCH_STREAMS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |cores| cores.get().min(CONNECTIONS)));
/// Limits for the answer to a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);
const HEALTH_BYTES_MAX: usize = 1 << 10;

/// Information that a gateway has about a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// The node's id.
    pub id: u64,
    /// The replica's client URL.
    pub url: String,
    /// The key ranges that the replica holds. Empty means all keys.
    pub ranges: Vec<KeyRange>,
    /// Whether the replica is a raft member. Members are only used if no other replica is suitable.
    pub is_member: bool,
    /// Whether the replica is serving reads.
    pub is_ready: bool,
    /// Number of open watch streams on the replica.
    pub streams: u64,
}

type Serve = Box<dyn Fn(Request<Body>) -> Answering + Send + Sync>;

/// How a replica is reached.
enum Link {
    /// A fanout in this process, which holds some of the keys.
    Here(Gateway),
    /// A remote replica, with our connections to it.
    Remote(Vec<Channel>),
    /// A function that stands for the connections. It is always ready.
    Served(Serve),
}

/// Why a call got no response. Only a failed connection indicates a problem with the replica. The other causes affect
/// just this call, so the replica stays in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unanswered {
    /// The client's deadline passed before the replica responded.
    Late,
    /// One side reset the call, but the connection still works.
    BrokenOff,
    /// The connection broke. The replica may have received the call.
    Unreached,
    /// No connection could be established, so no byte of the call has left.
    Unsent,
}

impl Unanswered {
    /// Returns the error for the client.
    pub(super) fn fault(self) -> Fault {
        let text = match self {
            Self::Late => return Fault::DeadlineExceeded,
            Self::BrokenOff => "tailwater: the replica broke off the call",
            Self::Unreached | Self::Unsent => "tailwater: the replica can't be reached",
        };
        Fault::Other(Code::Unavailable, text.to_owned())
    }
}

/// A replica and the connections to it.
pub(super) struct Replica {
    id: u64,
    url: String,
    ranges: Vec<KeyRange>,
    scope: Scope,
    link: Link,
    /// Only for a remote replica.
    probe: Option<Arc<Probe>>,
    /// `None` for a replica of an older release.
    name_key: ArcSwapOption<NameKey>,
    /// The warning about a missing `name_key`.
    too_old: Once,
    turn: AtomicUsize,
    is_member: AtomicBool,
    is_ready: AtomicBool,
    /// Whether the replica has refused a call as unready, and passed no health check since. Discovery can't tell that
    /// of a fanout without a peer URL.
    has_refused: AtomicBool,
    unready: Arc<Notify>,
    /// The number of streams that the replica last reported.
    streams: AtomicU64,
    /// Number of active calls from this gateway.
    active: Arc<AtomicUsize>,
    /// The equal watchers of a remote replica.
    pub(super) groups: Option<Arc<Groups>>,
}

/// A call whose response headers have arrived.
pub(super) struct Call {
    pub(super) response: Response<Body>,
    pub(super) guard: ActiveCall,
}

/// Counts a call as active until dropped.
pub(super) struct ActiveCall {
    active: Arc<AtomicUsize>,
}

impl ActiveCall {
    fn begin(active: &Arc<AtomicUsize>) -> Self {
        active.fetch_add(1, Ordering::Relaxed);
        Self { active: Arc::clone(active) }
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        self.active.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Replica {
    /// Creates a replica that connects on first use. Returns `None` if the URL is unusable.
    pub(super) fn new(info: &ReplicaInfo, tls: Option<&ClientTls>, memory: &Memory) -> Option<Self> {
        let target = Target::of(&info.url)?;
        let origin: Uri = target.origin().parse().ok()?;
        let probe = Arc::new(Probe::new(info.url.clone(), target, tls.cloned()));
        Some(Self {
            id: info.id,
            url: info.url.clone(),
            ranges: info.ranges.clone(),
            scope: Scope::new(&info.ranges),
            link: Link::Remote(
                (0..2 * CONNECTIONS).map(|_| Channel::new(origin.clone(), probe.clone(), memory.clone())).collect(),
            ),
            probe: Some(probe),
            groups: Some(Arc::default()),
            name_key: ArcSwapOption::empty(),
            too_old: Once::new(),
            turn: AtomicUsize::new(0),
            has_refused: AtomicBool::new(false),
            unready: Arc::default(),
            is_member: AtomicBool::new(info.is_member),
            is_ready: AtomicBool::new(false),
            streams: AtomicU64::new(0),
            active: Arc::default(),
        })
    }

    /// Creates a replica for `gateway`'s in-process fanout.
    pub(super) fn here(gateway: Gateway) -> Self {
        Self::without_url(gateway.config().member_id, gateway.fanout().scope().clone(), Link::Here(gateway))
    }

    /// Creates a replica that holds all keys, and that `serve` reaches.
    pub(super) fn served(id: u64, serve: Serve) -> Self {
        Self::without_url(id, Scope::default(), Link::Served(serve))
    }

    fn without_url(id: u64, scope: Scope, link: Link) -> Self {
        Self {
            id,
            url: String::new(),
            ranges: scope.ranges().to_vec(),
            scope,
            link,
            probe: None,
            groups: None,
            name_key: ArcSwapOption::empty(),
            too_old: Once::new(),
            turn: AtomicUsize::new(0),
            has_refused: AtomicBool::new(false),
            unready: Arc::default(),
            is_member: AtomicBool::new(false),
            is_ready: AtomicBool::new(false),
            streams: AtomicU64::new(0),
            active: Arc::default(),
        }
    }

    /// Returns the highest position served by this process, or `None` for a remote replica.
    pub(super) fn place_here(&self) -> Option<Place> {
        match &self.link {
            Link::Here(gateway) => Some(gateway.place()),
            Link::Remote(_) | Link::Served(_) => None,
        }
    }

    pub(super) fn probe(&self) -> Option<&Arc<Probe>> {
        self.probe.as_ref()
    }

    pub(super) fn sign_names_with(&self, secret: &ForwardingSecret) {
        let old = self.name_key.swap(NameKey::new(secret).map(Arc::new));
        if old.is_some_and(|old| old.secret != *secret) {
            // The replica has restarted, perhaps with other TLS files.
            self.probe.iter().for_each(|probe| probe.make_due());
        }
    }

    fn mark_forwarded(&self, headers: &mut HeaderMap) {
        let key = self.name_key.load();
        // The replica sees this process's certificate, which must not be used to identify the user.
        headers.insert(PROXIED, key.as_ref().map_or(HeaderValue::from_static("tailwater"), |key| key.proof.clone()));
        match &*key {
            Some(key) => key.sign(headers),
            None if needs_signature(headers) => self.too_old.call_once(|| {
                tracing::warn!(url = self.url, "a replica is too old to take a certificate's user; upgrade it");
            }),
            None => {}
        }
    }

    /// Updates the properties that can change.
    pub(super) fn refresh(&self, info: &ReplicaInfo) {
        self.is_member.store(info.is_member, Ordering::Relaxed);
        self.is_ready.store(info.is_ready, Ordering::Relaxed);
        self.streams.store(info.streams, Ordering::Relaxed);
        self.probe.iter().for_each(|probe| probe.on_update());
        if !info.is_ready {
            self.unready.notify_waiters();
        }
    }

    /// Resolves when an update says that the replica is not ready. One that is cut off can't know that itself.
    pub(super) fn found_unready(&self) -> OwnedNotified {
        Arc::clone(&self.unready).notified_owned()
    }

    /// Whether a connection to the replica has recently timed out.
    pub(super) fn is_suspect(&self) -> bool {
        self.probe().is_some_and(|probe| probe.is_suspect())
    }

    /// The key that identifies a replica across updates.
    pub(super) fn key(&self) -> (u64, String, Vec<KeyRange>) {
        (self.id, self.url.clone(), self.ranges.clone())
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn is_member(&self) -> bool {
        self.is_member.load(Ordering::Relaxed)
    }

    pub(super) fn is_ready(&self) -> bool {
        match &self.link {
            Link::Here(gateway) => gateway.unready().is_none(),
            Link::Served(_) => true,
            Link::Remote(_) => {
                self.is_ready.load(Ordering::Relaxed)
                    && !self.has_refused()
                    && self.probe().is_some_and(|probe| probe.is_reachable())
            }
        }
    }

    pub(super) fn has_refused(&self) -> bool {
        self.has_refused.load(Ordering::Relaxed)
    }

    /// Takes a replica that has refused calls into use again, if it says that it serves.
    pub(super) async fn check_health(self: Arc<Self>) {
        let request = Request::post(HEALTH_CHECK).version(http::Version::HTTP_2);
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let request = request.body(Body::from(super::framed(&Bytes::new()))).expect("all parts are constant");
        let asking = async {
            let body = self.call(request).await.ok()?.response.into_body();
            HealthCheckResponse::decode(grpc::collect_unary(body, HEALTH_BYTES_MAX).await.ok()?).ok()
        };
        if let Ok(Some(health)) = tokio::time::timeout(HEALTH_TIMEOUT, asking).await
            && health.status() == ServingStatus::Serving
        {
            self.has_refused.store(false, Ordering::Relaxed);
        }
    }

    /// Whether the replica holds all of these ranges.
    pub(super) fn covers(&self, ranges: &[KeyRange]) -> bool {
        ranges.iter().all(|range| self.scope.covers(range))
    }

    /// Returns an arbitrary key within the ranges that the replica holds.
    pub(super) fn a_key(&self) -> Bytes {
        self.scope.spans().first().map(|span| span.start().clone()).unwrap_or_default()
    }

    /// Estimates the load as the stream count that the replica last reported plus this gateway's active calls. The
    /// calls are added because the report lags, even though some may then be counted twice.
    pub(super) fn load(&self) -> u64 {
        self.streams.load(Ordering::Relaxed) + self.active.load(Ordering::Relaxed) as u64
    }

    /// Sends a call and returns once the response headers arrive.
    ///
    /// # Errors
    /// See [`Unanswered`]. After a failed connection, the replica is not ready until a probe succeeds.
    pub(super) async fn call(&self, mut request: Request<Body>) -> Result<Call, Unanswered> {
        let guard = ActiveCall::begin(&self.active);
        let channels = match &self.link {
            Link::Here(gateway) => {
                return Ok(Call {
                    response: Box::pin(gateway.call(Origin::named(request.headers()), named(request))).await,
                    guard,
                });
            }
            Link::Served(serve) => return Ok(Call { response: serve(request).await, guard }),
            Link::Remote(channels) => channels,
        };
        self.mark_forwarded(request.headers_mut());
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let first = if http_body::Body::size_hint(request.body()).lower() > SMALL_BYTES_MAX { CONNECTIONS } else { 0 };
        let answered = Box::pin(channels[first + turn % CONNECTIONS].call(request)).await;
        // Let the other responses of this batch arrive, so that the client's connection sends them in one write.
        tokio::task::yield_now().await;
        self.judge(answered, guard)
    }

    /// Like [`Replica::call`], together with other small calls. Returns `None` if the call must be sent by itself.
    pub(super) async fn call_batched(
        &self,
        kind: u8,
        mut headers: HeaderMap,
        message: &[u8],
    ) -> Option<Result<Call, Unanswered>> {
        let Link::Remote(channels) = &self.link else { return None };
        let guard = ActiveCall::begin(&self.active);
        self.mark_forwarded(&mut headers);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let answered = channels[turn % *BATCH_STREAMS].call_batched(kind, &headers, message).await.transpose()?;
        Some(self.judge(answered, guard))
    }

    /// Learns from a call whether the replica is still of use.
    fn judge(&self, answered: Result<Response<Body>, Unanswered>, guard: ActiveCall) -> Result<Call, Unanswered> {
        if matches!(answered, Err(Unanswered::Unreached | Unanswered::Unsent)) {
            self.probe.iter().for_each(|probe| probe.mark_unreachable());
        }
        if answered.as_ref().is_ok_and(|response| headers::has(response.headers(), &UNREADY)) {
            self.has_refused.store(true, Ordering::Relaxed);
        }
        answered.map(|response| Call { response, guard })
    }
}

/// Within the process, the client's name needs no signature.
fn named(request: Request<Body>) -> Request<Body> {
    let (mut head, body) = request.into_parts();
    believe_name(&mut head);
    Request::from_parts(head, body)
}
