//! The single entry point for requests. A gRPC call takes three steps:
//!
//! 1. [`Sender`] reads who has sent it, and checks what its headers claim.
//! 2. [`way`] decides who serves it: this node, a replica, or the cells that hold its keys.
//! 3. The call takes that way. A plain put goes to `call_here` in `service/rpc.rs`. The crate's doc follows it from
//!    there to the raft log.
//!
//! The files of the first two steps list all that a client can't make a node believe. Later code takes these
//! claims only from the [`Sender`] that they have checked.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use tailwater_fanout::TextMemory;
use tailwater_rpc::call::{self, Answering, Input, refusal};
use tailwater_rpc::call_notes::{self, TAKES_NOTES};
use tailwater_rpc::cors::AccessControl;
use tailwater_rpc::methods::Method;
use tailwater_rpc::origin::peer_of;
use tailwater_rpc::request_id::{self, TAKES_IDS};
use tailwater_rpc::sender::{Sender, name_sender};
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::verdict::UNREADY;
use tailwater_rpc::{inflate, json, node_header, routing_header};
use tailwater_service::server::ApiServer;
use tailwater_service::server::stall::Interrupted;
use tailwater_service::server::tenants::take_note;

use crate::route::{Forwarder, LaterWrite, Routes, member_list, own_health};
use way::{GatewayWay, Way};

mod way;

impl ApiServer {
    /// Serves one client request. An HTTP/2 request with gRPC's content type is a gRPC call. Anything else is plain
    /// HTTP.
    pub async fn serve(&self, request: Request<Body>) -> Response<Body> {
        self.serve_from(peer_of(request.extensions()), request).await
    }

    /// Like [`ApiServer::serve`], for a connection from `peer`.
    pub async fn serve_from(&self, peer: SocketAddr, request: Request<Body>) -> Response<Body> {
        if !call::is_grpc(request.headers()) || request.version() != http::Version::HTTP_2 {
            return Box::pin(tailwater_service::http::serve(self, request)).await;
        }
        if inflate::names_encoding(request.headers()) {
            let serve = |request| self.serve_from(peer, request);
            return Box::pin(inflating(request, self.config().message_bytes_max(), serve)).await;
        }
        let (mut head, mut body) = request.into_parts();
        let method = match method_of(&head) {
            Ok(method) => method,
            Err(_) if head.uri.path() == call_notes::PATH => return Box::pin(self.serve_note(peer, head, body)).await,
            Err(refused) => return *refused,
        };
        let sender = self.read_sender(&mut head, peer);
        let way = self.way_of(method, &sender);

        let listed_urls = self.members().listed_urls().filter(|_| member_list::claim(method, &mut head.headers));
        let write = match self.watch_router(&way).filter(|_| !sender.is_forwarded()) {
            Some(router) => router.watching_connections().on_call(peer, method, &mut body).await,
            None => None,
        };
        let response = match way {
            Way::Here => {
                let mut response = self.call_here(&sender, method, &head, Input::Unread(body)).await;
                match response.extensions_mut().remove().filter(|_| !sender.is_forwarded()) {
                    None => response,
                    // The disk has stalled while the call waited, and the call had no effect.
                    Some(Interrupted(message)) => {
                        Box::pin(self.call_in_stall(peer, method, head, call::with_prefix(&message).into())).await
                    }
                }
            }
            Way::Routed => self.call_routed(&sender, method, &head, body).await,
            Way::Probe => Box::pin(self.answer_probe(&sender, &head, body)).await,
            Way::Cells(routes) => self.call_cells(routes, peer, method, &mut head, body).await,
            Way::Replica(forwarder) => Box::pin(self.call_replica(forwarder, peer, method, head, body)).await,
            Way::Stall => Box::pin(self.call_in_stall(peer, method, head, body)).await,
            Way::Refused(fault) => refusal(&fault),
        };
        match listed_urls {
            Some(urls) => Box::pin(member_list::complete(response, urls, &sender)).await,
            None => LaterWrite::observe(write, response),
        }
    }

    /// Serves one HTTP request on a listener that only offers metrics and health checks.
    pub async fn serve_metrics(&self, request: Request<Body>) -> Response<Body> {
        let (head, _) = request.into_parts();
        tailwater_service::http::serve_metrics(self, &head.method, &head.uri).await
    }

