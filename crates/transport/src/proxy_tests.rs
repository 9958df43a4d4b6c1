//! Tests calls through a proxy that responds on behalf of a dead server.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use hyper_util::rt::TokioIo;
use tailwater_api::origin::is_unanswered;
use tailwater_api::tenants::{LeaderRequest, Quota, QuotasRequest, leader_request, quotas_request};
use tailwater_api::write::command::Command;
use tailwater_model::{Member, MemberId, Position, Revision};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError, Request, Response};
use tailwater_state::{Answer, Applied};
use tailwater_testkit::PATIENCE;
use tailwater_tls::Door;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use crate::{
    Directory, Greeter, HashFailed, LinkConfig, PeerPort, PortInfo, Router, RouterConfig, WriteService,
    WriteServiceConfig, fetch_hash, fetch_snapshot,
};

const CLUSTER: u64 = 0xc1;
const LEADER: MemberId = MemberId(2);

/// The responses that Envoy, nginx and HAProxy send when they can't reach a server.
pub(crate) const DEAD_SERVER: [Reply; 5] = [
    Reply::Grpc(Code::Unavailable, "upstream connect error or disconnect/reset before headers"),
    Reply::Grpc(Code::Unavailable, "no healthy upstream"),
    Reply::Page(502),
    Reply::Page(503),
    Reply::Empty(504),
];

/// The response to send for every call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reply {
    /// HTTP 200 with a gRPC status.
    Grpc(Code, &'static str),
    /// An HTTP status with a web page.
    Page(u16),
    /// An HTTP status without a body.
    Empty(u16),
}

impl Reply {
    fn response(self) -> http::Response<Body> {
        let builder = http::Response::builder();
        let response = match self {
            Self::Grpc(code, text) => return Status::new(code, text).into_http(),
            Self::Page(status) => {
                builder.status(status).header("content-type", "text/html").body("<html></html>".into())
            }
            Self::Empty(status) => builder.status(status).body(Body::empty()),
        };
        response.expect("a response")
    }
}

/// Starts a server that always responds with `reply`, and returns its URL.
pub(crate) async fn serve(reply: Reply) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let service = hyper::service::service_fn(move |_| ready(Ok::<_, Infallible>(reply.response())));
            tokio::spawn(
                crate::port::builder(crate::workers::LinkTasks::default())
                    .serve_connection(TokioIo::new(socket), service)
                    .into_owned(),
            );
        }
    });
    url
}

/// A leader that counts the requests it receives. It applies commands, but loses leadership while handling the first
/// request that isn't a command.
#[derive(Default)]
struct Leader {
    calls: AtomicUsize,
}

impl Plane for Leader {
    fn propose<'a>(&'a self, _: Proposal<'a>) -> tailwater_plane::Reply<'a, Applied> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        Box::pin(ready(Ok(Applied { position: Position(1), answer: Answer::Done })))
    }

    fn ask_leader(&self, _: Request) -> tailwater_plane::Reply<'_, Response> {
        Box::pin(ready(match self.calls.fetch_add(1, Ordering::SeqCst) {
            0 => Err(ProposeError::LeaderChanged),
            _ => Ok(Response::Tenants(Box::default())),
        }))
    }

    fn status(&self) -> ConsensusStatus {
        ConsensusStatus { leader: LEADER, ..Default::default() }
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }
}

/// Starts a leader, and returns a router that tries `first_url` before the leader's real URL.
fn route_to(leader: Arc<Leader>, first_url: Option<String>) -> Router {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let directory = Arc::new(Directory::new(CLUSTER));
    let peer_urls = first_url.into_iter().chain([url]).collect();
    directory.set_members(&[Member { id: LEADER, peer_urls, ..Default::default() }]);
    let greeter = Greeter::new(LEADER, directory.clone());
    let service = WriteService::new(leader, None, greeter, WriteServiceConfig::default());
    let port = PeerPort::new(PortInfo { directory: directory.clone(), version: Arc::new(String::new) });
    tokio::spawn(port.add_service(service.into_server()).into_server().serve(listener, Door::plain()));
    Router::new(None, Greeter::new(MemberId(0), directory), RouterConfig::new(PATIENCE), Handle::current())
}

/// If an error page counted as an accepted stream, the router would send writes on that stream and never try another
/// URL.
#[tokio::test]
async fn a_write_waits_for_a_stream_that_the_leader_has_accepted() {
    for reply in DEAD_SERVER {
        let leader = Arc::new(Leader::default());
        let router = route_to(leader.clone(), Some(serve(reply).await));
        let applied = Plane::propose(&router, Proposal::internal(Command::Put(Default::default()))).await;
        assert!(applied.is_ok(), "{reply:?}: {applied:?}");
        assert_eq!(leader.calls.load(Ordering::SeqCst), 1, "{reply:?}");
    }
}

#[tokio::test]
async fn a_change_of_quotas_is_sent_once_and_a_list_of_them_is_repeated() {
    for (change, calls) in [(Some(quotas_request::Change::Set(Quota::default())), 1), (None, 2)] {
        let leader = Arc::new(Leader::default());
        let request = LeaderRequest { request: Some(leader_request::Request::Quotas(QuotasRequest { change })) };
        let answer = route_to(leader.clone(), None).ask_leader(Request::Tenants(request.into())).await;
        assert_eq!(answer.is_ok(), calls == 2, "{answer:?}");
        assert_eq!(leader.calls.load(Ordering::SeqCst), calls);
    }
}

#[tokio::test]
async fn hashes_and_snapshots_of_a_dead_server_count_as_unanswered() {
    let link = LinkConfig::default();
    for reply in DEAD_SERVER {
        let url = serve(reply).await;
        let hash = fetch_hash(&url, CLUSTER, Revision(0), PATIENCE, &link).await.expect_err("no hash");
        let snapshot = fetch_snapshot(&url, CLUSTER, &link).await.expect_err("no snapshot");
        for failed in [hash, snapshot] {
            assert!(matches!(&failed, HashFailed::Failed(status) if is_unanswered(status)), "{reply:?}: {failed}");
        }
    }
}
