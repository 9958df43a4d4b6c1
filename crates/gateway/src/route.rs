//! Routes each call to a replica that holds the requested keys. A gateway does this for all calls, and a fanout with
//! prefixes for the other keys.
//!
//! Calls are forwarded as raw bytes, and only decoded as far as routing requires. Small ones are
//! [batched](tailwater_rpc::batch). Writes go to the leader if it serves clients, and otherwise to any replica.
//!
//! A read goes to one replica that holds all of its ranges. Results from several replicas of one cell are never merged,
//! but [`Cells`] merges the results from different cells. A watch stream is split up by [`watch`], since its watchers
//! may need different replicas.
//!
//! Every forwarded call and response carries the highest position served so far. So a lagging replica never returns an
//! older state than any client of this gateway has already seen.
//!
//! The only buffering is HTTP/2's flow control window. Responses are read from the replica only as fast as the client
//! consumes them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use metrics::{Counter, counter, gauge};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use tailwater_api::grpc;
use tailwater_api::tenants::Activity;
use tailwater_fanout::SocketShare;
use tailwater_model::{ForwardingSecret, KeyRange, defaults};
use tailwater_plane::settling::{KnownLog, OUTCOME_LABELS, RequestIds, SETTLED_WRITES};
use tailwater_rpc::answers::Answers;
use tailwater_rpc::call::{Answering, Decoded, call_of, post, refusal, with_prefix};
use tailwater_rpc::methods::{Kind, Method};
use tailwater_rpc::position::Answered;
use tailwater_rpc::sender::{Sender, name_sender};
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::term::HighestTerm;
use tailwater_rpc::token_use::TokenUses;
use tailwater_service::config::{ElectionTimeout, MessageLimit};
use tailwater_service::server::{ApiServer, ListedUrls};
use tailwater_service::unready::Unready;
use tailwater_tls::ClientTls;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch as signal};

use crate::metrics::{FORWARDED, REPLICAS};

mod attempts;
mod batcher;
mod body;
mod cells;
mod channel;
mod connections;
mod expected;
pub mod fuzzing;
pub(crate) mod headers;
mod health;
mod identify;
pub(crate) mod member_list;
pub(crate) mod own_health;
mod position_checks;
mod probe;
mod queues;
mod renewals;
mod replica;
mod requests;
mod response;
mod settling;
mod silence;
mod socket;
mod unanswered;
mod unary;
mod vacancy;
mod wanted;
mod watch;

use attempts::Attempts;
use body::ForwardedBody;
pub use cells::Cells;
pub(crate) use cells::Routes;
use cells::WeakCells;
use channel::Memory;
pub use expected::ExpectedCell;
use health::ReplicaHealth;
pub use replica::ReplicaInfo;
use replica::{Call, Replica, Simulated};
use unanswered::Retry;
pub(crate) use watch::LaterWrite;

/// Maximum number of attempts for one call. One that has sent nothing doesn't count.
const ATTEMPTS_MAX: usize = 3;
/// How long an update waits for its probes, if another replica can serve calls in the meantime.
const PROBES_WITHIN: Duration = Duration::from_millis(250);
/// Forwarding adds this many headers: the position, its term, leave to refuse it, a request ID, a routing header or
/// signature, and the proxy marker.
const HEADERS_ADDED: usize = 6;
/// Headers that apply only to the client's connection.
const CONNECTION_HEADERS: [&str; 7] =
    ["host", "content-length", "connection", "transfer-encoding", "upgrade", "keep-alive", "proxy-connection"];
/// The error message for a call that no replica can serve.
const NO_REPLICA: &str = "tailwater: no replica here covers the range";
const NONE_READY: &str = "tailwater: no replica is ready; try again, and see `tailwater status` if this persists";

/// Forwards gRPC calls. Clones share the list of replicas.
///
/// *Invariant*: the highest position served never decreases within a history, and a replica must reach that position
/// before it serves a call.
#[derive(Clone)]
pub struct Forwarder {
    shared: Arc<Shared>,
}