    /// Serves a call that this process's forwarder has chosen this node for.
    pub(crate) async fn serve_own_forwarder(&self, method: Method, mut head: Parts, body: Body) -> Response<Body> {
        let (sender, checked) = {
            let snapshot = self.fanout().peek();
            let sender = Sender::own_forwarder(&mut head, snapshot.cells.as_deref());
            (sender, way::check_routing(&sender, snapshot.cells.as_deref()))
        };
        match checked {
            Err(fault) => refusal(&fault),
            Ok(()) if sender.routed().is_some() => self.call_routed(&sender, method, &head, body).await,
            Ok(()) => self.call_here(&sender, method, &head, Input::Unread(body)).await,
        }
    }

    async fn serve_note(&self, peer: SocketAddr, mut head: Parts, body: Body) -> Response<Body> {
        let sender = self.read_sender(&mut head, peer);
        let has_auth = self.fanout().peek().auth.enabled;
        match way::check_note(&sender, has_auth) {
            Ok(()) => take_note(self, sender, head, body).await,
            Err(fault) => refusal(&fault),
        }
    }

    fn read_sender(&self, head: &mut Parts, peer: SocketAddr) -> Sender {
        Sender::read(head, peer, self.name_key(), self.fanout().peek().cells.as_deref())
    }

    fn way_of(&self, method: Method, sender: &Sender) -> Way<'_> {
        let snapshot = self.fanout().peek();
        let node = way::Node {
            table: snapshot.cells.as_deref(),
            routes: self.routes(),
            forwarder: self.forwarder(),
            is_stalled: self.stall().is_on(),
            has_auth: snapshot.auth.enabled,
        };
        way::at_server(method, sender, node)
    }

    /// Returns the forwarder that routes this node's watches, if any does. A member routes them only with cells or in a
    /// stall, both through its own cell's forwarder.
    fn watch_router(&self, way: &Way<'_>) -> Option<Forwarder> {
        match way {
            Way::Here | Way::Replica(_) => self.forwarder().cloned(),
            Way::Cells(_) | Way::Stall => self.stall_forwarder(),
            Way::Routed | Way::Probe | Way::Refused(_) => None,
        }
    }

    /// Serves a call with a valid routing header. The node that has routed it learns this cell's revision and table.
    async fn call_routed(&self, sender: &Sender, method: Method, head: &Parts, body: Body) -> Response<Body> {
        if let Some(routing) = sender.routed() {
            self.seen().raise(routing.floor);
        }
        let mut response = self.call_here(sender, method, head, Input::Unread(body)).await;
        routing_header::tell(response.headers_mut(), self.current_header().revision, self.table_changes());
        response
    }

    async fn answer_probe(&self, sender: &Sender, head: &Parts, body: Body) -> Response<Body> {
        let mut response = self.call_here(sender, Method::HealthCheck, head, Input::Unread(body)).await;
        node_header::tell(response.headers_mut(), self.config().member_id);
        response.headers_mut().insert(TAKES_NOTES, HeaderValue::from_static("true"));
        if self.write_plane().settler().is_some() {
            response.headers_mut().insert(TAKES_IDS, HeaderValue::from_static(request_id::EVERYWHERE));
        }
        response
    }

    async fn call_cells(
        &self,
        routes: Arc<Routes>,
        peer: SocketAddr,
        method: Method,
        head: &mut Parts,
        body: Body,
    ) -> Response<Body> {
        name_sender(head, peer);
        self.token_uses().on_forwarded(&head.headers);
        let response = routes.route(method, head, body).await.unwrap_or_else(|fault| refusal(&fault));
        self.highest_term().apply(method, response)
    }

    async fn call_replica(
        &self,
        forwarder: &Forwarder,
        peer: SocketAddr,
        method: Method,
        mut head: Parts,
        body: Body,
    ) -> Response<Body> {
        self.add_token_for_certificate(&mut head);
        let response = forwarder.serve(peer, method, head, body).await;
        self.highest_term().apply(method, response)
    }

    async fn call_in_stall(&self, peer: SocketAddr, method: Method, head: Parts, body: Body) -> Response<Body> {
        let Some(forwarder) = self.stall_forwarder() else { return refusal(&Fault::disk_stalls()) };
        let response = forwarder.serve(peer, method, head, body).await;
        self.highest_term().apply(method, response)
    }
}

