//! What clients see when a member stops or dies.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{time_limit, wait_until};
use tokio_stream::StreamExt as _;

use crate::cluster::{Cluster, kill};
use crate::support::Server;

/// Returns three members, the leader first.
pub(crate) fn started(cluster: &mut Cluster, flags: &[&str]) -> [Server; 3] {
    let mut servers = [0, 1, 2].map(|at| cluster.start(at, flags));
    for server in &mut servers {
        server.wait_ready();
    }
    let leads = |server: &Server| server.find_metric("etcd_server_is_leader") == Some(1.0);
    wait_until("a member leads", || servers.iter().any(leads));
    servers.sort_by_cached_key(|server| !leads(server));
    servers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_draining_node_closes_its_port_and_ends_keepalive_streams() {
    let server = Server::start(&["--drain-grace=10m"]);
    let mut leases = pb::lease_client::LeaseClient::new(server.channel().await);
    leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
    // A stream that hasn't had its first renewal keeps the process running.
    let _unused = leases.lease_keep_alive(tokio_stream::pending()).await.unwrap();
    let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 7 }).chain(tokio_stream::pending());
    let mut answers = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    assert_eq!(answers.message().await.unwrap().unwrap().ttl, 600);
    server.signal("TERM");
    assert_eq!(answers.message().await.unwrap_err().message(), "etcdserver: server stopped");
    wait_until("the port is closed", || TcpStream::connect(("127.0.0.1", server.port)).is_err());
}

#[test]
fn a_killed_leader_loses_no_write_and_catches_up_after_its_restart() {
    let (mut cluster, home) = (Cluster::new(), tempfile::tempdir().unwrap());
    let [mut leader, others @ ..] = started(&mut cluster, &[]);
    wait_until("a write succeeds", || leader.command("put key/1 before").is_ok());
    kill(&mut leader);
    wait_until("writes resume", || others[0].command("put key/2 after").is_ok());
    let restarted = leader.again(home.path().join("log"));
    for server in others.iter().chain([&restarted]) {
        let mut listed = None;
        wait_until("a read succeeds", || {
            listed = server.command("get --prefix key/").ok();
            listed.is_some()
        });
        assert_eq!(Vec::from_iter(listed.unwrap().lines()), ["key/1", "before", "key/2", "after"]);
    }
}

#[test]
fn the_end_of_the_leaders_connections_begins_an_election_unless_that_is_turned_off() {
    for is_early in [true, false] {
        let mut cluster = Cluster::new();
        let flags = ["--election-timeout=2000", &format!("--early-election={is_early}")];
        let [mut leader, others @ ..] = started(&mut cluster, &flags);
        kill(&mut leader);
        wait_until("a write succeeds", || others[0].command("put key 1").is_ok());
        assert_eq!(others.iter().any(|it| it.log().contains("the leader has disconnected")), is_early);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_new_watch_waits_out_an_election() {
    let mut cluster = Cluster::new();
    let [mut leader, paused, mut serving] = started(&mut cluster, &["--election-timeout=3000"]);
    let mut watches = pb::watch_client::WatchClient::new(serving.channel().await);
    paused.signal("STOP");
    kill(&mut leader);
    serving.wait_for("the leader has disconnected");
    wait_until("there is no leader", || serving.metric("etcd_server_has_leader") == 0.0);
    let mut request = tonic::Request::new(tokio_stream::pending());
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let resume = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        paused.signal("CONT");
    };
    tokio::join!(watches.watch(request), resume).0.unwrap();
}

#[test]
fn timed_a_gateway_fails_no_write_if_its_last_fanout_stops_just_after_the_next_has_started() {
    let member = Server::start(&["--roles=consensus"]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let mut fanout = Server::start_bare(&["--roles=fanout", &upstream]);
    let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
    for _ in 0..3 {
        let mut old = std::mem::replace(&mut fanout, Server::start_bare(&["--roles=fanout", &upstream]));
        old.signal("TERM");
        old.wait();
        gateway.command("put key 1").unwrap();
    }
}

#[test]
fn a_member_with_a_longer_election_timeout_votes_without_waiting_for_it() {
    let mut cluster = Cluster::new();
    let mut near = [0, 1].map(|at| cluster.start(at, &[]));
    let mut far = cluster.start(2, &["--election-timeout=50000"]);
    near.iter_mut().chain([&mut far]).for_each(Server::wait_ready);
    wait_until("all links are up", || near.iter().all(|it| it.log().matches("established the link").count() >= 4));
    let leads = |server: &Server| server.find_metric("etcd_server_is_leader") == Some(1.0);
    wait_until("a near member leads", || near.iter().any(leads));
    near.sort_by_cached_key(|server| !leads(server));
    wait_until("the follower has all entries", || near[1].command("put key 1").is_ok());
    kill(&mut near[0]);
    far.wait_for("waiting for a member with a shorter election timeout");
    wait_until("the other near member leads", || leads(&near[1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_sole_member_ends_all_connections_together() {
    let mut server = Server::start(&["--drain-grace=10m"]);
    let mut clients = Vec::new();
    for _ in 0..900 {
        let mut client = server.kv().await;
        client.range(pb::RangeRequest { key: "key".into(), ..Default::default() }).await.unwrap();
        clients.push(client);
    }
    let begun = Instant::now();
    server.signal("TERM");
    assert_eq!(server.wait().code(), Some(0));
    // One by one, they would take 9 s.
    assert!(begun.elapsed() < time_limit(Duration::from_secs(4)), "{:?}", begun.elapsed());
}