struct Shared {
    message_limit: MessageLimit,
    election_timeout: ElectionTimeout,
    tls: Option<ClientTls>,
    memory: Memory,
    /// The forwarders to all cells share this.
    token_uses: Arc<TokenUses>,
    replicas: RwLock<Vec<Arc<Replica>>>,
    expected: probe::Expected,
    listed_urls: OnceLock<ListedUrls>,
    /// The fanout in this process, if any.
    here: OnceLock<Arc<Replica>>,
    /// Handles all calls once the cluster has several cells.
    cells: OnceLock<WeakCells>,
    /// Whether calls take this way even in a single healthy cell, as they do at a gateway and at a fanout with
    /// prefixes. Only such a forwarder has metrics.
    is_main: bool,
    /// Counters for forwarded and refused calls.
    outcomes: [Counter; 2],
    /// Whether the list of replicas has been updated at least once.
    is_updated: AtomicBool,
    answered: Answered,
    vacancy: vacancy::Vacancy,
    highest_term: HighestTerm,
    /// The ID of the last known leader.
    leader: AtomicU64,
    /// Interrupts calls that are waiting for an unresponsive leader once a new leader is known.
    deposed: Notify,
    request_ids: RequestIds,
    /// What discovery has last seen of the log. Without it, writes get no request IDs.
    log: Mutex<Option<KnownLog>>,
    /// False while the node drains or is unready.
    serving: signal::Sender<bool>,
    is_draining: AtomicBool,
    unready: Unready,
    watching_connections: watch::WatchingConnections,
    /// Round-robin counter for choosing among equally loaded replicas.
    turn: AtomicUsize,
}

impl Forwarder {
    /// Creates a forwarder with no replicas. Client messages larger than `message_bytes_max` are rejected. `tls` is
    /// used for https: URLs.
    #[must_use]
    pub fn new(message_bytes_max: usize, tls: Option<ClientTls>) -> Self {
        for state in ["known", "ready"] {
            gauge!(REPLICAS, "state" => state).increment(0.0);
        }
        for outcome in OUTCOME_LABELS {
            counter!(SETTLED_WRITES, "outcome" => outcome).increment(0);
        }
        let election_timeout = ElectionTimeout::new(defaults::HEARTBEAT_INTERVAL * defaults::ELECTION_TICKS);
        Self::with(
            (MessageLimit::new(message_bytes_max), election_timeout),
            tls,
            Memory::default(),
            Arc::default(),
            true,
        )
    }

