//! Health, version and metrics over plain HTTP, on the client port and on `--listen-metrics-urls`.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Limited};
use metrics::{counter, gauge};
use serde::Serialize;
use tailwater_fanout::RangeQuery;
use tailwater_model::{AlarmKind, KeyRange};
use tailwater_state::Auth;
use tailwater_rpc::identity::PeerIdentity;
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::{call, clean_path, json};
use tailwater_rpc::cors::{AccessControl, OverTls};

use crate::config::storage_version;
use crate::metrics::{HEALTH_FAILURES, HEALTH_SUCCESS, HEALTHCHECK, HEALTHCHECKS, refresh_gauges};
use crate::auth::Credentials;
use crate::caller;
use crate::probe::{Check, Kind, Probe, ProbeFailure};
use crate::server::ApiServer;

/// Limits for draining an unused request body.
const DRAINED_BYTES_MAX: usize = 64 << 10;
const DRAINED_WAIT: Duration = Duration::from_secs(1);
/// A JSON client sends this header to indicate that it doesn't expect certificate authentication.
const IGNORE_CERTIFICATE: HeaderName = HeaderName::from_static("tailwater-ignore-certificate");
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

impl AccessControl {
    /// Applies the rules that all non-gRPC requests on a client port must follow: allowed hosts, CORS headers
    /// and canonical paths. `serve` handles the requests that pass.
    pub async fn guard<F: Future<Output = Response<Body>>>(
        &self,
        request: Request<Body>,
        serve: impl FnOnce(Request<Body>) -> F,
    ) -> Response<Body> {
        // With TLS, the certificate proves the server's name, so DNS rebinding isn't possible.
        if request.extensions().get::<OverTls>().is_none()
            && let Some(refused) = self.refuse_host(request.headers(), request.uri())
        {
            return behind_body(request, refused).await;
        }
        let asked = request.headers().clone();
        let mut response = if request.method() == Method::OPTIONS {
            Response::new(Body::empty())
        } else if let Some(elsewhere) = clean_path::redirect(request.method(), request.uri()) {
            behind_body(request, elsewhere).await
        } else {
            serve(request).await
        };
        self.mark(&asked, response.headers_mut());
        response
    }
}

/// Answers a request that fails [`AccessControl::admits_page`].
pub async fn refuse_page(request: Request<Body>) -> Response<Body> {
    let text = "tailwater: this request may come from another site's page; open the page over HTTPS or by the node's \
                IP address, or add the page's origin to --cors";
    if call::is_grpc(request.headers()) && request.version() == http::Version::HTTP_2 {
        return call::refusal(&Fault::Other(Code::PermissionDenied, text.to_owned()));
    }
    behind_body(request, plain(StatusCode::FORBIDDEN, format!("{text}\n"))).await
}

/// Serves a client request that is not gRPC.
pub(crate) async fn serve(server: &ApiServer, request: Request<Body>) -> Response<Body> {
    if let Some(refused) = refuse_named(server, &request) {
        return behind_body(request, refused).await;
    }
    server.config().access.guard(request, |request| serve_path(server, request)).await
}

async fn serve_path(server: &ApiServer, request: Request<Body>) -> Response<Body> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    if server.config().json_gateway && json::is_json(uri.path()) {
        let call = server.clone();
        let bytes_max = server.config().message_bytes_max();
        let memory = || server.fanout().text_memory();
        json::serve(request, bytes_max, memory, |request| caller::answer(call, request)).await
    } else if uri.path() == "/version" {
        only_get(&method).unwrap_or_else(|| version(server))
    } else {
        serve_metrics(server, &method, &uri).await
    }
}

