//! Routes requests from the listeners to the API server. While there is no API server, calls are rejected with an
//! explanation.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use parking_lot::{Mutex, RwLock};
use tailwater_api::tail::StoreLoad;
use tailwater_config::Config;
use tailwater_consensus::first_start::Identity;
use tailwater_fanout::{Fanout, SocketShare};
use tailwater_gateway::{Cells, Entry, Forwarder};
use tailwater_http2::Call;
use tailwater_model::activity::REPORT_INTERVAL;
use tailwater_report::cluster_status::{
    Asker, Asking, Door, Doors, Lately, ListedNode, MEMBER_STATUS, NO_STATUS, Reach, ask_peer,
};
use tailwater_report::health::Health;
use tailwater_report::metrics::Recorder;
use tailwater_report::status::{self, Status, Tier};
use tailwater_report::telemetry::audit::AuditLog;
use tailwater_report::telemetry::traces::Tracer;
use tailwater_report::ui::{self, StatusSource, Ui};
use tailwater_rpc::cors::AccessControl;
use tailwater_rpc::status::Code;
use tailwater_rpc::{batch, json};
use tailwater_service::http::version_without_store;
use tailwater_service::metrics::tell_whether_ready;
use tailwater_service::probe::answer_probe;
use tailwater_service::server::{ListedTier, ListedUrls};
use tailwater_transport::{ClusterReport, LinkConfig};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::clients::addresses::Addresses;
use crate::clients::admission::Admission;
use crate::clients::advertised_tier::AdvertisedTier;
use crate::clients::proxy_pages::ProxyPages;
use crate::clients::rebalance;
use crate::clients::send_away::SendAway;
use crate::clients::shared::Shared;
use crate::clients::watching::Watching;
use crate::gate::Gate;
use crate::responses::{TEXT, is_call, refusal, response};
use crate::settings::Inheritance;

const NO_ROOM: &str = "tailwater: this node has no room for another connection; use another endpoint";

/// Limits for the cluster status that `/ui` collects every second: the timeout per node, the total timeout, and the
/// maximum number of nodes.
const PATIENCE: Duration = Duration::from_millis(700);
const PATIENCE_IN_ALL: Duration = Duration::from_millis(900);
const NODES_MAX: usize = 256;

/// Handles HTTP requests from clients, operators and probes. Clones share their state.
#[derive(Clone)]
pub(crate) struct Front {
    /// Serves calls once this node has an API server.
    entry: Arc<RwLock<Option<Entry>>>,
    /// Forwards calls if this node has no store.
    forwarder: Arc<OnceLock<(Forwarder, Option<AccessControl>)>>,
    /// The memory limit for socket buffers and flow control windows that have grown. Used while there is no API server,
    /// and therefore no fanout to account for that memory.
    memory: Arc<SocketShare>,
    /// The HTTP access rules. Once there is an API server, it checks host names and adds the CORS headers.
    pub(super) access: Arc<AccessControl>,
    /// Answers requests while there is no API server. A member that serves no clients never has an API server.
    plain: Arc<dyn Plain>,
    pub(super) health: Health,
    pub(crate) admission: Admission,
    pub(super) send_away: SendAway,
    description: Arc<OnceLock<Describe>>,
    cells: Arc<OnceLock<Cells>>,
    fanout: Arc<OnceLock<Fanout>>,
    pub(super) inheritance: Arc<Inheritance>,
    ui: Ui,
    /// If set, probes and scrapes on the metrics ports wait until it is cancelled.
    probes_held: Arc<OnceLock<CancellationToken>>,
    metrics: Recorder,
    /// Whether client ports restrict tenant metrics to the root user.
    hides_tenants: bool,
    sample: Arc<OnceLock<Sample>>,
    tracer: Option<Tracer>,
    pub(super) watching: Option<Watching>,
    tier: Arc<str>,
    advertised_tier: Option<Arc<AdvertisedTier>>,
    pub(super) addresses: Addresses,
    audit: Arc<AuditLog>,
    pub(super) gate: Arc<Gate>,
    pub(super) proxy_pages: Option<Arc<ProxyPages>>,
    /// Settings for connections to peer URLs.
    peers: Arc<LinkConfig>,
}

/// Returns the current status of this process.
type Describe = Box<dyn Fn() -> Status + Send + Sync>;

/// Updates the gauges that must be sampled because no event reports their changes.
type Sample = Box<dyn Fn() + Send + Sync>;

