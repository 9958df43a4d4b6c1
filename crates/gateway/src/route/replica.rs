//! One replica that calls may be forwarded to.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use tailwater_api::health::HealthCheckResponse;
use tailwater_api::health::health_check_response::ServingStatus;
use tailwater_model::{ForwardingSecret, KeyRange, Scope};
use tailwater_plane::settling::Unaccepted;
use tailwater_rpc::answers::Answers;
use tailwater_rpc::call::{Answering, timeout};
use tailwater_rpc::forwarded::NameKey;
use tailwater_rpc::identity::PROXIED;
use tailwater_rpc::methods::Method;
use tailwater_rpc::request_id::{PASSES_IDS, TAKES_IDS};
use tailwater_rpc::verdict::{NO_ROUTE, Verdict};
use tailwater_rpc::{headers, node_header};
use tailwater_service::server::ApiServer;
use tailwater_tls::ClientTls;
use tokio::sync::Notify;
use tokio::sync::futures::{Notified, OwnedNotified};
use tokio::time::Instant;

use super::batcher::{Batcher, Outcome};
use super::channel::{Memory, Pace, health_check};
use super::connections::{Connections, Purpose};
use super::health::{Rank, Refusal, ReplicaHealth};
use super::identify::reason;
use super::position_checks::PositionChecks;
use super::probe::{Address, Expected, Probe};
use super::unanswered::Unanswered;
use super::watch::Groups;

/// What a gateway knows about a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// The node's ID.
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

/// What a simulated replica has, besides a function that serves its calls.
pub(super) struct Simulated {
    /// Runs the tasks of probes, batches and shared watches.
    pub(super) spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>,
    /// Whether a connection could be opened now.
    pub(super) is_listening: Box<dyn Fn() -> bool + Send + Sync>,
}

/// How a replica is reached.
enum Link {
    /// A fanout in this process, which holds some of the keys.
    Here(ApiServer),
    /// A remote replica, with our connections to it.
    Remote(Arc<Connections>),
    /// A replica that is reached through a function call rather than over the network. Unless it is simulated, it is
    /// always ready, and has neither batches nor shared watches.
    Served { serve: Arc<Serve>, simulated: Option<Simulated>, batcher: Arc<Batcher> },
}

/// A replica and the connections to it.
pub(super) struct Replica {
    id: u64,
    /// The client URLs that the replica advertises.
    urls: Vec<String>,
    ranges: Vec<KeyRange>,
    scope: Scope,
    link: Link,
    /// Only set for a remote or simulated replica.
    probe: Option<Arc<Probe>>,
    /// `None` until discovery has found the replica's secret. A replica in this process needs none.
    name_key: ArcSwapOption<NameKey>,
    is_member: AtomicBool,
    unready: Arc<Notify>,
    renewals_moved: Arc<Notify>,
    /// See [`super::silence`].
    silent: Notify,
    /// Whether the replica has announced that it handles request IDs. A mirror's members don't.
    takes_ids: AtomicBool,
    /// Whether it has announced that it passes them on to the leader.
    passes_ids: AtomicBool,
    pub(super) unaccepted: parking_lot::Mutex<Option<Unaccepted>>,
    /// The number of streams that the replica last reported.
    streams: AtomicU64,
    /// Number of active calls from this gateway.
    active: Arc<AtomicUsize>,
    /// The groups of identical watchers on a remote replica.
    pub(super) groups: Option<Arc<Groups>>,
    pub(super) position_checks: PositionChecks,
}

