//! Keeps callers without a credential away from the peer port, once the node's clients need one.
//!
//! A credential is a certificate that only nodes have, a member's [pass](crate::pass), or a connection from this
//! machine. The stream of any other caller is checked again at each frame, so it ends when auth is enabled. See
//! docs/internals/design/0040-peer-credentials.md.

mod access;
mod callers;
mod confirmed;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::{Body as _, Frame};
use parking_lot::Mutex;
use tailwater_api::grpc::trailers;
use tokio::runtime::Handle;
use tonic::Status;
use tower::ServiceExt as _;

use self::access::Access;
use self::callers::Callers;
use self::confirmed::Confirmed;
use crate::LinkConfig;
use crate::listener::is_local;
use crate::pass::Pass;
use crate::port::{is_call, not_found};

/// The start of each refusal's text. Its code is UNAVAILABLE, so that callers try other nodes, and try again.
pub const NO_CREDENTIAL: &str = "tailwater: the peer port needs a credential";
const STARTING: &str = "tailwater: this node is starting, and doesn't know yet whether auth is on";
const FOLLOW: &str = "/tailwater.tail.v1.Tail/Follow";

/// How long a call with a pass, or an open stream, waits for the members' answers.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for any other call. This is shorter than the callers' timeouts, so that they get to see the refusal.
const SHORT_PATIENCE: Duration = Duration::from_millis(500);
/// The least time between two questions to one member, for a caller with a pass and for any other.
const PAUSE: Duration = Duration::from_millis(200);
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// How long the members of a cell count as registered after [`Guard::expect_cell`].
const EXPECTED_FOR: Duration = Duration::from_secs(120);

/// What a [`Guard`] needs to know about its node.
pub trait GuardedNode: Send + Sync {
    /// Returns what the node's clients need, as far as it knows. This is called for each frame, so it must be quick.
    fn clients_need(&self) -> ClientsNeed;

    /// Whether the node has enough of the state to know whether auth is on. This must be quick too.
    fn knows_auth(&self) -> bool;

    /// Returns who can have a certificate that the peer port accepts.
    fn certificate_holders(&self) -> Holders;

    /// Returns the peer URLs of the members of all cells.
    fn registered(&self) -> Vec<Registered>;

    /// Returns the URLs at which members dial this node.
    fn own_urls(&self) -> Vec<String>;

    /// Returns the text of a refusal, which follows [`NO_CREDENTIAL`] and a comma.
    fn explain(&self, lack: Lack) -> String;
}

/// What a node's clients must show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientsNeed {
    /// Anyone may do anything.
    Nothing,
    /// Anyone with a certificate may do anything.
    Certificate,
    /// Auth is on, or only some names are allowed.
    More,
}

/// Who can have a certain kind of certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holders {
    /// Only nodes.
    Nodes,
    /// Clients too.
    Clients,
}

/// Why a caller is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// It has no certificate.
    Certificate,
    /// A client could have its certificate.
    NodeCertificate,
    /// It has a pass, but no member has confirmed that.
    Confirmation,
}

/// A member's peer URL.
#[derive(Clone, Debug)]
pub struct Registered {
    /// The ID of the member's cell.
    pub cluster_id: u64,
    /// The URL.
    pub url: String,
}

/// The addresses of a few callers that have lately come without a credential.
#[derive(Debug)]
pub struct Strangers {
    /// Those that are refused.
    pub refused: Vec<IpAddr>,
    /// Fanouts that follow the tail for now, but have no credential that would do with auth on.
    pub following: Vec<IpAddr>,
}

/// The guard of one node's peer port. Clones share state.
#[derive(Clone)]
pub struct Guard(Arc<Shared>);

struct Shared {
    node: Box<dyn GuardedNode>,
    confirmed: Confirmed,
    /// The cluster ID of each expected URL, and when it was last named.
    expected: Mutex<BTreeMap<String, (u64, Instant)>>,
    refused: Mutex<Callers>,
    following: Mutex<Callers>,
}

/// A connection whose calls need a check.
#[derive(Clone)]
pub(crate) struct Visitor {
    guard: Guard,
    address: IpAddr,
    has_certificate: bool,
}

/// The extension of a request that its service must refuse.
#[derive(Clone)]
pub(crate) struct Refused(pub(crate) Status);

/// One call of a [`Visitor`].
struct Call {
    visitor: Visitor,
    access: Access,
    is_follow: bool,
    /// The digest of the caller's pass.
    digest: Option<Bytes>,
    /// Whether a member has confirmed the pass. That holds until the call ends.
    is_confirmed: AtomicBool,
}

impl Guard {
    /// Creates a guard that asks the members over `link`, on `runtime`.
    pub fn new(node: impl GuardedNode + 'static, link: LinkConfig, runtime: Handle) -> Self {
        Self(Arc::new(Shared {
            node: Box::new(node),
            confirmed: Confirmed::new(link, runtime),
            expected: Mutex::default(),
            refused: Mutex::default(),
            following: Mutex::default(),
        }))
    }

    /// Lets in the members of a cell for a while, although the table of cells may not have it.
    pub fn expect_cell(&self, cluster_id: u64, peer_urls: &[String]) {
        self.0.expected.lock().extend(peer_urls.iter().map(|url| (url.clone(), (cluster_id, Instant::now()))));
    }

    /// Whether the port is open because a member runs a release whose own port is open.
    #[must_use]
    pub fn has_unguarded_member(&self) -> bool {
        self.0.confirmed.has_unguarded_member()
    }