impl ApiServer {
    /// Whether anyone who can reach the client port can currently read every key: auth is disabled and this node is
    /// ready.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.unready().is_none() && !self.auth().rules.is_enabled()
    }

    /// Whether a plain HTTP request comes from root, or auth is known to be disabled.
    #[must_use]
    pub fn is_from_root(&self, request: &Request<Body>) -> bool {
        let (mut head, ()) = Request::new(()).into_parts();
        head.headers.clone_from(request.headers());
        // Ignore the certificate if `Origin` is set. Browsers send their certificate regardless of which page made the
        // request, and set `Origin` if that page could read the response.
        if !head.headers.contains_key(header::ORIGIN) {
            head.extensions.clone_from(request.extensions());
        }
        self.fanout().is_ready() && self.authorize_here(&Credentials::of(&head), Auth::check_root).is_ok()
    }

    /// Whether the request's host name is allowed. See [`tailwater_rpc::cors::AccessControl::hosts`].
    #[must_use]
    pub fn admits(&self, request: &Request<Body>) -> bool {
        request.extensions().get::<OverTls>().is_some() || self.config().access.admits(request.headers(), request.uri())
    }
}

/// Drains the request body, up to a time and size limit, and then returns `answer`. Some clients, including curl,
/// report an error if a stream ends while they are still sending.
async fn behind_body(request: Request<Body>, answer: Response<Body>) -> Response<Body> {
    let drain = Limited::new(request.into_body(), DRAINED_BYTES_MAX).collect();
    // The outcome doesn't matter.
    let _ = tokio::time::timeout(DRAINED_WAIT, drain).await;
    answer
}

/// Rejects a JSON request whose client certificate names a user, as etcd does. The JSON API only authenticates by
/// token, even with [`IGNORE_CERTIFICATE`], because browsers send certificates automatically.
fn refuse_named(server: &ApiServer, request: &Request<Body>) -> Option<Response<Body>> {
    let peer = request.extensions().get::<PeerIdentity>()?;
    peer.common_name.as_ref().filter(|_| !request.headers().contains_key(IGNORE_CERTIFICATE))?;
    if !server.config().json_gateway || !json::is_json(request.uri().path()) || !server.auth().rules.is_enabled() {
        return None;
    }
    let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Some(response)
}

/// Serves metrics and health checks. These are also available on `--listen-metrics-urls`.
pub(crate) async fn serve_metrics(server: &ApiServer, method: &Method, uri: &Uri) -> Response<Body> {
    if let Some(elsewhere) = clean_path::redirect(method, uri) {
        return elsewhere;
    }
    let path = uri.path();
    if path == "/metrics" {
        refresh_gauges(server);
        return response(StatusCode::OK, METRICS, server.render_metrics());
    }
    let Some(probe) = Probe::parse(path, uri.query().unwrap_or_default()) else { return not_found() };
    match (only_get(method), probe.kind) {
        (Some(refused), _) => refused,
        (None, Kind::Health) => health(server, &probe).await,
        (None, Kind::Live | Kind::Ready) => run_checks(server, path, &probe).await,
    }
}