/// A call whose response headers have arrived.
pub(super) struct Call {
    pub(super) response: Response<Body>,
    pub(super) verdict: Verdict,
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
    /// Creates a replica that connects on first use. Returns `None` if none of its URLs is usable.
    pub(super) fn new(
        info: &ReplicaInfo,
        urls: Vec<String>,
        tls: Option<&ClientTls>,
        memory: &Memory,
        expected: &Expected,
    ) -> Option<Self> {
        let mut in_order = urls.clone();
        // A URL that others advertise too, such as one of localhost, is the least likely to lead to this replica.
        in_order.sort_by_key(|url| expected.load().as_ref().is_some_and(|cell| cell.is_shared(url)));
        let addresses: Vec<_> = in_order.iter().filter_map(|url| Address::of(url)).collect();
        if addresses.is_empty() {
            return None;
        }
        let probe = Arc::new(Probe::new(info.id, addresses, tls.cloned(), expected.clone()));
        let link = Link::Remote(Arc::new(Connections::new(probe.clone(), memory.clone())));
        Some(Self {
            urls,
            ranges: info.ranges.clone(),
            probe: Some(probe),
            groups: Some(Arc::default()),
            is_member: AtomicBool::new(info.is_member),
            ..Self::without_url(info.id, Scope::new(&info.ranges), link)
        })
    }

    /// Creates a replica for `server`'s in-process fanout.
    pub(super) fn here(server: ApiServer) -> Self {
        Self::without_url(server.config().member_id, server.fanout().scope().clone(), Link::Here(server))
    }

    /// Creates a replica that holds all keys and is reached by calling `serve`.
    pub(super) fn served(id: u64, serve: Serve, simulated: Option<Simulated>) -> Self {
        let is_simulated = simulated.is_some();
        let link = Link::Served { serve: Arc::new(serve), simulated, batcher: Arc::default() };
        let replica = Self::without_url(id, Scope::default(), link);
        if !is_simulated {
            return replica;
        }
        // The simulator's replicas are members of this release, and begin as if they had passed a probe.
        let probe = Probe::new(id, Vec::new(), None, Expected::default());
        probe.with(|health| health.on_discovery(true));
        probe.with(ReplicaHealth::assume_reached);
        Self {
            probe: Some(Arc::new(probe)),
            groups: Some(Arc::default()),
            is_member: true.into(),
            takes_ids: true.into(),
            ..replica
        }
    }

    fn without_url(id: u64, scope: Scope, link: Link) -> Self {
        Self {
            id,
            urls: Vec::new(),
            ranges: scope.ranges().to_vec(),
            scope,
            link,
            probe: None,
            groups: None,
            name_key: ArcSwapOption::empty(),
            position_checks: PositionChecks::default(),
            unready: Arc::default(),
            renewals_moved: Arc::default(),
            silent: Notify::new(),
            takes_ids: AtomicBool::new(false),
            passes_ids: AtomicBool::new(false),
            unaccepted: parking_lot::Mutex::default(),
            is_member: AtomicBool::new(false),
            streams: AtomicU64::new(0),
            active: Arc::default(),
        }
    }

    /// Returns the API server of a replica in this process.
    pub(super) fn server_here(&self) -> Option<&ApiServer> {
        match &self.link {
            Link::Here(server) => Some(server),
            Link::Remote(_) | Link::Served { .. } => None,
        }
    }

    pub(super) fn probe(&self) -> Option<&Arc<Probe>> {
        self.probe.as_ref()
    }

    pub(super) fn sign_names_with(&self, secret: &ForwardingSecret) {
        let old = self.name_key.swap(NameKey::new(secret).map(Arc::new));
        if old.is_some_and(|old| old.secret != *secret) {
            // The replica has restarted, perhaps with different TLS files or as a mirror.
            self.takes_ids.store(false, Ordering::Relaxed);
            self.tell(ReplicaHealth::on_restart);
        }
    }

    /// Returns what proves to the replica that a header comes from a node.
    pub(super) fn proof(&self) -> Option<HeaderValue> {
        self.name_key.load().as_ref().map(|key| key.proof.clone())
    }

    /// Gives the replica's [`ReplicaHealth`] an input, if it has one.
    pub(super) fn tell(&self, input: impl FnOnce(&mut ReplicaHealth)) {
        if let Some(probe) = &self.probe {
            probe.with(input);
        }
    }

