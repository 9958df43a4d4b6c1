//! The HTTP paths of `etcd grpc-proxy`: `/metrics` is etcd's page, and the proxy's own pages are under `/proxy/`.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Request, StatusCode};
use tailwater_config::Config;
use tailwater_http2::Call;
use tailwater_transport::{LinkConfig, TextClient};

use crate::responses::{TEXT, response};

/// Prometheus gives up after this long by default.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct ProxyPages {
    /// Always the same member of etcd, because the counters of different members would jump.
    url: String,
    client: TextClient,
}

impl ProxyPages {
    /// Returns `None` unless this process runs as etcd's gRPC proxy.
    pub(super) fn of(config: &Config) -> Option<Self> {
        let url = config.follow.urls.first().filter(|_| config.follow.is_proxy)?.clone();
        Some(Self { url, client: TextClient::new(&LinkConfig::for_client_urls(config.follow.tls.clone())) })
    }

    /// Answers a request for etcd's metrics. A request for one of the proxy's own pages gets that page's usual path.
    pub(super) fn route(self: &Arc<Self>, request: &mut Request<Body>) -> Option<Call<Body>> {
        match request.uri().path() {
            "/metrics" => Some(self.clone().etcd_metrics()),
            "/proxy/metrics" | "/proxy/health" => {
                let mut parts = request.uri().clone().into_parts();
                parts.path_and_query = parts.path_and_query?.as_str().strip_prefix("/proxy")?.parse().ok();
                *request.uri_mut() = parts.try_into().ok()?;
                None
            }
            _ => None,
        }
    }

    fn etcd_metrics(self: Arc<Self>) -> Call<Body> {
        Box::pin(async move {
            match self.client.fetch(&self.url, "/metrics", FETCH_TIMEOUT).await {
                Ok(page) => response(StatusCode::OK, "text/plain; version=0.0.4", page),
                Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
            }
        })
    }
}
