//! The single entry point for requests. A gRPC call takes three steps:
//!
//! 1. [`Sender`] reads who has sent it, and checks what its headers claim.
//! 2. [`way`] decides who serves it: this node, a replica, or the cells that hold its keys.
//! 3. The call takes that way. A plain put goes to [`ApiServer::call_here`].
//!
//! The files of the first two steps list all that a client can't make a node believe. Later code takes these
//! claims only from the [`Sender`] that they have checked.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use tailwater_rpc::call::{self, Answering, Input, refusal};
use tailwater_rpc::call_notes::{self, TAKES_NOTES};
use tailwater_rpc::methods::Method;
use tailwater_rpc::origin::peer_of;
use tailwater_rpc::request_id::{self, PASSES_IDS, TAKES_IDS};
use tailwater_rpc::sender::{Sender, name_sender};
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::verdict::UNREADY;
use tailwater_rpc::{inflate, node_header};
use tailwater_service::caller::Node;
use tailwater_service::server::stall::Interrupted;
use tailwater_service::server::tenants::take_note;
use tailwater_service::server::{ApiServer, OwnNode, ServerParts};
use tailwater_tls::ClientTls;

use crate::route::{Cells, Forwarder, LaterWrite, Routes, member_list, own_health};
use way::{GatewayWay, Way};

mod plain_http;
mod stalled_member;
mod way;

/// The way into a member or fanout. It owns the API server, and what passes calls on to other nodes. Clones share their
/// state.
#[derive(Clone)]
pub struct Entry {
    shared: Arc<Shared>,
}

struct Shared {
    server: ApiServer,
    /// Set if this fanout holds only some prefixes.
    forwarder: Option<Forwarder>,
    cells: Cells,
}

impl Entry {
    /// Creates the entry and its API server. A fanout that holds only some prefixes needs a `forwarder` for the other
    /// keys. Without one, `tls` is used for the https: URLs of other nodes.
    ///
    /// # Panics
    /// If the auth settings are invalid, or the forwarder belongs to another entry.
    #[must_use]
    pub fn new(parts: ServerParts, forwarder: Option<Forwarder>, tls: Option<ClientTls>) -> Self {
        let shared = Arc::new_cyclic(|own_node: &Weak<Shared>| {
            let token_uses = forwarder.as_ref().map(|forwarder| forwarder.token_uses().clone()).unwrap_or_default();
            let server = ApiServer::new(parts, own_node.clone(), token_uses);
            let cells = Cells::beside(&server, forwarder.clone(), tls);
            Shared { server, forwarder, cells }
        });
        Self { shared }
    }

    /// Returns the server, which runs the calls that stay on this node.
    #[must_use]
    pub fn server(&self) -> &ApiServer {
        &self.shared.server
    }

    /// Returns what routes the calls once the cluster has several cells. The node must [run](Cells::run) it.
    #[must_use]
    pub fn cells(&self) -> &Cells {
        &self.shared.cells
    }

    /// Serves one request of the client at `peer`. An HTTP/2 request with gRPC's content type is a gRPC call. Anything
    /// else is plain HTTP.
    pub fn serve(self, peer: SocketAddr, request: Request<Body>) -> Answering {
        boxed(|| async move { self.route(peer, request).await })
    }