    fn mark_forwarded(&self, headers: &mut HeaderMap) {
        let key = self.name_key.load();
        // The replica sees this process's certificate rather than the client's. This header stops it from using that
        // certificate to identify the user.
        headers.insert(PROXIED, key.as_ref().map_or(HeaderValue::from_static("tailwater"), |key| key.proof.clone()));
        if let Some(key) = &*key {
            key.sign(headers);
        }
    }

    /// Updates the properties that can change.
    pub(super) fn refresh(&self, info: &ReplicaInfo) {
        self.is_member.store(info.is_member, Ordering::Relaxed);
        self.streams.store(info.streams, Ordering::Relaxed);
        self.tell(|health| health.on_discovery(info.is_ready));
        if let Link::Remote(connections) = &self.link {
            connections.close_spare();
        }
        if !info.is_ready {
            self.end_streams();
        }
    }

    /// Makes the watches and renewals at this replica go on elsewhere.
    pub(super) fn end_streams(&self) {
        self.unready.notify_waiters();
        self.move_renewals();
    }

    /// Makes the renewals at this replica choose a replica again. Their clients notice nothing.
    pub(super) fn move_renewals(&self) {
        self.renewals_moved.notify_waiters();
    }

    pub(super) fn renewals_moved(&self) -> OwnedNotified {
        Arc::clone(&self.renewals_moved).notified_owned()
    }

    /// Makes all calls that can go on elsewhere leave this replica, which is silent.
    pub(super) fn move_calls(&self) {
        self.silent.notify_waiters();
        self.end_streams();
    }