/// What depends on the kind of node, while a process has no API server.
pub(crate) trait Plain: Send + Sync {
    /// Returns why calls are refused, unless that is the reason for which the node is unready.
    fn unserved(&self) -> Option<&'static str> {
        None
    }

    /// Returns the load on a member's store.
    fn store(&self) -> Option<StoreLoad> {
        None
    }

    /// Whether auth is known to be disabled.
    fn is_without_auth(&self) -> bool {
        false
    }

    /// Updates the gauges that are sampled on each scrape.
    fn refresh_gauges(&self) {}
}

impl Front {
    /// Creates a `Front` that has no API server yet. The cluster status for `/ui` is collected on the `control`
    /// runtime.
    pub(crate) fn new(
        plain: Arc<dyn Plain>,
        metrics: Recorder,
        config: &Config,
        shared: &Shared,
        control: &Handle,
    ) -> Self {
        let entry: Arc<RwLock<Option<Entry>>> = Arc::default();
        let description = Arc::default();
        let opened = entry.clone();
        let is_open = move || opened.read().as_ref().is_some_and(|entry| entry.server().is_open());
        let ui =
            Ui::new(config.name.clone(), status_source(config, &description, &shared.health), is_open, control.clone());
        let limits = config.fanout(Identity { cluster_id: 0, member_id: 0 });
        tailwater_report::health::alerts::check(&shared.health, metrics.clone());
        let front = Self {
            addresses: Addresses::default(),
            audit: shared.audit.clone(),
            gate: shared.gate.clone(),
            proxy_pages: ProxyPages::of(config).map(Arc::new),
            peers: Arc::new(config.link()),
            entry,
            forwarder: Arc::default(),
            memory: Arc::new(SocketShare::standalone(limits.watch_memory_bytes_max)),
            access: Arc::new(config.access.clone()),
            plain,
            health: shared.health.clone(),
            admission: Admission::new(),
            send_away: SendAway::default(),
            description,
            cells: Arc::default(),
            fanout: Arc::default(),
            inheritance: shared.inheritance.clone(),
            ui,
            probes_held: Arc::default(),
            metrics,
            hides_tenants: !config.has_public_quota_metrics,
            sample: Arc::default(),
            watching: shared.watching.clone(),
            tier: config.rebalance_tier.as_str().into(),
            advertised_tier: AdvertisedTier::of(config, &shared.inheritance.neighbors, &shared.health).map(Arc::new),
            tracer: config.traces.as_ref().map(|traces| Tracer::start(traces, &shared.health, control)),
        };
        control.spawn(front.report_activity());
        front
    }

    /// Reports this node's client activity to the leader until the `Front` is dropped.
    fn report_activity(&self) -> impl Future<Output = Option<()>> + use<> {
        let entry = Arc::downgrade(&self.entry);
        let forwarder = Arc::downgrade(&self.forwarder);
        let addresses = self.addresses.clone();
        let node_id = rand::random();
        async move {
            loop {
                let rows = addresses.busiest();
                let next = Instant::now() + REPORT_INTERVAL;
                let (entry, forwarder) = (entry.upgrade()?.read().clone(), forwarder.upgrade()?);
                let reporting = async move {
                    match (entry, forwarder.get()) {
                        (Some(entry), _) => entry.server().report_activity(rows).await,
                        (None, Some((forwarder, _))) if !rows.is_empty() => {
                            forwarder.report_activity(node_id, rows).await
                        }
                        (None, _) => {}
                    }
                };
                tokio::time::timeout_at(next, reporting).await.ok();
                tokio::time::sleep_until(next).await;
            }
        }
    }

    /// Starts serving `/status`.
    ///
    /// # Panics
    /// Panics if called twice.
    pub(crate) fn describe_with(&self, describe: impl Fn() -> ClusterReport + Send + Sync + 'static) {
        let (cells, plain, fanout) = (self.cells.clone(), self.plain.clone(), self.fanout.clone());
        let describe = move || {
            let window_seconds = fanout.get().map(|fanout| fanout.window_reach().as_secs());
            Status::with_cells(describe(), cells.get()).with_store(plain.store()).with_window(window_seconds)
        };
        assert!(self.description.set(Box::new(describe)).is_ok(), "the status callback is set only once");
    }

    /// Balances connections across this node's tier, if it has one. Runs until dropped.
    pub(crate) async fn rebalance(&self, config: &Config) {
        match self.watching.clone().zip(self.description.get()).filter(|_| !self.tier.is_empty()) {
            Some((watching, describe)) => rebalance::run(&self.tier, &watching, &asking(config, false), describe).await,
            None => std::future::pending().await,
        }
    }