    fn with(
        (message_limit, election_timeout): (MessageLimit, ElectionTimeout),
        tls: Option<ClientTls>,
        memory: Memory,
        token_uses: Arc<TokenUses>,
        is_main: bool,
    ) -> Self {
        let shared = Shared {
            cells: OnceLock::new(),
            is_main,
            outcomes: ["forwarded", "refused"]
                .map(|outcome| if is_main { counter!(FORWARDED, "outcome" => outcome) } else { Counter::noop() }),
            is_updated: AtomicBool::new(false),
            message_limit,
            election_timeout,
            tls,
            memory,
            token_uses,
            replicas: RwLock::default(),
            expected: Arc::default(),
            listed_urls: OnceLock::new(),
            here: OnceLock::new(),
            answered: Answered::default(),
            vacancy: vacancy::Vacancy::default(),
            highest_term: HighestTerm::default(),
            leader: AtomicU64::new(0),
            deposed: Notify::new(),
            request_ids: RequestIds::new(rand::random()),
            log: Mutex::default(),
            serving: signal::channel(true).0,
            is_draining: AtomicBool::new(false),
            unready: Unready::default(),
            watching_connections: watch::WatchingConnections::default(),
            turn: AtomicUsize::new(0),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Allows flow control windows to grow for calls to distant replicas, within the memory limit that `share` belongs
    /// to. Only the first limit to be set takes effect. A forwarder in the same process as a fanout uses the fanout's
    /// limit.
    pub fn grow_windows_within(&self, share: &SocketShare) {
        self.shared.memory.get_or_init(|| share.sibling());
    }

    /// Sets what this node shows in the member list. Only the first call has an effect.
    pub fn list_urls(&self, urls: ListedUrls) {
        self.shared.listed_urls.get_or_init(|| urls);
    }

    pub(crate) fn listed_urls(&self) -> Option<&ListedUrls> {
        self.shared.listed_urls.get()
    }

    /// Prefers `server`'s in-process fanout for the keys that it holds.
    fn prefer(&self, server: ApiServer) {
        self.grow_windows_within(&server.share_for_socket());
        assert!(self.shared.here.set(Arc::new(Replica::here(server))).is_ok(), "the local fanout is already set");
    }

    /// From now on, a new connection carries calls only if it ends at the right replica of `cell`. Call this before each
    /// update of the replicas.
    pub fn expect(&self, cell: ExpectedCell) {
        let own_id = self.shared.here.get().map(|here| here.id());
        self.shared.expected.store(Some(Arc::new(ExpectedCell { own_id, ..cell })));
    }

    fn server_here(&self) -> Option<&ApiServer> {
        self.shared.here.get()?.server_here()
    }

    /// Returns this node's server, unless the node is a gateway or holds only some prefixes.
    fn server_of_all_keys(&self) -> Option<&ApiServer> {
        self.server_here().filter(|_| !self.shared.is_main)
    }

    fn wrong_addresses(&self) -> Vec<String> {
        let wrong_address = |replica: &Arc<Replica>| replica.probe()?.with(|health| health.wrong_address());
        self.shared.replicas.read().iter().filter_map(wrong_address).collect()
    }

    /// Replaces the list of replicas. Replicas that remain keep their connections, and calls in progress on removed
    /// replicas continue. Must be called inside a tokio runtime, which then drives the connections.
    pub fn update(&self, found: Vec<ReplicaInfo>) {
        let replicas = self.replicas_for(found.iter());
        for (info, replica) in found.iter().zip(&replicas) {
            let Some(replica) = replica else { continue };
            replica.refresh(info);
            replica.tell(ReplicaHealth::assume_reached);
        }
        self.publish(replicas);
    }

    /// Like [`Forwarder::update`], but also takes each replica's secret, which lets it verify a forwarded client name.
    /// A replica is only ready once a call to it has succeeded. If none is ready, this waits a few seconds for the
    /// probes. `runtime` drives the connections.
    pub async fn probe_and_update(&self, found: Vec<(ReplicaInfo, ForwardingSecret)>, runtime: &Handle) {
        let replicas = {
            let _inside = runtime.enter();
            self.replicas_for(found.iter().map(|(info, _)| info))
        };
        let mut probes = Vec::new();
        for ((info, secret), replica) in found.iter().zip(&replicas) {
            let Some(replica) = replica else { continue };
            replica.sign_names_with(secret);
            replica.refresh(info);
            if info.is_ready && replica.is_probe_due() {
                probes.push(runtime.spawn(Arc::clone(replica).run_probe()));
            }
        }
        // A slow probe continues in the background, so that an unresponsive replica doesn't delay the update of the
        // others.
        let mut probes = join_all(probes);
        let is_slow = tokio::time::timeout(PROBES_WITHIN, &mut probes).await.is_err();
        if is_slow && !replicas.iter().flatten().any(|replica| replica.is_ready()) {
            probes.await;
        }
        self.publish(replicas);
        self.shared.vacancy.on_round(self.has_replica());
        self.check_vacancy();
    }

    /// Checks in the background whether the known replicas can still be reached.
    pub fn probe_again(&self, runtime: &Handle) {
        for replica in self.shared.replicas.read().iter() {
            replica.tell(ReplicaHealth::on_doubt);
            runtime.spawn(Arc::clone(replica).run_probe());
        }
        self.check_vacancy();
    }

    /// Returns the existing replica, or a new one, for each entry of `found` that has a usable URL.
    fn replicas_for<'a>(&self, found: impl Iterator<Item = &'a ReplicaInfo>) -> Vec<Option<Arc<Replica>>> {
        let mut known: HashMap<_, _> = self.shared.replicas.read().iter().map(|old| (old.key(), old.clone())).collect();
        let replica_for = |info: &ReplicaInfo| {
            let Shared { tls, memory, expected, .. } = &*self.shared;
            let urls = expected.load().as_ref().map_or(vec![info.url.clone()], |cell| cell.urls_of(info).to_vec());
            let old = known.remove(&(info.id, urls.clone(), info.ranges.clone()));
            let new = || Replica::new(info, urls, tls.as_ref(), memory, expected).map(Arc::new);
            let replica = old.or_else(|| new().inspect(|replica| self.watch_for_silence(replica)));
            if replica.is_none() {
                tracing::warn!(url = info.url, "a replica advertises an unusable URL");
            }
            replica
        };
        found.map(replica_for).collect()
    }

    fn publish(&self, found: Vec<Option<Arc<Replica>>>) {
        let mut replicas = self.shared.replicas.write();
        *replicas = found.into_iter().flatten().collect();
        self.shared.is_updated.store(true, Ordering::Relaxed);
        if !self.shared.is_main {
            return;
        }
        let ready = replicas.iter().filter(|replica| replica.is_ready()).count();
        gauge!(REPLICAS, "state" => "ready").set(u32::try_from(ready).unwrap_or(u32::MAX));
        gauge!(REPLICAS, "state" => "known").set(u32::try_from(replicas.len()).unwrap_or(u32::MAX));
    }

    /// Adds a replica that is reached by calling `serve` instead of over a socket. It doesn't use batches or shared
    /// watches.
    pub fn add_served(&self, id: u64, serve: impl Fn(Request<Body>) -> Answering + Send + Sync + 'static) {
        self.add(Arc::new(Replica::served(id, Box::new(serve), None)));
    }

    /// Like [`Forwarder::add_served`], for the simulator. `spawn` runs the tasks of probes, batches and shared watches.
    /// While `is_listening` is false, no connection can be opened.
    pub fn add_simulated(
        &self,
        id: u64,
        secret: &ForwardingSecret,
        serve: impl Fn(Request<Body>) -> Answering + Send + Sync + 'static,
        spawn: impl Fn(BoxFuture<'static, ()>) + Send + Sync + 'static,
        is_listening: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let simulated = Simulated { spawn: Box::new(spawn), is_listening: Box::new(is_listening) };
        let replica = Arc::new(Replica::served(id, Box::new(serve), Some(simulated)));
        self.watch_for_silence(&replica);
        replica.sign_names_with(secret);
        self.add(replica);
    }

    /// Starts the probes that are due, as a round of discovery does. For the simulator.
    pub fn probe_simulated(&self) {
        for replica in self.shared.replicas.read().iter().filter(|replica| replica.is_probe_due()) {
            replica.spawn(Arc::clone(replica).run_probe());
        }
    }

    fn add(&self, replica: Arc<Replica>) {
        self.shared.replicas.write().push(replica);
        self.shared.is_updated.store(true, Ordering::Relaxed);
    }

    /// Whether any call can be forwarded, to any cell.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let is_any_cell_ready = || self.routes().is_some_and(|routes| routes.has_replica());
        *self.shared.serving.borrow() && (self.has_replica() || is_any_cell_ready())
    }

    /// Returns the connection error, if no replica is ready and calls to one of them are failing.
    #[must_use]
    pub fn connection_problem(&self) -> Option<String> {
        // Discovery also finds this process, which refuses its own probe while it is starting.
        let is_other = |replica: &&Arc<Replica>| self.shared.here.get().is_none_or(|here| here.id() != replica.id());
        let problem = |replica: &Arc<Replica>| replica.probe()?.with(|health| health.problem());
        let problem = self.shared.replicas.read().iter().filter(is_other).find_map(problem)?;
        (!self.has_replica()).then(|| format!("tailwater: {problem}"))
    }

    /// If no replica was found for a call for a reason other than its range, adds that reason to the error.
    fn explain(&self, fault: Fault) -> Fault {
        if fault != no_replica() || self.has_replica() {
            return fault;
        }
        match self.connection_problem() {
            Some(problem) => Fault::Other(Code::Unavailable, problem),
            None if self.shared.here.get().is_some() => fault,
            None => Fault::Other(Code::Unavailable, NONE_READY.to_owned()),
        }
    }

    pub(crate) fn message_bytes_max(&self) -> usize {
        self.shared.message_limit.get()
    }

    /// Returns the maximum size of a message from a client, which can be changed.
    #[must_use]
    pub fn message_limit(&self) -> &MessageLimit {
        &self.shared.message_limit
    }

    /// Sets the members' election timeout, which decides how long watches bear with a lack of replicas.
    pub fn set_election_timeout(&self, timeout: Duration) {
        self.shared.election_timeout.set(timeout);
    }

    pub(crate) fn token_uses(&self) -> &Arc<TokenUses> {
        &self.shared.token_uses
    }

    pub(crate) fn highest_term(&self) -> &HighestTerm {
        &self.shared.highest_term
    }

    pub(crate) fn watching_connections(&self) -> &watch::WatchingConnections {
        &self.shared.watching_connections
    }

    fn has_replica(&self) -> bool {
        self.shared.replicas.read().iter().any(|replica| replica.is_ready())
    }

    /// Whether a replica other than `id` is ready, and holds all keys.
    pub(crate) fn has_replica_besides(&self, id: u64) -> bool {
        self.pick(&[KeyRange::all()], &[id]).is_some()
    }

    /// Moves the forwarded lease renewals back to this node after a stall. After a long one, ends the watches too.
    pub(crate) fn bring_back_streams(&self, was_long: bool) {
        let bring_back = if was_long { Replica::end_streams } else { Replica::move_renewals };
        self.shared.replicas.read().iter().for_each(|replica| bring_back(replica));
    }

    fn routes(&self) -> Option<Arc<Routes>> {
        self.shared.cells.get()?.upgrade()?.routes()
    }

    /// Ends current and future watch streams with UNAVAILABLE, so that clients resume them elsewhere.
    pub fn drain(&self) {
        self.shared.is_draining.store(true, Ordering::SeqCst);
        self.shared.serving.send_replace(false);
    }

    /// Like [`ApiServer::set_unready`], and ends the open watch streams.
    pub fn set_unready(&self, reason: Option<&'static str>) {
        self.shared.unready.set(reason);
        self.shared.serving.send_if_modified(|serving| {
            let serves = reason.is_none() && !self.shared.is_draining.load(Ordering::SeqCst);
            std::mem::replace(serving, serves) != serves
        });
    }

    /// Returns the error for a client's call, if this node refuses calls.
    pub(crate) fn unready_fault(&self, method: Method, sender: &Sender, headers: &HeaderMap) -> Option<Fault> {
        let Shared { unready, election_timeout, .. } = &*self.shared;
        Some(unready.fault(unready.reason()?, method, sender, headers, election_timeout.get()))
    }

    /// Tells the leader how many connections each address has. See [`ApiServer::report_activity`].
    pub async fn report_activity(&self, node_id: u64, clients: Vec<Activity>) {
        let message: Bytes = tailwater_service::server::tenants::report_of(node_id, clients).encode_to_vec().into();
        let (head, _) = call_of(Method::Report.path(), Body::empty()).into_parts();
        let answer = match self.routes() {
            Some(routes) => routes.route(Method::Report, &head, with_prefix(&message).into()).await,
            None => self.forward_unary(Method::Report, &head.headers, &message).await,
        };
        if let Err(fault) = async { Answers::of(answer?)?.end().await }.await {
            tracing::debug!(reason = fault.status().1, "no replica accepted the report of client activity");
        }
    }

    /// Forwards a call from the client at `peer` to a replica, or to the cells that hold its keys.
    pub(crate) async fn serve(&self, peer: SocketAddr, method: Method, mut head: Parts, body: Body) -> Response<Body> {
        name_sender(&mut head, peer);
        self.token_uses().on_forwarded(&head.headers);
        let answer = match self.routes() {
            Some(routes) => Box::pin(routes.route(method, &head, body)).await,
            None if method == Method::Watch => self.watch(&head, body),
            None if method.kind() == Kind::BidiStream => Box::pin(self.forward(method, &head.headers, body)).await,
            None => self.forward_or_route(method, &head, body).await,
        };
        self.shared.outcomes[usize::from(answer.is_err())].increment(1);
        answer.unwrap_or_else(|fault| match method {
            Method::Authenticate => refusal(&self.explain(self.watch_fault(fault, &[], &head.headers))),
            _ => refusal(&self.explain(fault)),
        })
    }

    /// Forwards a single-request call. If the cluster has just gained a table of cells, routes the call using that
    /// table instead.
    async fn forward_or_route(&self, method: Method, head: &Parts, body: Body) -> Result<Response<Body>, Fault> {
        headers::check_size(&head.headers)?;
        let message = grpc::collect_unary(body, self.message_bytes_max()).await?;
        let answer = self.forward_unary(method, &head.headers, &message).await;
        if cells::is_misrouted(&answer)
            && let Some(cells) = self.shared.cells.get().and_then(WeakCells::upgrade)
            && let Some(routes) = Box::pin(cells.await_routes()).await
        {
            return Box::pin(routes.route(method, head, with_prefix(&message).into())).await;
        }
        answer
    }

    fn watch(&self, head: &Parts, body: Body) -> Result<Response<Body>, Fault> {
        headers::check_size(&head.headers)?;
        Ok(watch::open(self, None, call_headers(&head.headers), head.extensions.get(), body))
    }

    async fn forward(&self, method: Method, headers: &HeaderMap, body: Body) -> Result<Response<Body>, Fault> {
        headers::check_size(headers)?;
        if method == Method::LeaseKeepAlive {
            return Box::pin(renewals::open(self, headers, body)).await;
        }
        let message = grpc::collect_unary(body, self.message_bytes_max()).await?;
        self.forward_unary(method, headers, &message).await
    }

    async fn forward_unary(
        &self,
        method: Method,
        headers: &HeaderMap,
        message: &Bytes,
    ) -> Result<Response<Body>, Fault> {
        let wanted = wanted::ranges(method, message, Decoded::Nothing)?;
        self.forward_message(method, (headers, None), message, &wanted).await
    }

    /// Calls `open_at` with replicas that cover `ranges`, until one accepts the stream.
    async fn open_stream<S, F: Future<Output = Result<S, (Fault, Retry)>>>(
        &self,
        ranges: &[KeyRange],
        open_at: impl Fn(Arc<Replica>) -> F,
    ) -> Result<S, Fault> {
        let mut attempts = Attempts::new(self, ranges, Vec::new());
        let mut last = no_replica();
        while let Some(replica) = attempts.next().await {
            let retry;
            (last, retry) = match open_at(replica.clone()).await {
                Ok(stream) => return Ok(stream),
                Err(failed) => failed,
            };
            attempts.on_failure(replica, retry);
        }
        Err(last)
    }

    /// Picks the least busy replica that covers all of `ranges`. Members are a last resort, to keep watches and range
    /// reads off the leader's machine.
    fn pick(&self, ranges: &[KeyRange], excluded: &[u64]) -> Option<Arc<Replica>> {
        let is_fit =
            |replica: &&Arc<Replica>| replica.is_ready() && !excluded.contains(&replica.id()) && replica.covers(ranges);
        let own = self.shared.here.get();
        if let Some(here) = own.filter(is_fit) {
            return Some(here.clone());
        }
        let replicas = self.shared.replicas.read();
        let turn = self.shared.turn.fetch_add(1, Ordering::Relaxed);
        let count = replicas.len();
        let rotated = (0..count).map(|at| &replicas[(at + turn) % count]);
        let others = rotated.filter(|replica| own.is_none_or(|here| here.id() != replica.id()));
        others.filter(is_fit).min_by_key(|replica| (replica.rank(), replica.is_member(), replica.load())).cloned()
    }

    /// Builds the forwarded request: the client's headers and body, plus the minimum position for the response.
    fn request(&self, method: Method, headers: &HeaderMap, body: Body) -> Request<Body> {
        post(method.path(), self.headers(headers), body)
    }

    fn headers(&self, of_client: &HeaderMap) -> HeaderMap {
        let mut headers = call_headers(of_client);
        self.answered().ask(&mut headers);
        self.token_uses().tell(&mut headers);
        headers
    }

    /// Returns the highest position served so far, including the calls that this node has served itself.
    fn answered(&self) -> &Answered {
        if let Some(place) = self.server_here().map(ApiServer::place) {
            self.shared.answered.shown(place);
        }
        &self.shared.answered
    }

    /// Prepares a replica's response for the client.
    fn deliver(&self, call: Call) -> Response<Body> {
        let Call { mut response, guard, .. } = call;
        let shown = self.shared.answered.remember(response.headers_mut());
        // A node that holds all keys serves its next calls without this forwarder.
        if let Some((here, shown)) = self.server_of_all_keys().zip(shown) {
            here.remember_place(shown);
        }
        response.map(|body| Body::new(ForwardedBody::new(body, guard)))
    }
}

fn no_replica() -> Fault {
    Fault::Other(Code::Unavailable, NO_REPLICA.to_owned())
}

/// Returns the headers that apply to the call rather than to the connection.
fn call_headers(headers: &HeaderMap) -> HeaderMap {
    let mut kept = HeaderMap::with_capacity(headers.keys_len() + HEADERS_ADDED);
    for (name, value) in headers.iter().filter(|(name, _)| !CONNECTION_HEADERS.contains(&name.as_str())) {
        kept.append(name, value.clone());
    }
    // This node has admitted the page, whatever the replica's `--cors` says.
    kept.remove(header::ORIGIN);
    kept.insert(header::TE, HeaderValue::from_static("trailers"));
    kept
}

#[cfg(test)]
mod tests;
