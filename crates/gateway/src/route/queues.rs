//! Runs the Lock and Election services on a gateway.
//!
//! Their methods only make txns, reads and watches with the client's credentials, and those outlive a replica. So a
//! waiting call keeps its key and its lease, and no replica cleans up after it.
//!
//! A replica still audits and counts the call itself, from the gateway's [`notes`]. If none takes them, the whole call
//! is forwarded.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::ready;

use axum::body::Body;
use futures_util::{FutureExt as _, stream};
use http::request::Parts;
use http::{Request, Response};
use tailwater_api::grpc;
use tailwater_rpc::call::{self, Answering, refusal, with_prefix};
use tailwater_rpc::methods::{Kind, Method};
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::verdict::Verdict;
use tailwater_service::answer::{Answer, streaming};
use tailwater_service::caller::{Caller, Node};
use tailwater_service::queue;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{Forwarder, headers};

mod notes;

use notes::Notes;

/// The way into a gateway, which the steps of a lock or an election take too.
type Enter = fn(Forwarder, SocketAddr, Request<Body>) -> Answering;

/// Makes the calls of one client call. It lives until the clean-up and the last note have been sent.
struct ForClient {
    forwarder: Forwarder,
    enter: Enter,
    peer: SocketAddr,
    _is_busy: oneshot::Sender<()>,
}

impl Forwarder {
    /// Serves a method that [uses a queue](Method::uses_queue), for the client at `peer`.
    pub(crate) async fn serve_queue_call(
        &self,
        enter: Enter,
        peer: SocketAddr,
        method: Method,
        head: Parts,
        body: Body,
    ) -> Response<Body> {
        let deadline = match call::timeout(&head.headers) {
            Ok(limit) => limit.map(|limit| Instant::now() + limit),
            Err(reason) => return call::malformed_timeout(&reason),
        };
        let (is_busy, finished) = oneshot::channel();
        let node = Arc::new(ForClient { forwarder: self.clone(), enter, peer, _is_busy: is_busy });
        let answer = within(deadline, node.run(method, head, body, deadline).boxed()).await;
        // A gateway that stops exits as soon as its clients have their answers, so the clean-up must come first.
        if answer.is_err() && self.shared.is_draining.load(Ordering::SeqCst) {
            finished.await.ok();
        }
        answer.unwrap_or_else(|fault| refusal(&fault))
    }
}

impl ForClient {
    async fn run(
        self: Arc<Self>,
        method: Method,
        head: Parts,
        body: Body,
        deadline: Option<Instant>,
    ) -> Result<Response<Body>, Fault> {
        headers::check_size(&head.headers)?;
        let message = grpc::collect_unary(body, self.forwarder.message_bytes_max()).await?;
        let Some(mut begun) = Notes::new(self.clone(), method, &head, message.clone()).begin(deadline).await else {
            return Ok(self.forwarder.serve(self.peer, method, head, with_prefix(&message).into()).await);
        };
        let answer = queue::serve(&Caller::of(self, &head, begun.user()), method, message, as_gateway).await;
        begun.end_with(&answer);
        Ok(respond(answer?, deadline.filter(|_| method.kind() != Kind::Unary)))
    }
}

impl Node for ForClient {
    fn answer(self: Arc<Self>, call: Request<Body>) -> Answering {
        (self.enter)(self.forwarder.clone(), self.peer, call)
    }

    fn is_draining(&self) -> bool {
        self.forwarder.shared.is_draining.load(Ordering::SeqCst)
    }

    fn gives_up_calls(&self) -> bool {
        !*self.forwarder.shared.serving.borrow()
    }
}

/// Converts an error as a member does, unless it is about a node. Clients know by its code to try another gateway.
fn as_gateway(fault: Fault) -> Fault {
    match Verdict::of(&refusal(&fault)) {
        Verdict::Elsewhere | Verdict::BadSignature | Verdict::OtherCell => fault,
        _ => queue::as_client(fault),
    }
}

async fn within<T>(deadline: Option<Instant>, step: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
    match deadline {
        Some(deadline) => timeout_at(deadline, step).await.unwrap_or(Err(Fault::DeadlineExceeded)),
        None => step.await,
    }
}

fn respond(mut answer: Answer, deadline: Option<Instant>) -> Response<Body> {
    let mut deadline = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
    streaming(stream::poll_fn(move |cx| {
        if deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
            return Some(Err(Fault::DeadlineExceeded)).into();
        }
        match ready!(answer.poll_chunk(cx)) {
            Ok(chunk) => Some(Ok(chunk)),
            Err((0, _)) => None,
            Err((code, text)) => Some(Err(Fault::Other(Code::from_number(code), text))),
        }
        .into()
    }))
}