    /// Resolves when the replica is found silent while another one is ready.
    pub(super) fn found_silent(&self) -> Notified<'_> {
        self.silent.notified()
    }

    /// Gives up a repeatable call once the replica is found silent.
    pub(super) async fn unless_silent(
        &self,
        call: Pin<&mut impl Future<Output = Result<Call, Unanswered>>>,
    ) -> Result<Call, Unanswered> {
        tokio::select! {
            biased;
            answer = call => answer,
            () = self.found_silent() => Err(Unanswered::Unreached),
        }
    }

    pub(super) fn heard_at(&self) -> Option<Instant> {
        if let Link::Remote(connections) = &self.link { connections.heard_at() } else { None }
    }

    pub(super) fn has_calls(&self) -> bool {
        self.active.load(Ordering::Relaxed) > 0
    }

    pub(super) fn takes_ids(&self) -> bool {
        self.takes_ids.load(Ordering::Relaxed)
    }

    pub(super) fn passes_ids(&self) -> bool {
        self.takes_ids() && self.passes_ids.load(Ordering::Relaxed)
    }

    pub(super) fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Empty means all keys.
    pub(super) fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    /// Resolves when this replica is found silent, or an update of the replica list reports that it is not ready. A
    /// partitioned replica can't detect that by itself.
    pub(super) fn found_unready(&self) -> OwnedNotified {
        Arc::clone(&self.unready).notified_owned()
    }

    /// The key that identifies a replica across updates.
    pub(super) fn key(&self) -> (u64, Vec<String>, Vec<KeyRange>) {
        (self.id, self.urls.clone(), self.ranges.clone())
    }

    /// The client URL in use.
    pub(super) fn url(&self) -> &str {
        self.probe.as_ref().map_or("", |probe| probe.url())
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn is_member(&self) -> bool {
        self.is_member.load(Ordering::Relaxed)
    }

    pub(super) fn rank(&self) -> Rank {
        match (&self.probe, &self.link) {
            (Some(probe), _) => probe.rank(),
            (None, Link::Here(server)) if server.unready().is_some() || server.stall().is_on() => Rank::Unusable,
            (None, _) => Rank::Usable,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.rank() < Rank::Unusable
    }

    pub(super) fn is_probe_due(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.with(|health| health.is_probe_due()))
    }

    /// Checks whether calls get through to the replica. Not cancel safe.
    pub(super) async fn run_probe(self: Arc<Self>) {
        let Some(probe) = &self.probe else { return };
        let on_failure = || {
            if let Link::Remote(connections) = &self.link {
                connections.retire_batches();
            }
        };
        probe.run(|| self.check_health(), on_failure).await;
    }

    /// Returns whether the replica reports that it is serving, or why the check failed.
    pub(super) async fn check_health(&self) -> Result<bool, String> {
        let mut request = health_check();
        node_header::ask(request.headers_mut());
        let response = match self.send(Method::HealthCheck, Purpose::Batches, request).await {
            Ok(response) => response,
            Err(why) => return Err(reason(&why.fault())),
        };
        if !response.status().is_success() {
            return Err(format!("a proxy answered with HTTP {}", response.status()));
        }
        self.note_route(headers::has(response.headers(), &NO_ROUTE));
        let takes_ids = headers::has(response.headers(), &TAKES_IDS);
        let passes_ids = headers::has(response.headers(), &PASSES_IDS);
        let health = async { Answers::of(response)?.only::<HealthCheckResponse>().await }.await;
        let health = health.map_err(|fault| format!("a health check failed with {:?}", fault.status().1))?;
        self.passes_ids.store(passes_ids, Ordering::Relaxed);
        self.takes_ids.store(takes_ids, Ordering::Relaxed);
        if let Some(probe) = &self.probe {
            probe.on_answer();
        }
        Ok(health.status() == ServingStatus::Serving)
    }

    /// Renewals need the leader, so they leave a replica that has lost its route. Watches stay.
    fn note_route(&self, lacks_route: bool) {
        if self.probe.as_ref().is_some_and(|probe| probe.with(|health| health.on_route(lacks_route))) {
            tracing::warn!(url = self.url(), "a replica can't reach the leader; preferring other replicas");
            self.move_renewals();
        }
    }

    /// Spawns a background task for this replica.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match &self.link {
            Link::Served { simulated: Some(simulated), .. } => (simulated.spawn)(Box::pin(task)),
            _ => drop(tokio::spawn(task)),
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

    /// Estimates the load as the replica's last reported stream count plus this gateway's active calls. Active calls
    /// are included because the report lags, even though some may be counted twice.
    pub(super) fn load(&self) -> u64 {
        self.streams.load(Ordering::Relaxed) + self.active.load(Ordering::Relaxed) as u64
    }

    /// Sends a call, and waits for the response headers or the call's deadline, whichever comes first.
    pub(super) async fn call(
        &self,
        method: Method,
        purpose: Purpose,
        request: Request<Body>,
    ) -> Result<Call, Unanswered> {
        let guard = ActiveCall::begin(&self.active);
        let answered = within(deadline_of(request.headers()), self.send(method, purpose, request)).await;
        self.judge(answered, guard)
    }

    async fn send(
        &self,
        method: Method,
        purpose: Purpose,
        request: Request<Body>,
    ) -> Result<Response<Body>, Unanswered> {
        let (mut head, body) = request.into_parts();
        match &self.link {
            Link::Here(server) => Ok(Box::pin(server.serve_own_forwarder(method, head, body)).await),
            Link::Served { simulated: Some(it), .. } if !(it.is_listening)() => Err(Unanswered::Unsent),
            Link::Served { serve, .. } => {
                self.mark_forwarded(&mut head.headers);
                Ok(serve(Request::from_parts(head, body)).await)
            }
            Link::Remote(connections) => {
                self.mark_forwarded(&mut head.headers);
                let answered = Box::pin(connections.call(purpose, Request::from_parts(head, body))).await;
                // Let the other responses in this batch arrive, so that the client's connection sends them in one
                // write.
                tokio::task::yield_now().await;
                answered
            }
        }
    }

    /// Like [`Replica::call`], but batches the call with other small calls. Returns `None` if the call must be sent on
    /// its own.
    pub(super) async fn call_batched(
        &self,
        kind: u8,
        mut headers: HeaderMap,
        message: &[u8],
    ) -> Option<Result<Call, Unanswered>> {
        if matches!(self.link, Link::Here(_) | Link::Served { simulated: None, .. }) {
            return None;
        }
        let guard = ActiveCall::begin(&self.active);
        self.mark_forwarded(&mut headers);
        let answered = within(deadline_of(&headers), self.send_batched(kind, &headers, message)).await.transpose()?;
        Some(self.judge(answered, guard))
    }

    async fn send_batched(&self, kind: u8, headers: &HeaderMap, message: &[u8]) -> Outcome {
        let outcome = match &self.link {
            Link::Here(_) => return Ok(None),
            Link::Served { simulated: Some(it), .. } if !(it.is_listening)() => return Err(Unanswered::Unsent),
            Link::Served { serve, batcher, .. } => {
                let Some(queued) = batcher.enqueue(kind, headers, message) else { return Ok(None) };
                if queued.must_open {
                    let serve = Arc::clone(serve);
                    self.spawn(Arc::clone(batcher).run(move |request| serve(request).map(Ok), || {}, || false));
                }
                queued.outcome
            }
            Link::Remote(connections) => {
                let connection = connections.for_batches().await?;
                let Some(queued) = connection.batcher().enqueue(kind, headers, message) else { return Ok(None) };
                if queued.must_open {
                    let call = connection.open_call();
                    let open = |request| call.send(request, Pace::Replica);
                    let connections = Arc::clone(connections);
                    let on_stall = move || connections.check_stalled();
                    self.spawn(Arc::clone(connection.batcher()).run(open, on_stall, move || !connection.is_open()));
                }
                queued.outcome
            }
        };
        outcome.await.unwrap_or(Err(Unanswered::Unreached))
    }

    /// Determines whether a response came from a proxy or the replica, and records whether the replica is still usable.
    fn judge(&self, answered: Result<Response<Body>, Unanswered>, guard: ActiveCall) -> Result<Call, Unanswered> {
        let call = answered.and_then(|response| match Verdict::of(&response) {
            Verdict::LostByProxy => Err(Unanswered::Unreached),
            Verdict::FailedByProxy(status) => Err(Unanswered::FailedByProxy(status)),
            verdict => Ok(Call { response, verdict, guard }),
        });
        let Some(probe) = &self.probe else { return call };
        if call.as_ref().is_ok_and(|call| headers::has(call.response.headers(), &NO_ROUTE)) {
            self.note_route(true);
        }
        match &call {
            Ok(call) if call.verdict == Verdict::Unready => probe.with(|it| it.on_refusal(Refusal::Unready)),
            Ok(call) if call.verdict == Verdict::AuditFails => probe.with(|it| it.on_refusal(Refusal::AuditFails)),
            Ok(_) => probe.on_answer(),
            Err(Unanswered::Unsent) => probe.with(ReplicaHealth::on_unsent_call),
            Err(Unanswered::Unreached | Unanswered::FailedByProxy(_)) => probe.with(ReplicaHealth::on_lost_call),
            Err(Unanswered::Late | Unanswered::BrokenOff | Unanswered::NotTaken | Unanswered::NoRoom) => {}
        }
        call
    }
}

/// Returns the call's timeout. A malformed timeout is ignored here, because the replica reports the error.
fn deadline_of(headers: &HeaderMap) -> Option<Duration> {
    timeout(headers).ok().flatten()
}

async fn within<T>(
    limit: Option<Duration>,
    answer: impl Future<Output = Result<T, Unanswered>>,
) -> Result<T, Unanswered> {
    match limit {
        Some(limit) => tokio::time::timeout(limit, answer).await.unwrap_or(Err(Unanswered::Late)),
        None => answer.await,
    }
}