    /// Returns what this node shows in the member list, unless it is a member.
    pub(crate) fn listed_urls(&self, config: &Config) -> ListedUrls {
        // The description holds the parts that will hold these functions.
        let description = Arc::downgrade(&self.description);
        let (tier, own, inheritance) =
            (self.advertised_tier.clone(), config.client_urls.clone(), self.inheritance.clone());
        let listed = ListedTier {
            choose: Box::new(move |peer| {
                let Some(tier) = tier.clone() else { return Box::pin(std::future::ready(own.clone())) };
                let description = description.clone();
                let cluster_id = move || description.upgrade()?.get()?().node.parsed_cluster_id();
                Box::pin(async move { tier.urls_for(peer, cluster_id).await })
            }),
            members_down: Box::new(move || inheritance.members_down()),
            replaces_members: config.advertises_tier,
        };
        ListedUrls::new(config.client_urls.clone(), Some(listed))
    }

    /// Adds the state of the cells to `/status`.
    ///
    /// # Panics
    /// Panics if called twice.
    pub(crate) fn show(&self, cells: Cells) {
        assert!(self.cells.set(cells).is_ok(), "the cells are set only once");
    }

    /// Adds the reach of the window to `/status`.
    ///
    /// # Panics
    /// Panics if called twice.
    pub(crate) fn show_window(&self, fanout: Fanout) {
        assert!(self.fanout.set(fanout).is_ok(), "the fanout is set only once");
    }

    /// Starts routing requests to `entry`.
    pub(crate) fn open(&self, entry: Entry) {
        if self.audit.is_on() {
            entry.server().audit_with(self.audit.clone());
        }
        *self.entry.write() = Some(entry);
    }

    /// Starts forwarding calls. JSON calls are also forwarded if `json` provides access rules for them.
    ///
    /// # Panics
    /// Panics if called twice.
    pub(crate) fn forward(&self, forwarder: Forwarder, json: Option<AccessControl>) {
        forwarder.grow_windows_within(&self.memory);
        assert!(self.forwarder.set((forwarder, json)).is_ok(), "the forwarder is set only once");
    }

