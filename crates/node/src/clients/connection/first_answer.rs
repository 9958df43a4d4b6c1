//! Says when a new connection has [arrived](crate::clients::arrivals): with its first answer or event.
//!
//! Logging in and creating watches are still part of the arrival, because they are most of the work that a crowd brings.

use axum::body::{Body, Bytes};
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::Frame;
use prost::Message as _;
use tailwater_api::etcdserverpb::WatchResponse;
use tailwater_api::grpc::{self, FrameDecoder};
use tailwater_http2::Call;

use super::WATCH_PATH;
use crate::clients::arrivals::Arrived;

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
        if !is_watch || response.headers().contains_key(grpc::STATUS) {
            arrived.set();
            return response;
        }
        let on_frame = move |frame: Frame<Bytes>| {
            if !arrived.is_set() {
                let is_created = frame.data_ref().and_then(first_response).is_some_and(|response| response.created);
                if is_created { arrived.not_yet() } else { arrived.set() }
            }
            frame
        };
        response.map(|body| Body::new(body.map_frame(on_frame)))
    })
}

/// Returns `None` if the data holds only a part of a response.
fn first_response(data: &Bytes) -> Option<WatchResponse> {
    let mut decoder = FrameDecoder::new(data.len());
    decoder.push(data.clone());
    WatchResponse::decode(decoder.next_message().ok()??).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn arrives(path: &str, created: bool) -> bool {
        let message = WatchResponse { created, ..Default::default() }.encode_to_vec();
        let mut data = Vec::new();
        grpc::put_prefix(&mut data, message.len());
        data.extend(message);
        let arrived = Arrived::default();
        let request = Request::post(path).body(Body::empty()).expect("a valid path");
        let response = serve(request, &arrived, |_| Box::pin(async { http::Response::new(data.into()) })).await;
        response.into_body().collect().await.expect("a whole body");
        arrived.is_set()
    }

    #[tokio::test]
    async fn any_answer_ends_the_arrival_but_a_login_or_a_created_watch() {
        assert!(arrives("/livez", false).await && arrives(WATCH_PATH, false).await);
        assert!(!arrives(LOGIN_PATH, false).await && !arrives(WATCH_PATH, true).await);
    }
}
