//! Asks who answers on a new connection. The questions carry no credentials or secrets, and need no leader.

use axum::body::Body;
use http::{Request, Response};
use serde::Deserialize;
use tailwater_api::errors::OWN_PREFIX;
use tailwater_model::HistoryId;
use tailwater_rpc::answers::Answers;
use tailwater_rpc::node_header;
use tailwater_rpc::position::{POSITION, POSITION_MIN, Place};
use tailwater_rpc::status::Fault;
use tailwater_rpc::verdict::Verdict;

use super::channel::{Connection, Pace, health_check};
use super::expected::Responder;
use super::unanswered::Unanswered;

const STATUS_BYTES_MAX: usize = 4 << 20;

/// The parts of `/status` that identify a node.
#[derive(Deserialize)]
struct Status {
    node: Node,
}

#[derive(Deserialize)]
struct Node {
    id: String,
    cluster_id: String,
    roles: Vec<String>,
}

/// Sends a health check as a forwarded call. Replicas of every release answer that with their history and position.
///
/// # Errors
/// Says why nobody has answered.
pub(super) async fn ask(connection: &Connection) -> Result<Responder, String> {
    let mut request = health_check();
    request.headers_mut().insert(POSITION_MIN, Place::default().to_header());
    node_header::ask(request.headers_mut());
    let response = send(connection, request).await.map_err(|why| reason(&why.fault()))?;
    if !response.status().is_success() {
        return Err(format!("a proxy answered with HTTP {}", response.status()));
    }
    let history = response.headers().get(POSITION).and_then(Place::parse).map(|place| place.history);
    let id = node_header::told(response.headers());
    let verdict = Verdict::of(&response);
    // The connection may allow only one stream, so read this one to its end.
    let ended = async { Answers::of(response)?.end().await }.await;
    match (history, verdict) {
        (Some(HistoryId(0)), _) => Err("it has no data yet".to_owned()),
        (Some(history), _) => Ok(Responder::Replica { history, id }),
        // A replica answers health checks even while it isn't ready.
        (None, Verdict::Unready) => Ok(Responder::Gateway),
        (None, Verdict::OtherCell) => Ok(read_status(connection).await.unwrap_or(Responder::SomeCell)),
        (None, Verdict::Unimplemented) => Ok(Responder::Other),
        (None, _) => {
            ended.map_err(|fault| format!("a health check failed with {:?}", fault.status().1))?;
            Ok(read_status(connection).await.unwrap_or(Responder::Other))
        }
    }
}

async fn read_status(connection: &Connection) -> Option<Responder> {
    let response = send(connection, Request::get("/status").body(Body::empty()).ok()?).await.ok()?;
    let page = axum::body::to_bytes(response.into_body(), STATUS_BYTES_MAX).await.ok()?;
    let Status { node } = serde_json::from_slice(&page).ok()?;
    if node.roles == ["gateway"] {
        return Some(Responder::Gateway);
    }
    let [cluster_id, id] = [node.cluster_id, node.id].map(|hex| u64::from_str_radix(&hex, 16).ok());
    Some(Responder::OlderReplica { cluster_id: cluster_id?, id: id? })
}

async fn send(connection: &Connection, request: Request<Body>) -> Result<Response<Body>, Unanswered> {
    let answer = connection.open_call().send(request, Pace::Replica).await;
    answer.map_err(|why| if connection.reserve().is_some() { why } else { Unanswered::NoRoom })
}

/// Returns an error's text, for use within another message.
pub(super) fn reason(fault: &Fault) -> String {
    fault.status().1.trim_start_matches(OWN_PREFIX).to_owned()
}