    /// Returns a function that renders the body of `/metrics`.
    pub(crate) fn render_metrics(&self) -> impl Fn() -> String + Send + Sync + 'static {
        let metrics = self.metrics.clone();
        let sample = Arc::downgrade(&self.sample);
        let health = self.health.clone();
        move || {
            health.current().export();
            if let Some(sample) = sample.upgrade().as_deref().and_then(OnceLock::get) {
                sample();
            }
            metrics.render()
        }
    }

    /// Whether a request on a client port asks for metrics but isn't allowed to see the series that name prefixes or
    /// users.
    pub(super) fn hides_tenants_from(&self, request: &Request<Body>) -> bool {
        let may_see = || match &*self.entry.read() {
            Some(entry) => entry.server().is_from_root(request),
            None => self.plain.is_without_auth(),
        };
        self.hides_tenants && request.uri().path() == "/metrics" && !may_see()
    }

    /// Calls `sample` before each scrape.
    ///
    /// # Panics
    /// Panics if called twice.
    pub(crate) fn sample_with(&self, sample: impl Fn() + Send + Sync + 'static) {
        assert!(self.sample.set(Box::new(sample)).is_ok(), "the sampling callback is set only once");
    }

    /// Reserves memory for the send buffer of a new connection.
    pub(crate) fn share_for_socket(&self) -> SocketShare {
        self.entry.read().as_ref().map_or_else(|| self.memory.sibling(), |entry| entry.server().share_for_socket())
    }

    /// Ends the watches and `/ui` event streams of a client connection.
    pub(crate) fn end_streams_of(&self, peer: SocketAddr) {
        self.ui.end_streams_of(peer);
        if let Some(entry) = &*self.entry.read() {
            entry.server().end_streams_of(peer);
        }
    }

    /// Answers a client's request. This isn't an async function, because each such layer would copy the request and
    /// enlarge the state that every call allocates.
    pub(crate) fn serve(self: &Arc<Self>, peer: SocketAddr, mut request: Request<Body>) -> Call<Body> {
        match self.tracer.as_ref().filter(|_| is_call(&request)).and_then(|tracer| tracer.sample(&mut request)) {
            Some(span) => {
                let answer = self.answer(peer, request);
                Box::pin(async move { span.end_with(answer.await) })
            }
            None => self.answer(peer, request),
        }
    }

    fn answer(self: &Arc<Self>, peer: SocketAddr, request: Request<Body>) -> Call<Body> {
        let entry = self.entry.read().clone();
        if request.method() == Method::GET
            && let Some(member) = request.uri().path().strip_prefix(MEMBER_STATUS)
        {
            let shows_keys = entry.is_some_and(|entry| entry.server().admits(&request) && entry.server().is_open());
            return Box::pin(self.clone().member_status(member.to_owned(), shows_keys));
        }
        if request.method() == Method::GET
            && let Some(seen) =
                self.overview(&request, entry.as_ref().is_some_and(|entry| entry.server().admits(&request)))
        {
            return Box::pin(std::future::ready(seen));
        }
        match (entry, self.forwarder.get()) {
            (Some(_), _)
                if request.uri().path() == batch::PATH && request.version() == Version::HTTP_2 && is_call(&request) =>
            {
                let front = self.clone();
                Box::pin(std::future::ready(batch::serve_batch(request.into_body(), move |call| {
                    front.serve(peer, call)
                })))
            }
            (Some(entry), _) => entry.serve(peer, request),
            (None, Some((forwarder, _))) if is_call(&request) => forwarder.clone().call(peer, request),
            (None, None) if is_call(&request) => Box::pin(std::future::ready(self.refuse_call())),
            (None, _) => Box::pin(self.clone().answer_http(request)),
        }
    }

    /// Handles plain HTTP requests on a node that has no API server.
    async fn answer_http(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        if let Some((forwarder, Some(access))) = self.forwarder.get()
            && json::is_json(request.uri().path())
        {
            return forwarder.call_json(request, access).await;
        }
        Box::pin(self.access.guard(request, |request| std::future::ready(self.serve_outside_api(&request)))).await
    }

    /// Serves the version, health and metrics on the client port of a node that has no API server.
    fn serve_outside_api(&self, request: &Request<Body>) -> Response<Body> {
        if self.forwarder.get().is_some() && (request.method(), request.uri().path()) == (&Method::GET, "/version") {
            let version = self.inheritance.read(|settings| version_without_store(&settings.reported_version));
            return response(StatusCode::OK, "application/json", version);
        }
        self.serve_plain(request)
    }

    /// Answers a request on a restricted listener: gRPC only if `grpc` is true, and everything except gRPC otherwise.
    pub(crate) fn serve_one(self: &Arc<Self>, peer: SocketAddr, request: Request<Body>, grpc: bool) -> Call<Body> {
        if is_call(&request) == grpc {
            return self.serve(peer, request);
        }
        Box::pin(std::future::ready(response(StatusCode::NOT_FOUND, TEXT, "404 page not found\n".into())))
    }

    /// Makes probes and scrapes on the metrics ports wait until the result is dropped.
    pub(crate) fn hold_probes(&self) -> DropGuard {
        self.probes_held.get_or_init(CancellationToken::new).clone().drop_guard()
    }

    /// Answers a request on a listener that serves only metrics and health.
    pub(crate) async fn serve_metrics(&self, request: Request<Body>) -> Response<Body> {
        // Access to metrics doesn't imply access to keys.
        if let Some(seen) = self.overview(&request, false) {
            return seen;
        }
        if let Some(held) = self.probes_held.get() {
            held.cancelled().await;
        }
        let entry = self.entry.read().clone();
        match entry {
            Some(entry) => {
                let (head, _) = request.into_parts();
                entry.server().serve_metrics(head.method, head.uri).await
            }
            None => self.serve_plain(&request),
        }
    }

    /// Answers a request on a client port that has reached its connection limit, then closes the connection.
    pub(crate) async fn serve_full(&self, request: Request<Body>) -> Response<Body> {
        let mut answer = self.serve_metrics(request).await;
        if answer.status() == StatusCode::NOT_FOUND {
            let refusal = serde_json::json!({ "code": Code::Unavailable as i32, "message": NO_ROOM });
            answer = response(StatusCode::SERVICE_UNAVAILABLE, "application/json", refusal.to_string());
        }
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        answer
    }

    fn serve_plain(&self, request: &Request<Body>) -> Response<Body> {
        if is_call(request) {
            return self.refuse_call();
        }
        match request.uri().path() {
            "/metrics" => {
                self.plain.refresh_gauges();
                tell_whether_ready(self.health.current().unready().is_none());
                response(StatusCode::OK, TEXT, (self.render_metrics())())
            }
            _ => answer_probe(request.uri(), || self.health.current().probe_failures()),
        }
    }

    /// Serves `/status` and `/ui`, which exist on every HTTP port. Responses include keys and client addresses only if
    /// `admitted` is true and every client of the API may read every key.
    fn overview(&self, request: &Request<Body>, admitted: bool) -> Option<Response<Body>> {
        match (request.method(), request.uri().path()) {
            // Non-browser clients get the same response that etcd would give.
            (&Method::GET, "/") if is_browser(request) => Some(to_ui()),
            (&Method::GET, "/status") => Some(self.status(admitted)),
            (&Method::GET, _) => self.ui.serve(request, admitted),
            _ => None,
        }
    }

    fn status(&self, admitted: bool) -> Response<Body> {
        let Some(describe) = self.description.get() else {
            let text = format!("{NO_STATUS}{}\n", self.health.current().summary());
            return response(StatusCode::SERVICE_UNAVAILABLE, TEXT, text);
        };
        let is_open = self.entry.read().as_ref().is_some_and(|entry| entry.server().is_open());
        let mut status = describe();
        let watching = self.watching.as_ref().filter(|_| !self.tier.is_empty());
        status.node.has_audit_log = self.audit.is_on();
        status.node.tier = watching.map(|it| Tier { name: self.tier.to_string(), connections: it.count() });
        status.node.advertised_tier = self.advertised_tier.as_ref().map(|tier| tier.id.clone());
        let status = if admitted && is_open { status } else { status.without_keys() };
        response(StatusCode::OK, "application/json", status::json(&status) + "\n")
    }

    /// Fetches a member's status from its peer port, which the client may be unable to reach.
    async fn member_status(self: Arc<Self>, id: String, shows_keys: bool) -> Response<Body> {
        let members = self.description.get().map(|describe| describe().members).unwrap_or_default();
        let Some(member) = members.into_iter().find(|member| member.id == id) else {
            return response(StatusCode::NOT_FOUND, TEXT, "no such member\n".into());
        };
        match ask_peer(&member.peer_urls, &self.peers).await {
            Ok(status) => {
                let status = if shows_keys { status } else { status.without_keys() };
                response(StatusCode::OK, "application/json", status::json(&status) + "\n")
            }
            Err(reason) => response(StatusCode::BAD_GATEWAY, TEXT, reason + "\n"),
        }
    }

    /// Rejects a gRPC call.
    fn refuse_call(&self) -> Response<Body> {
        let text =
            self.plain.unserved().map(str::to_owned).or_else(|| self.health.current().unready()).unwrap_or_default();
        refusal(Code::Unavailable, &text)
    }
}

