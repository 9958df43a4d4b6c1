//! Tests nodes beside a peer whose release is too old. A mock describes itself as such a peer would.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use tailwater_api::peer::comparison_client::ComparisonClient;
use tailwater_api::peer::{Hello, LogHistory};
use tailwater_api::tail::{self, tail_client::TailClient};
use tailwater_testkit::{PATIENCE, free_port, wait_until};
use tailwater_transport::{LinkConfig, PeerPort, PortServer, fetch_report};
use tonic::body::Body;

use crate::cluster::{Cluster, kill};
use crate::support::Server;

const REFUSAL: &str = "m1 runs 0.5.0, but the new release works only beside 0.6.0 or later. Upgrade all nodes to 0.6.0 \
                       first, or stop all nodes before you start the new release";

/// Answers every call of the tail's service with one description.
#[derive(Clone)]
struct Described(tail::DescribeResponse);

impl tonic::server::NamedService for Described {
    const NAME: &'static str = "tailwater.tail.v1.Tail";
}

impl tower::Service<http::Request<Body>> for Described {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let description = self.0.clone();
        let describe = tower::service_fn(move |_: tonic::Request<tail::DescribeRequest>| {
            std::future::ready(Ok::<_, tonic::Status>(tonic::Response::new(description.clone())))
        });
        Box::pin(async move {
            let codec = tonic_prost::ProstCodec::<tail::DescribeResponse, tail::DescribeRequest>::default();
            Ok(tonic::server::Grpc::new(codec).unary(describe, request).await)
        })
    }
}

fn m1(id: u64, cluster_id: u64, release: &str) -> tail::Node {
    let roles = vec!["consensus".into()];
    tail::Node { id, cluster_id, name: "m1".into(), roles, version: release.into(), ready: true, ..Default::default() }
}

/// Serves `node` at `url`, in a cluster whose members have these peer URLs.
fn mock(url: &str, node: tail::Node, peer_urls: &[Vec<String>]) -> PortServer {
    let members = peer_urls.iter().map(|urls| tail::Member { peer_urls: urls.clone(), ..Default::default() });
    let members = Some(tail::Members { members: members.collect() });
    let described = Described(tail::DescribeResponse { self_: Some(node), members, ..Default::default() });
    let listener = std::net::TcpListener::bind(url.trim_start_matches("http://")).unwrap();
    listener.set_nonblocking(true).unwrap();
    let server = PeerPort::without_group("a mock").add_service(described).into_server();
    tokio::spawn(server.clone().serve(listener, tailwater_tls::Door::plain()));
    server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_fanout_or_gateway_exits_beside_an_old_member() {
    let mut cluster = Cluster::new();
    let url = cluster.peer_urls[1][0].clone();
    let _old = mock(&url, m1(1, 7, "0.5.0"), &cluster.peer_urls);
    let mut member = cluster.start(2, &[]);
    assert_eq!(member.wait().code(), Some(1), "{}", member.log());
    assert!(member.log().contains(REFUSAL), "{}", member.log());
    assert!(!cluster.data(2).join("IDENTITY").exists());

    let home = tempfile::tempdir().unwrap();
    for role in ["fanout", "gateway"] {
        let port = free_port();
        let own = format!("http://127.0.0.1:{port}");
        let line =
            format!("serve --roles={role} --upstream={url} --listen-client-urls={own} --advertise-client-urls={own}");
        let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let mut node = Server::spawn(port, home.path().join(role), &arguments);
        assert_eq!(node.wait().code(), Some(1), "{}", node.log());
        assert!(node.log().contains(REFUSAL), "{}", node.log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_members_refuse_an_old_peer_and_go_on() {
    let mut cluster = Cluster::new();
    let mut servers = [0, 1, 2].map(|at| cluster.start(at, &[]));
    servers.iter_mut().for_each(Server::wait_ready);
    let [url, other] = [1, 2].map(|at| cluster.peer_urls[at][0].clone());
    let link = LinkConfig::default();
    let from = fetch_report(&url, 0, PATIENCE, &link).await.unwrap().node;
    let to = fetch_report(&other, 0, PATIENCE, &link).await.unwrap().node;
    let (id, cluster_id) = (from.id.0, from.cluster_id);
    kill(&mut servers[1]);

    // An old release of another cluster at that address stops no start.
    let stranger = mock(&url, m1(id + 1, cluster_id + 1, "0.5.0"), &[]);
    kill(&mut servers[0]);
    servers[0] = cluster.start(0, &[]);
    servers[0].wait_ready();
    stranger.stop(PATIENCE).await;

    wait_until("the port is free", || std::net::TcpListener::bind(url.trim_start_matches("http://")).is_ok());
    let _old = mock(&url, m1(id, cluster_id, "0.5.0"), &cluster.peer_urls);
    let channel = tailwater_transport::connect(&other, &link).await.unwrap();
    let hello = Hello { protocol_version: 1, cluster_id, from: id, to: to.id.0, ..Default::default() };
    let question = LogHistory { hello: Some(hello), ..Default::default() };
    let refusal = ComparisonClient::new(channel.clone()).compare(question).await.unwrap_err();
    assert_eq!(refusal.message(), REFUSAL);

    let mut source = TailClient::new(channel);
    let reader = Some(m1(id, cluster_id, "0.5.0"));
    let follow = tail::FollowRequest { protocol_version: 1, cluster_id, reader, ..Default::default() };
    assert_eq!(source.follow(follow).await.unwrap_err().message(), REFUSAL);
    let without_level = tail::DescribeRequest { protocol_version: 1, cluster_id, ..Default::default() };
    let refusal = source.describe(without_level).await.unwrap_err();
    assert!(refusal.message().starts_with("the node at 127.0.0.1 runs 0.2.0 or earlier"), "{refusal}");

    let problems = fetch_report(&other, 0, PATIENCE, &link).await.unwrap().node.problems;
    assert!(problems.iter().any(|it| it.kind == "old-peer" && it.detail.contains(REFUSAL)), "{problems:?}");
    wait_until("a write", || servers[2].command("put key value").is_ok());
}
