//! Asks who answers on a new connection. The questions carry no credentials or secrets, and need no leader.

use axum::body::Body;
use http::{Request, Response};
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

/// Sends a health check as a forwarded call. A replica answers that with its ID, history and position.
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
    match (history.zip(id), verdict) {
        (Some((HistoryId(0), _)), _) => Err("it has no data yet".to_owned()),
        (Some((history, id)), _) => Ok(Responder::Replica { history, id }),
        // A replica answers health checks even while it isn't ready.
        (None, Verdict::Unready) => Ok(Responder::Gateway),
        (None, Verdict::Unimplemented) => Ok(Responder::Other),
        (None, _) => {
            ended.map_err(|fault| format!("a health check failed with {:?}", fault.status().1))?;
            Ok(Responder::Other)
        }
    }
}

async fn send(connection: &Connection, request: Request<Body>) -> Result<Response<Body>, Unanswered> {
    let answer = connection.open_call().send(request, Pace::Replica).await;
    answer.map_err(|why| if connection.reserve().is_some() { why } else { Unanswered::NoRoom })
}

/// Returns an error's text, for use within another message.
pub(super) fn reason(fault: &Fault) -> String {
    fault.status().1.trim_start_matches(OWN_PREFIX).to_owned()
}