    async fn route(&self, peer: SocketAddr, request: Request<Body>) -> Response<Body> {
        let server = self.server();
        if !call::is_grpc(request.headers()) || request.version() != http::Version::HTTP_2 {
            return Box::pin(self.serve_http(request)).await;
        }
        if inflate::names_encoding(request.headers()) {
            let serve = |request| self.route(peer, request);
            return Box::pin(inflating(request, server.config().message_bytes_max(), serve)).await;
        }
        let (mut head, mut body) = request.into_parts();
        let method = match method_of(&head) {
            Ok(method) => method,
            Err(_) if head.uri.path() == call_notes::PATH => return Box::pin(self.serve_note(peer, head, body)).await,
            Err(refused) => return *refused,
        };
        let sender = self.read_sender(&mut head, peer);
        let way = self.way_of(method, &sender);

        let listed_urls = server.members().listed_urls().filter(|_| member_list::claim(method, &mut head.headers));
        let write = match self.watch_router(&way).filter(|_| !sender.is_forwarded()) {
            Some(router) => router.watching_connections().on_call(peer, method, &mut body).await,
            None => None,
        };
        let response = match way {
            Way::Here => {
                let mut response = server.call_here(&sender, method, &head, Input::Unread(body)).await;
                match response.extensions_mut().remove().filter(|_| !sender.is_forwarded()) {
                    None => response,
                    // The disk has stalled while the call waited, and the call had no effect.
                    Some(Interrupted(message)) => {
                        Box::pin(self.call_in_stall(peer, method, head, call::with_prefix(&message).into())).await
                    }
                }
            }
            Way::Routed => server.call_routed(&sender, method, &head, body).await,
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

    async fn serve_note(&self, peer: SocketAddr, mut head: Parts, body: Body) -> Response<Body> {
        let sender = self.read_sender(&mut head, peer);
        let has_auth = self.server().fanout().peek().auth.enabled;
        match way::check_note(&sender, has_auth) {
            Ok(()) => take_note(self.server(), sender, head, body).await,
            Err(fault) => refusal(&fault),
        }
    }

    fn read_sender(&self, head: &mut Parts, peer: SocketAddr) -> Sender {
        Sender::read(head, peer, self.server().name_key(), self.server().fanout().peek().cells.as_deref())
    }

    fn way_of(&self, method: Method, sender: &Sender) -> Way<'_> {
        let snapshot = self.server().fanout().peek();
        let node = way::Node {
            table: snapshot.cells.as_deref(),
            routes: self.cells().current_routes(),
            forwarder: self.shared.forwarder.as_ref(),
            is_stalled: self.server().stall().is_on(),
            has_auth: snapshot.auth.enabled,
        };
        way::at_server(method, sender, node)
    }

    /// Returns the forwarder that routes this node's watches, if any does. A member routes them only with cells or in a
    /// stall, both through its own cell's forwarder.
    fn watch_router(&self, way: &Way<'_>) -> Option<Forwarder> {
        match way {
            Way::Here | Way::Replica(_) => self.shared.forwarder.clone(),
            Way::Cells(_) | Way::Stall => Some(self.stall_forwarder().clone()),
            Way::Routed | Way::Probe | Way::Refused(_) => None,
        }
    }

    async fn answer_probe(&self, sender: &Sender, head: &Parts, body: Body) -> Response<Body> {
        let mut response = self.server().call_here(sender, Method::HealthCheck, head, Input::Unread(body)).await;
        node_header::tell(response.headers_mut(), self.server().config().member_id);
        response.headers_mut().insert(TAKES_NOTES, HeaderValue::from_static("true"));
        if self.server().write_plane().handles_ids() {
            response.headers_mut().insert(TAKES_IDS, HeaderValue::from_static(request_id::EVERYWHERE));
        }
        if self.server().write_plane().passes_ids() {
            response.headers_mut().insert(PASSES_IDS, HeaderValue::from_static("true"));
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
        self.server().token_uses().on_forwarded(&head.headers);
        let response = routes.route(method, head, body).await.unwrap_or_else(|fault| refusal(&fault));
        self.server().highest_term().apply(method, response)
    }

    async fn call_replica(
        &self,
        forwarder: &Forwarder,
        peer: SocketAddr,
        method: Method,
        head: Parts,
        body: Body,
    ) -> Response<Body> {
        let response = forwarder.serve(peer, method, head, body).await;
        self.server().highest_term().apply(method, response)
    }

    async fn call_in_stall(&self, peer: SocketAddr, method: Method, head: Parts, body: Body) -> Response<Body> {
        let response = self.stall_forwarder().serve(peer, method, head, body).await;
        self.server().highest_term().apply(method, response)
    }
}

impl Node for Shared {
    fn answer(self: Arc<Self>, call: Request<Body>) -> Answering {
        Entry { shared: self }.serve(peer_of(call.extensions()), call)
    }

    fn is_draining(&self) -> bool {
        self.server.is_draining()
    }
}

impl OwnNode for Shared {
    fn check_routes_to<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(self.cells.check_routes_to(name))
    }
}

impl Forwarder {
    /// Serves one gRPC call of the client at `peer`. This is the way into a gateway.
    pub fn call(self, peer: SocketAddr, request: Request<Body>) -> Answering {
        boxed(|| async move { self.route(peer, request).await })
    }

    async fn route(&self, peer: SocketAddr, request: Request<Body>) -> Response<Body> {
        if inflate::names_encoding(request.headers()) {
            let serve = |request| self.route(peer, request);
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
            GatewayWay::Queue => Box::pin(self.serve_queue_call(Self::call, peer, method, head, body)).await,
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
}

/// Like `Box::pin`, but allocates before creating the future. The compiler can then build the call's state in place
/// instead of copying several kilobytes.
///
/// The ways in return such a box, because an `async fn` would be compiled again in each crate that awaits it.
fn boxed<F: Future<Output = Response<Body>> + Send + 'static>(start: impl FnOnce() -> F) -> Answering {
    Box::<F>::into_pin(Box::write(Box::new_uninit(), start()))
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
