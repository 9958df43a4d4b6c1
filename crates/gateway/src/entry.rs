//! The single entry point for requests. A gRPC call is parsed once, and is then served here, forwarded to a replica, or
//! routed to the cells that hold its keys.

use std::net::SocketAddr;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use tailwater_api::errors::BAD_SIGNATURE;
use tailwater_fanout::TextMemory;
use tailwater_plane::route::Step;

use crate::route::{Forwarder, LaterWrite, member_list, own_health};
use crate::service::stall::Interrupted;
use crate::service::tenants::take_note;
use crate::wire::call;
use crate::wire::call::{Answering, Input, refusal};
use crate::wire::call_notes::{self, TAKES_NOTES};
use crate::wire::forwarded::SIGNATURE;
use crate::wire::methods::Method;
use crate::wire::origin::{JsonCertificate, Origin, Via, name_peer, peer_of};
use crate::wire::position::POSITION_MIN;
use crate::wire::request_id::{self, TAKES_IDS};
use crate::wire::routing_header::ROUTING_HEADER;
use crate::wire::status::{Code, Fault};
use crate::wire::verdict::UNREADY;
use crate::wire::{headers, inflate, json, node_header};
use crate::{AccessControl, Gateway};

impl Gateway {
    /// Serves one client request. An HTTP/2 request with gRPC's content type is a gRPC call. Anything else is plain
    /// HTTP.
    pub async fn serve(&self, request: Request<Body>) -> Response<Body> {
        self.serve_from(peer_of(request.extensions()), request).await
    }

    /// Like [`Gateway::serve`], for a connection from `peer`.
    pub async fn serve_from(&self, peer: SocketAddr, request: Request<Body>) -> Response<Body> {
        if !call::is_grpc(request.headers()) || request.version() != http::Version::HTTP_2 {
            return Box::pin(crate::service::http::serve(self, request)).await;
        }
        if inflate::names_encoding(request.headers()) {
            let serve = |request| self.serve_from(peer, request);
            return Box::pin(inflating(request, self.config().message_bytes_max(), serve)).await;
        }
        let (mut head, mut body) = request.into_parts();
        let method = match method_of(&head) {
            Ok(method) => method,
            Err(_) if head.uri.path() == call_notes::PATH => return Box::pin(take_note(self, head, body)).await,
            Err(refused) => return *refused,
        };
        if let Some(urls) = self.client_urls()
            && member_list::claim(method, &mut head.headers)
        {
            let response = Box::pin(self.serve_from(peer, Request::from_parts(head, body))).await;
            return Box::pin(member_list::complete(response, urls)).await;
        }
        let is_forwarded = headers::has(&head.headers, &POSITION_MIN);
        let is_from_node = is_forwarded && self.name_key().is_some_and(|key| key.is_from_node(&head.headers));
        let origin = if is_from_node { Origin::named(&head.headers) } else { Origin { peer, via: Via::Direct } };
        if is_forwarded && let Err(fault) = request_id::accept(&mut head, self.name_key()) {
            return refusal(&fault);
        }
        if !is_from_node && head.extensions.get::<Step>().is_some() {
            return refusal(&Fault::Other(Code::Unavailable, BAD_SIGNATURE.to_owned()));
        }
        if method == Method::HealthCheck && headers::has(&head.headers, &node_header::NODE) {
            let mut response = Box::pin(self.call_here(origin, method, &head, Input::Unread(body))).await;
            node_header::tell(response.headers_mut(), self.config().member_id);
            response.headers_mut().insert(TAKES_NOTES, HeaderValue::from_static("true"));
            if self.write_plane().settler().is_some() {
                response.headers_mut().insert(TAKES_IDS, HeaderValue::from_static(request_id::EVERYWHERE));
            }
            return response;
        }
        if headers::has(&head.headers, &SIGNATURE)
            && let Err(fault) = self.accept_signed_name(method, &mut head)
        {
            return refusal(&fault);
        }
        if headers::has(&head.headers, &ROUTING_HEADER) {
            return self.call_forwarded(origin, method, head, body).await;
        }
        let routes = self.routes();
        // A member routes watches only with cells or in a stall, both through its own cell's forwarder.
        let watch_router = match self.forwarder() {
            None if routes.is_some() || self.stall().is_on() => self.stall_forwarder(),
            forwarder => forwarder.cloned(),
        };
        let write = match &watch_router {
            Some(router) => router.watching_connections().on_call(peer, method, &mut body).await,
            None => None,
        };
        let response = match (routes, self.forwarder()) {
            // Refuse a call that was forwarded without a routing header, because its sender doesn't have the table of
            // cells. Such a node sends no revision floors, so its clients could see revisions go backwards.
            (Some(_), _) if is_forwarded => return refusal(&Fault::other_cell()),
            (Some(routes), _) => {
                name_peer(&mut head.headers, peer);
                JsonCertificate::pass_on(&mut head);
                routes.route(method, &head, body).await.unwrap_or_else(|fault| refusal(&fault))
            }
            // Never forward a call that has already been forwarded, because that could cause a loop.
            (None, Some(forwarder)) if !is_forwarded && method.is_routed_by_keys() => {
                self.add_token_for_certificate(&mut head);
                Box::pin(forwarder.serve(peer, method, head, body)).await
            }
            (None, _) if self.stall().is_on() && !is_forwarded && !method.is_about_the_node() => {
                Box::pin(self.forward_in_stall(peer, method, head, body)).await
            }
            (None, _) => {
                let mut response = self.call_here(origin, method, &head, Input::Unread(body)).await;
                let Some(Interrupted(message)) = response.extensions_mut().remove().filter(|_| !is_forwarded) else {
                    return LaterWrite::observe(write, response);
                };
                Box::pin(self.forward_in_stall(peer, method, head, call::with_prefix(&message).into())).await
            }
        };
        self.highest_term().apply(method, LaterWrite::observe(write, response))
    }

    /// Serves one HTTP request on a listener that only offers metrics and health checks.
    pub async fn serve_metrics(&self, request: Request<Body>) -> Response<Body> {
        let (head, _) = request.into_parts();
        crate::service::http::serve_metrics(self, &head.method, &head.uri).await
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
            Ok(_) if headers::has(&head.headers, &POSITION_MIN) => return refuse_forwarded(),
            Ok(method @ (Method::HealthCheck | Method::HealthWatch)) => {
                return Box::pin(own_health::answer(self, method, body)).await.unwrap_or_else(|fault| refusal(&fault));
            }
            Ok(method) => method,
            Err(refused) => return *refused,
        };
        if let Some(fault) = self.unready_fault(method, &head.headers) {
            return refusal(&fault);
        }
        if let Some(urls) = self.client_urls()
            && member_list::claim(method, &mut head.headers)
        {
            let response = Box::pin(self.call_from(peer, Request::from_parts(head, body))).await;
            return Box::pin(member_list::complete(response, urls)).await;
        }
        let write = self.watching_connections().on_call(peer, method, &mut body).await;
        let response = if method.uses_queue() {
            Box::pin(self.serve_queue_call(peer, method, head, body)).await
        } else {
            self.serve(peer, method, head, body).await
        };
        self.highest_term().apply(method, LaterWrite::observe(write, response))
    }

    /// Serves a request to the JSON API.
    ///
    /// # Errors
    /// Returns the request unhandled if its path isn't part of the JSON API.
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

/// Answers a call that another node meant for a replica. Passing it on could return it to that node, or to this one.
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
