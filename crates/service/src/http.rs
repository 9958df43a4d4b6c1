//! Health, version and metrics over plain HTTP, on the client port and on `--listen-metrics-urls`.

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use metrics::{counter, gauge};
use serde::Serialize;
use tailwater_fanout::RangeQuery;
use tailwater_model::{Alarm, AlarmKind, KeyRange};
use tailwater_rpc::clean_path;
use tailwater_rpc::cors::OverTls;
use tailwater_rpc::plain::{not_found, plain, response};
use tailwater_rpc::status::Fault;
use tailwater_state::Auth;

use crate::auth::Credentials;
use crate::config::storage_version;
use crate::metrics::{
    ALARMS, HEALTH_FAILURES, HEALTH_SUCCESS, HEALTHCHECK, HEALTHCHECKS, tell_cluster_version, tell_whether_ready,
};
use crate::probe::{Check, Kind, Probe, ProbeFailure};
use crate::server::ApiServer;

const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

impl ApiServer {
    /// Serves the version, the metrics and the health checks on a client port.
    pub fn serve_plain(&self, method: Method, uri: Uri) -> BoxFuture<'_, Response<Body>> {
        if uri.path() == "/version" {
            return Box::pin(std::future::ready(only_get(&method).unwrap_or_else(|| version(self))));
        }
        self.serve_metrics(method, uri)
    }

    /// Serves the metrics and the health checks, which are all that `--listen-metrics-urls` offers.
    pub fn serve_metrics(&self, method: Method, uri: Uri) -> BoxFuture<'_, Response<Body>> {
        Box::pin(async move { report(self, &method, &uri).await })
    }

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

async fn report(server: &ApiServer, method: &Method, uri: &Uri) -> Response<Body> {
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
fn one_key(count_only: bool) -> RangeQuery {
    RangeQuery { count_only, keys_only: true, ..RangeQuery::first(KeyRange::all(), None, 1) }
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

/// Updates the gauges that are sampled on demand. Called before the metrics are rendered.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; 2^53 is beyond what they show")]
fn refresh_gauges(server: &ApiServer) {
    let status = server.write_plane().status();
    let snapshot = server.fanout().snapshot();
    let config = server.config();
    let flag = |is_set: bool| f64::from(u8::from(is_set));
    tell_whether_ready(server.unfit().is_none() && *server.serving().borrow());
    gauge!("etcd_server_has_leader").set(flag(status.leader.0 != 0));
    gauge!("etcd_server_is_leader").set(flag(status.leader.0 == config.member_id));
    gauge!("etcd_server_is_learner").set(flag(status.is_learner));
    gauge!("etcd_server_proposals_committed_total").set(status.committed as f64);
    gauge!("etcd_server_proposals_applied_total").set(status.applied.0 as f64);
    gauge!("etcd_server_quota_backend_bytes").set(server.quota_bytes() as f64);
    gauge!("etcd_mvcc_db_total_size_in_bytes").set(status.disk_bytes as f64);
    gauge!("etcd_mvcc_db_total_size_in_use_in_bytes").set(status.disk_bytes_in_use as f64);
    gauge!("etcd_debugging_mvcc_current_revision").set(snapshot.cursor.revision.0 as f64);
    gauge!("etcd_debugging_mvcc_compact_revision").set(snapshot.compacted.0 as f64);
    gauge!("etcd_server_version", "server_version" => config.reported_version()).set(1.0);
    gauge!("etcd_server_id", "server_id" => format!("{:x}", config.member_id)).set(1.0);
    gauge!("etcd_debugging_auth_revision").set(snapshot.auth.revision as f64);
    if let Ok(keys) = server.fanout().range_here(one_key(true)) {
        gauge!("etcd_debugging_mvcc_keys_total").set(keys.count as f64);
    }
    for member in &snapshot.members {
        for (kind, name) in [(AlarmKind::NoSpace, "NOSPACE"), (AlarmKind::Corrupt, "CORRUPT")] {
            let is_raised = snapshot.alarms.contains(&Alarm { member: member.id, kind });
            let id = format!("{:x}", member.id.0);
            gauge!(ALARMS, "server_id" => id, "alarm_type" => name).set(flag(is_raised));
        }
    }
    tell_cluster_version(&snapshot.cluster_version);
}
