//! Says when a new connection has [arrived](crate::clients::arrivals): with its first answer, not counting a login.

use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use tailwater_http2::Call;

use super::WATCH_PATH;
use crate::clients::arrivals::Arrived;

/// A crowd's logins end together, and only then does its work begin.
const LOGIN_PATH: &str = "/etcdserverpb.Auth/Authenticate";

/// Serves a call using `answer`.
pub(super) fn serve(
    request: Request<Body>,
    arrived: &Arrived,
    answer: impl FnOnce(Request<Body>) -> Call<Body>,
) -> Call<Body> {
    if arrived.is_set() || request.uri().path() == LOGIN_PATH {
        return answer(request);
    }
    let is_watch = request.uri().path() == WATCH_PATH;
    let answer = answer(request);
    let arrived = arrived.clone();
    Box::pin(async move {
        let response = answer.await;
        // A watch stream gets its headers before any request is read. A refusal has only headers.
        if !is_watch || response.headers().contains_key(tailwater_api::grpc::STATUS) {
            arrived.set();
            return response;
        }
        let on_frame = move |frame| {
            arrived.set();
            frame
        };
        response.map(|body| Body::new(body.map_frame(on_frame)))
    })
}