/// Whether the request asks for HTML.
fn is_browser(request: &Request<Body>) -> bool {
    let mut accepted = request.headers().get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepted.any(|value| value.to_ascii_lowercase().contains("text/html"))
}

/// Redirects a browser to `/ui`.
fn to_ui() -> Response<Body> {
    let mut response = response(StatusCode::FOUND, TEXT, String::new());
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(ui::PAGE));
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

fn asking(config: &Config, prefers_peers: bool) -> Asking {
    Asking {
        clients: LinkConfig::for_client_urls(config.tls.client_dialer.clone()),
        peers: config.link(),
        prefers_peers,
        patience: PATIENCE,
        patience_in_all: PATIENCE_IN_ALL,
        nodes_max: NODES_MAX,
    }
}

/// Returns a function that creates a source of the cluster status. Each query starts from the nodes that this process
/// knows about, or from the upstreams if no members are known yet.
fn status_source(
    config: &Config,
    description: &Arc<OnceLock<Describe>>,
    health: &Health,
) -> impl Fn() -> StatusSource + Send + Sync + use<> {
    let asking = asking(config, true);
    let upstream: Vec<Doors> = config.upstream.iter().map(|url| vec![Door::Peer(url.clone())]).collect();
    let (description, health, name) = (description.clone(), health.clone(), config.name.clone());
    let lately = Arc::new(Mutex::new(Lately::default()));
    move || {
        let asker = Asker::new(asking.clone());
        let (upstream, description, lately) = (upstream.clone(), description.clone(), lately.clone());
        let (health, name) = (health.clone(), name.clone());
        Box::new(move || {
            let own = description.get().map(|describe| describe());
            let knows_members = own.as_ref().is_some_and(|own| !own.members.is_empty());
            let doors = if knows_members { Vec::new() } else { upstream.clone() };
            // Nobody lists a node that has no description yet, so add its conditions here.
            let unlisted = own.is_none().then(|| ListedNode::unlisted(&name, health.current().problems()));
            let (asker, lately) = (asker.clone(), lately.clone());
            Box::pin(async move {
                let known = lately.lock().nodes();
                let mut cluster_status = asker.ask_all(Reach::All, doors, own, known).await;
                lately.lock().note(&cluster_status, Instant::now());
                cluster_status.nodes.extend(unlisted);
                cluster_status
            })
        })
    }
}
