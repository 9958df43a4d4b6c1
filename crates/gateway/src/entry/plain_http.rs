//! Requests that are not gRPC. One to the JSON API becomes a call, which enters the node like any other.

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{HeaderName, Request, Response, StatusCode};
use tailwater_fanout::TextMemory;
use tailwater_rpc::cors::AccessControl;
use tailwater_rpc::identity::PeerIdentity;
use tailwater_rpc::json;
use tailwater_rpc::origin::peer_of;
use tailwater_rpc::plain::{behind_body, plain};

use super::Entry;
use crate::route::Forwarder;

/// A JSON client sends this header to indicate that it doesn't expect certificate authentication.
const IGNORE_CERTIFICATE: HeaderName = HeaderName::from_static("tailwater-ignore-certificate");

impl Entry {
    pub(super) async fn serve_http(&self, request: Request<Body>) -> Response<Body> {
        if let Some(refused) = self.refuse_named(&request) {
            return behind_body(request, refused).await;
        }
        self.server().config().access.guard(request, |request| self.serve_path(request)).await
    }

    async fn serve_path(&self, request: Request<Body>) -> Response<Body> {
        let server = self.server();
        if !self.is_json(&request) {
            return server.serve_plain(request.method().clone(), request.uri().clone()).await;
        }
        let entry = self.clone();
        let call = |request: Request<Body>| entry.serve(peer_of(request.extensions()), request);
        json::serve(request, server.config().message_bytes_max(), || server.fanout().text_memory(), call).await
    }

    fn is_json(&self, request: &Request<Body>) -> bool {
        self.server().config().json_gateway && json::is_json(request.uri().path())
    }

    /// Rejects a JSON request whose client certificate names a user, as etcd does. The JSON API only authenticates by
    /// token, even with [`IGNORE_CERTIFICATE`], because browsers send certificates automatically.
    fn refuse_named(&self, request: &Request<Body>) -> Option<Response<Body>> {
        let peer = request.extensions().get::<PeerIdentity>()?;
        peer.common_name.as_ref().filter(|_| !request.headers().contains_key(IGNORE_CERTIFICATE))?;
        let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
        let is_refused = self.is_json(request) && self.server().fanout().peek().auth.enabled;
        is_refused.then(|| plain(StatusCode::BAD_REQUEST, text.to_owned()))
    }
}

impl Forwarder {
    /// Serves a request whose path [is part of the JSON API](json::is_json).
    pub fn call_json<'a>(&'a self, request: Request<Body>, access: &'a AccessControl) -> BoxFuture<'a, Response<Body>> {
        let forwarder = self.clone();
        let call = |request: Request<Body>| forwarder.call(peer_of(request.extensions()), request);
        let serve = |request| json::serve(request, self.message_bytes_max(), TextMemory::uncounted, call);
        Box::pin(access.guard(request, serve))
    }
}
