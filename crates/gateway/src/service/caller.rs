//! Calls that a node makes on a client's behalf. Elections, locks and the JSON API are built on them.
//!
//! They carry the client's credentials and take the same path as any other call, so they are checked, routed and
//! forwarded in the same way.

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderMap, Request, header, request};
use prost::Message;

use crate::ApiServer;
use crate::wire::answers::Answers;
use crate::wire::call::{Answering, TIMEOUT, call_of, requires_leader, with_prefix};
use crate::wire::methods::Method;
use crate::wire::position::POSITION_MIN;
use crate::wire::routing_header;
use crate::wire::status::Fault;

/// The node that makes the calls.
pub(crate) trait Node: Send + Sync {
    /// Serves a call as if the client had sent it.
    fn answer(&self, call: Request<Body>) -> Answering;

    /// Whether this node is stopping.
    fn is_draining(&self) -> bool;
}

/// Makes calls on behalf of a client.
#[derive(Clone)]
pub(crate) struct Caller {
    node: Arc<dyn Node>,
    headers: HeaderMap,
    extensions: http::Extensions,
}

impl Caller {
    /// Creates a caller for the client that sent the given request.
    pub(crate) fn of(node: Arc<dyn Node>, head: &request::Parts) -> Self {
        let mut headers = head.headers.clone();
        // These headers describe the original call, not its client.
        for name in [header::CONTENT_LENGTH, TIMEOUT, POSITION_MIN, routing_header::ROUTING_HEADER] {
            headers.remove(name);
        }
        Self { node, headers, extensions: head.extensions.clone() }
    }

    /// Whether this node is stopping, so that the client must go on at another one.
    pub(crate) fn is_draining(&self) -> bool {
        self.node.is_draining()
    }

    /// Whether the client would rather get an error than wait without a leader.
    pub(crate) fn requires_leader(&self) -> bool {
        requires_leader(&self.headers)
    }

    /// Makes a unary call and waits for the response.
    ///
    /// # Errors
    /// Fails if the called method returns an error.
    pub(crate) async fn unary<A: Message + Default>(&self, method: Method, request: &impl Message) -> Result<A, Fault> {
        self.stream(method, request).await?.only().await
    }

    /// Makes a call and returns its response stream.
    ///
    /// # Errors
    /// Fails if the called method returns an error immediately.
    pub(crate) async fn stream(&self, method: Method, request: &impl Message) -> Result<Answers, Fault> {
        let mut call = call_of(method.path(), with_prefix(&request.encode_to_vec()).into());
        call.headers_mut().extend(self.headers.clone());
        *call.extensions_mut() = self.extensions.clone();
        Answers::of(self.node.answer(call).await)
    }
}

impl Node for ApiServer {
    fn answer(&self, call: Request<Body>) -> Answering {
        answer(self.clone(), call)
    }

    fn is_draining(&self) -> bool {
        self.is_draining()
    }
}

/// Serves a call. The future is boxed because calls can recurse.
pub(crate) fn answer(server: ApiServer, call: Request<Body>) -> Answering {
    Box::pin(async move { server.serve(call).await })
}