/// Returns an error response for any method other than GET.
fn only_get(method: &Method) -> Option<Response<Body>> {
    if *method == Method::GET {
        return None;
    }
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".into());
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

async fn health(server: &ApiServer, probe: &Probe) -> Response<Body> {
    let reason = unhealthy(server, probe).await;
    if let Some(reason) = &reason {
        tracing::warn!(%reason, "serving /health false");
    }
    counter!(if reason.is_none() { HEALTH_SUCCESS } else { HEALTH_FAILURES }).increment(1);
    probe.answer(&[], reason)
}

/// Returns the reason why the node is unhealthy, if it is. The checks run in the same order as in etcd: alarms, the
/// leader, then a read.
async fn unhealthy(server: &ApiServer, probe: &Probe) -> Option<String> {
    let snapshot = server.fanout().snapshot();
    let mut failures = Vec::from_iter(unfit(server));
    failures.extend(snapshot.alarms.iter().map(|alarm| ProbeFailure::Alarm(alarm.kind)));
    failures.extend(snapshot.leader.is_none().then_some(ProbeFailure::NoLeader));
    if let Some(reason) = probe.first_reason(failures) {
        return Some(reason);
    }
    let read = read_one(server, probe.query.serializable).await;
    read.err().map(|fault| format!("RANGE ERROR:{}", fault.status().1))
}

fn unfit(server: &ApiServer) -> Option<ProbeFailure> {
    server.unfit().map(|reason| ProbeFailure::Unready(reason.into()))
}

/// Tests whether reads work by reading one local key without its value.
async fn read_one(server: &ApiServer, serializable: bool) -> Result<(), Fault> {
    if serializable {
        server.settle_for_report().await?
    } else {
        server.settle(false).await?
    }
    let Some(range) = server.fanout().scope().spans().first().cloned() else { return Ok(()) };
    server.fanout().range(RangeQuery { range, ..one_key(false) }).await?;
    Ok(())
}

/// Builds a query that returns one arbitrary key without its value or, with `count_only`, just the number of keys.
pub(crate) fn one_key(count_only: bool) -> RangeQuery {
    RangeQuery {
        range: KeyRange::all(),
        revision: None,
        limit: 1,
        sort: None,
        count_only,
        keys_only: true,
        revision_bounds: (0, 0, 0, 0),
    }
}

/// Registers the health check counters, so that they are exported from startup.
pub(crate) fn register_checks() {
    for kind in [Kind::Live, Kind::Ready] {
        for (check, status) in kind.checks().iter().flat_map(|check| [(check, "success"), (check, "error")]) {
            counter!(HEALTHCHECKS, "type" => kind.name(), "name" => check.name(), "status" => status).increment(0);
        }
    }
}

/// Runs the named checks of `/livez` or `/readyz`.
async fn run_checks(server: &ApiServer, path: &str, probe: &Probe) -> Response<Body> {
    if let Some(failure) = unfit(server) {
        // The node is alive but not ready. Skip the checks, whose reads would wait for missing data.
        return probe.answer(&[], probe.first_reason([failure]));
    }
    let mut outcomes = Vec::new();
    for check in probe.checks() {
        let (kind, name) = (probe.kind.name(), check.name());
        let outcome = run(server, check).await;
        let status = if outcome.is_ok() { "success" } else { "error" };
        gauge!(HEALTHCHECK, "type" => kind, "name" => name).set(f64::from(u8::from(outcome.is_ok())));
        counter!(HEALTHCHECKS, "type" => kind, "name" => name, "status" => status).increment(1);
        outcomes.push((check, outcome));
    }
    // A draining server should get no new work. This response signals that to kubelets and load balancers.
    let is_stopping = probe.kind == Kind::Ready && probe.only.is_none() && !*server.serving().borrow();
    let answer = probe.answer(&outcomes, is_stopping.then(|| "server stopping".into()));
    if answer.status() != StatusCode::OK {
        tracing::warn!(path, "health check failed");
    }
    answer
}

async fn run(server: &ApiServer, check: Check) -> Result<(), String> {
    let read = match check {
        Check::SerializableRead => read_one(server, true).await,
        Check::LinearizableRead => read_one(server, false).await,
        Check::DataCorruption => {
            let is_corrupt = server.fanout().snapshot().alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
            return if is_corrupt { Err("alarm activated: CORRUPT".into()) } else { Ok(()) };
        }
        Check::NonLearner => {
            let is_learner = server.write_plane().status().is_learner;
            return if is_learner { Err("not supported for learner".into()) } else { Ok(()) };
        }
    };
    read.map_err(|fault| fault.status().1.to_owned())
}

#[derive(Serialize)]
struct Version {
    etcdserver: String,
    etcdcluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    storage: Option<String>,
}

fn version(server: &ApiServer) -> Response<Body> {
    let decided = server.fanout().snapshot().cluster_version.clone();
    let reported = server.config().reported_version();
    let version = Version {
        etcdcluster: if decided.is_empty() { "not_decided".into() } else { decided },
        storage: Some(storage_version(&reported)),
        etcdserver: reported,
    };
    let body = serde_json::to_string(&version).expect("three strings are JSON");
    response(StatusCode::OK, "application/json", body)
}

/// Returns the body of `/version` for a port that has no store behind it.
#[must_use]
pub fn version_without_store(version: &str) -> String {
    let version = Version { etcdserver: version.into(), etcdcluster: version.into(), storage: None };
    serde_json::to_string(&version).expect("two strings are JSON")
}

pub(super) fn not_found() -> Response<Body> {
    plain(StatusCode::NOT_FOUND, "404 page not found\n".into())
}

pub(super) fn plain(status: StatusCode, body: String) -> Response<Body> {
    let mut response = response(status, TEXT, body);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(super) fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