    /// Forgets former members, and checks whether members have been upgraded. Call this about once a second.
    pub fn review(&self) -> Strangers {
        self.0.confirmed.set_urls(&self.registered());
        if self.has_unguarded_member() {
            self.ask_members(PAUSE);
        }
        let now = Instant::now();
        Strangers { refused: self.0.refused.lock().list(now), following: self.0.following.lock().list(now) }
    }

    /// Returns `None` if the connection itself is a credential. `has_certificate` says that one was verified.
    pub(crate) fn visitor(&self, remote: SocketAddr, has_certificate: bool) -> Option<Visitor> {
        let is_trusted = is_local(remote) || has_certificate && self.0.node.certificate_holders() == Holders::Nodes;
        (!is_trusted).then(|| Visitor { guard: self.clone(), address: remote.ip(), has_certificate })
    }

    fn registered(&self) -> Vec<Registered> {
        let mut registered = self.0.node.registered();
        let mut expected = self.0.expected.lock();
        expected.retain(|_, (_, named)| named.elapsed() < EXPECTED_FOR);
        for (url, (cluster_id, _)) in expected.iter() {
            registered.push(Registered { cluster_id: *cluster_id, url: url.clone() });
        }
        registered
    }

    fn ask_members(&self, pause: Duration) {
        self.0.confirmed.set_urls(&self.registered());
        self.0.confirmed.ask(&self.0.node.own_urls(), pause);
    }
}

impl Visitor {
    /// Passes a request to `router`, or refuses it.
    pub(crate) async fn serve(self, mut request: Request<Body>, router: Router) -> Response<Body> {
        let route = async |request| router.oneshot(request).await.unwrap_or_else(|never| match never {});
        let access = Access::of(&request);
        if access == Access::Open {
            return route(request).await;
        }
        // Every path that isn't open is a method, so this answers a browser or a probe as etcd does.
        if !is_call(&request) {
            return not_found(request).await;
        }
        let digest = Pass::read(request.headers()).map(|pass| pass.digest());
        let patience = if digest.is_some() { PATIENCE } else { SHORT_PATIENCE };
        let is_follow = request.uri().path() == FOLLOW;
        let call = Arc::new(Call { visitor: self, access, is_follow, digest, is_confirmed: AtomicBool::new(false) });
        match call.admit(patience).await {
            Ok(()) if call.is_confirmed.load(Ordering::Relaxed) => route(request).await,
            Ok(()) => {
                // A request fails with an error, and a response with trailers.
                let request = request.map(|body| call.checking(body, |refusal| Err(axum::Error::new(refusal))));
                route(request).await.map(|body| call.checking(body, |refusal| Ok(Frame::trailers(ending(&refusal)))))
            }
            Err(refusal) if access == Access::RaftGreeting => {
                request.extensions_mut().insert(Refused(refusal));
                route(request).await
            }
            Err(refusal) => refusal.into_http(),
        }
    }
}

impl Call {
    /// Holds back each frame of `body` until the caller is admitted. `refuse` gives what comes in its place otherwise.
    fn checking(self: &Arc<Self>, body: Body, refuse: fn(Status) -> Result<Frame<Bytes>, axum::Error>) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let call = self.clone();
        Body::new(StreamBody::new(BodyStream::new(body).then(move |frame| {
            let call = call.clone();
            async move { call.admit(PATIENCE).await.map_or_else(refuse, |()| frame) }
        })))
    }

    /// Returns at once if the caller may go on. Otherwise asks the members, and waits up to `patience` for that.
    async fn admit(&self, patience: Duration) -> Result<(), Status> {
        if self.is_admitted() || Box::pin(tokio::time::timeout(patience, self.admitted())).await.is_ok() {
            if self.is_follow {
                self.visitor.guard.0.following.lock().note(self.visitor.address, Instant::now());
            }
            return Ok(());
        }
        Err(self.refuse())
    }

    async fn admitted(&self) {
        let guard = &self.visitor.guard;
        let mut answers = guard.0.confirmed.answers();
        while !self.is_admitted() {
            guard.ask_members(if self.digest.is_some() { PAUSE } else { LONG_PAUSE });
            tokio::time::timeout(PAUSE / 2, answers.changed()).await.ok();
        }
    }

    fn is_admitted(&self) -> bool {
        let Shared { node, confirmed, .. } = &*self.visitor.guard.0;
        if self.is_confirmed.load(Ordering::Relaxed) {
            return true;
        }
        if (self.access != Access::Closed || node.knows_auth()) && self.has_rights_of_root() {
            return true;
        }
        let is_confirmed = self.digest.as_ref().is_some_and(|digest| confirmed.knows(digest));
        self.is_confirmed.fetch_or(is_confirmed, Ordering::Relaxed);
        is_confirmed || confirmed.has_unguarded_member()
    }

    /// Whether this caller could read and change everything on the client port anyway.
    fn has_rights_of_root(&self) -> bool {
        match self.visitor.guard.0.node.clients_need() {
            ClientsNeed::Nothing => true,
            ClientsNeed::Certificate => self.visitor.has_certificate,
            ClientsNeed::More => false,
        }
    }

    fn refuse(&self) -> Status {
        if self.has_rights_of_root() {
            return Status::unavailable(STARTING);
        }
        let Visitor { guard, address, has_certificate } = &self.visitor;
        guard.0.refused.lock().note(*address, Instant::now());
        let lack = match (&self.digest, has_certificate) {
            (Some(_), _) => Lack::Confirmation,
            (None, true) => Lack::NodeCertificate,
            (None, false) => Lack::Certificate,
        };
        Status::unavailable(format!("{NO_CREDENTIAL}, {}", guard.0.node.explain(lack)))
    }
}

fn ending(refusal: &Status) -> HeaderMap {
    trailers(refusal.code() as i32, refusal.message())
}

#[cfg(test)]
mod tests;