impl Forwarder {
    /// Serves one gRPC call.
    pub async fn call(&self, request: Request<Body>) -> Response<Body> {
        self.call_from(peer_of(request.extensions()), request).await
    }

    /// Like [`Forwarder::call`], for the client at `peer`.
    pub async fn call_from(&self, peer: SocketAddr, request: Request<Body>) -> Response<Body> {
        if inflate::names_encoding(request.headers()) {
            let serve = |request| self.call_from(peer, request);
            return Box::pin(inflating(request, self.message_bytes_max(), serve)).await;
        }
        let (mut head, mut body) = request.into_parts();
        let method = match method_of(&head) {
            Ok(method) => method,
            Err(refused) => return *refused,
        };
        // A gateway has no secret of its own, so it believes nothing.
        let sender = Sender::unproven(&head.headers, peer);
        let way = way::at_gateway(method, &sender, self.unready_fault(method, &sender, &head.headers));

        let listed_urls = self.listed_urls().filter(|_| member_list::claim(method, &mut head.headers));
        let write = match way {
            GatewayWay::PassOn => self.watching_connections().on_call(peer, method, &mut body).await,
            _ => None,
        };
        let response = match way {
            GatewayWay::PassOn => self.serve(peer, method, head, body).await,
            GatewayWay::Queue => Box::pin(self.serve_queue_call(peer, method, head, body)).await,
            GatewayWay::OwnHealth => {
                Box::pin(own_health::answer(self, method, body)).await.unwrap_or_else(|fault| refusal(&fault))
            }
            GatewayWay::Loop => refuse_forwarded(),
            GatewayWay::Refused(fault) => refusal(&fault),
        };
        let response = self.highest_term().apply(method, response);
        match listed_urls {
            Some(urls) => Box::pin(member_list::complete(response, urls, &sender)).await,
            None => LaterWrite::observe(write, response),
        }
    }

    /// Serves a request to the JSON API.
    ///
    /// # Errors
    /// Returns the request unhandled if its path isn't part of the JSON API.
    #[expect(clippy::result_large_err, reason = "the signature is released, and a response is nearly as large")]
    pub async fn call_json(
        &self,
        request: Request<Body>,
        access: &AccessControl,
    ) -> Result<Response<Body>, Request<Body>> {
        if !json::is_json(request.uri().path()) {
            return Err(request);
        }
        let forwarder = self.clone();
        let call = |request| -> Answering { Box::pin(async move { forwarder.call(request).await }) };
        let serve = |request| json::serve(request, self.message_bytes_max(), TextMemory::uncounted, call);
        Ok(access.guard(request, serve).await)
    }
}

/// Answers a call that another node meant for a replica.
fn refuse_forwarded() -> Response<Body> {
    let text = "tailwater: a gateway answers at a replica's address; check the replica's --advertise-client-urls";
    let mut response = refusal(&Fault::Other(Code::Unavailable, text.to_owned()));
    // This lets the sender try another replica, even for a write.
    response.headers_mut().insert(UNREADY, HeaderValue::from_static("true"));
    response
}

/// Returns a call's method, or the error response if the call is invalid. The checks run in the same order as in
/// grpc-go.
fn method_of(head: &Parts) -> Result<Method, Box<Response<Body>>> {
    if head.method != http::Method::POST {
        return Err(call::not_post(head).into());
    }
    Method::find(head.uri.path()).map_err(|text| match call::timeout(&head.headers) {
        Ok(_) => refusal(&Fault::Other(Code::Unimplemented, text)).into(),
        Err(reason) => call::malformed_timeout(&reason).into(),
    })
}

/// Serves a call that specifies an encoding. `serve` gets the decompressed request.
async fn inflating<F: Future<Output = Response<Body>>>(
    request: Request<Body>,
    message_bytes_max: usize,
    serve: impl FnOnce(Request<Body>) -> F,
) -> Response<Body> {
    let mut response = match inflate::inflated(request, message_bytes_max) {
        Ok(request) => serve(request).await,
        Err(fault) => refusal(&fault),
    };
    inflate::tell(response.headers_mut());
    response
}

#[cfg(test)]
mod tests;
