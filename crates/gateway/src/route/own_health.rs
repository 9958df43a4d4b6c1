//! The Health service of a gateway. A replica's answer would be about that replica, so a fanout that drains would make
//! clients and load balancers leave a gateway that still serves.

use std::time::Duration;

use axum::body::Body;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::Response;
use tailwater_api::grpc;
use tailwater_rpc::call::decode;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::Fault;
use tailwater_service::answer::{Chunks as _, framed, streaming};
use tailwater_service::methods::{HealthWatch, health_of};

use super::Forwarder;

/// How often a watch looks whether any replica is ready. It sees the start of a drain at once.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Serves `Health/Check` or `Health/Watch`.
pub(crate) async fn answer(forwarder: &Forwarder, method: Method, body: Body) -> Result<Response<Body>, Fault> {
    let request = decode(grpc::collect_unary(body, forwarder.message_bytes_max()).await?)?;
    if method == Method::HealthCheck {
        let health = health_of(&request, forwarder.is_ready())?;
        return Ok(streaming(stream::iter([Ok(framed(&health))])));
    }
    let mut watch = HealthWatch::of(readiness(forwarder.clone()), &request);
    Ok(streaming(stream::poll_fn(move |cx| watch.poll_chunk(cx)).map(Ok)))
}

/// Yields whether the gateway is ready: at once, and after each change.
fn readiness(forwarder: Forwarder) -> BoxStream<'static, bool> {
    let next = async |(forwarder, told): (Forwarder, Option<bool>)| {
        let mut serving = forwarder.shared.serving.subscribe();
        loop {
            let is_ready = forwarder.is_ready();
            if told != Some(is_ready) {
                return Some((is_ready, (forwarder, Some(is_ready))));
            }
            let _ = tokio::time::timeout(LOOK_EVERY, serving.changed()).await;
        }
    };
    stream::unfold((forwarder, None), next).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_watch_follows_the_replicas_and_the_drain() {
        let forwarder = Forwarder::new(1 << 20, None);
        let mut states = readiness(forwarder.clone());
        assert_eq!(states.next().await, Some(false));
        let add = async { forwarder.add_served(1, |_| Box::pin(std::future::pending())) };
        assert_eq!(tokio::join!(states.next(), add).0, Some(true));
        assert_eq!(tokio::join!(states.next(), async { forwarder.drain() }).0, Some(false));
    }
}
