//! Calls that a node makes on a client's behalf. Elections and locks are built on them.
//!
//! They carry the client's credentials and take the same path as any other call, so they are checked, routed and
//! forwarded in the same way.
//!
//! A call may wait for longer than its token lasts. So, like a running watch, it needs the token only to begin. Its later
//! steps carry the user's name instead, which nodes [pass on](tailwater_rpc::forwarded) as they do a certificate's.

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderMap, Request, header, request};
use prost::Message;
use tailwater_rpc::answers::Answers;
use tailwater_rpc::call::{Answering, TIMEOUT, call_of, requires_leader, with_prefix};
use tailwater_rpc::identity::{PROXIED, PeerIdentity, TOKEN, certificate_name};
use tailwater_rpc::methods::Method;
use tailwater_rpc::origin::ShownCertificate;
use tailwater_rpc::position::POSITION_MIN;
use tailwater_rpc::routing_header;
use tailwater_rpc::status::Fault;
use tailwater_state::ROOT;

/// The node that makes the calls.
pub trait Node: Send + Sync {
    /// Serves a call as if the client had sent it.
    fn answer(self: Arc<Self>, call: Request<Body>) -> Answering;

    /// Whether this node is stopping.
    fn is_draining(&self) -> bool;

    /// Whether a call that waits should go on at another node.
    fn gives_up_calls(&self) -> bool {
        self.is_draining()
    }
}

/// Makes calls on behalf of a client.
#[derive(Clone)]
pub struct Caller {
    node: Arc<dyn Node>,
    headers: HeaderMap,
    extensions: http::Extensions,
    /// The user whom the credentials identified when the call arrived. Empty if there was none.
    user: Arc<str>,
    /// The name in the client's certificate. Empty if there is none.
    certificate: Arc<str>,
}

impl Caller {
    /// Creates a caller for the client that sent the given request, whose credentials are those of `user`.
    pub fn of(node: Arc<dyn Node>, head: &request::Parts, user: &str) -> Self {
        let mut headers = head.headers.clone();
        // These headers describe the original call, not its client.
        for name in [header::CONTENT_LENGTH, TIMEOUT, POSITION_MIN, routing_header::ROUTING_HEADER] {
            headers.remove(name);
        }
        let shown = head.extensions.get().map(|ShownCertificate(name)| name.clone());
        let certificate = shown.or_else(|| certificate_name(head)).unwrap_or_default();
        Self { node, headers, extensions: head.extensions.clone(), user: user.into(), certificate }
    }

    /// Returns the caller for the steps after one that has accepted the credentials. Only the user's current
    /// permissions matter for them.
    pub(crate) fn admitted(&self) -> Self {
        if self.user.is_empty() { self.clone() } else { self.named(self.user.clone()) }
    }

    /// Returns a caller that may undo the call's own write, after its user has lost the permission.
    pub(crate) fn as_root(&self) -> Self {
        self.named(ROOT.into())
    }

    fn named(&self, user: Arc<str>) -> Self {
        let mut named = self.clone();
        for name in [TOKEN, header::AUTHORIZATION, PROXIED] {
            named.headers.remove(name);
        }
        named.extensions.insert(PeerIdentity { common_name: Some(user) });
        named.extensions.insert(ShownCertificate(self.certificate.clone()));
        named
    }

    /// Whether this node is stopping.
    pub(crate) fn is_draining(&self) -> bool {
        self.node.is_draining()
    }

    /// Whether the client must go on at another node.
    pub(crate) fn is_given_up(&self) -> bool {
        self.node.gives_up_calls()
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
        Answers::of(self.node.clone().answer(call).await)
    }
}
