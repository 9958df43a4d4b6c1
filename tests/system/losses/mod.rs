//! When a node dies, goes silent or stalls, no call fails at the other nodes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod exactly_once;
mod ledger;
mod locks;
mod streams;
pub(crate) mod writers;

use futures_util::future::{join_all, select_all};
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{eventually, until};
use tailwater_tests::cluster::{Cluster, Fanout, Link, Setup, Sickness, connect};
use tailwater_tests::{Kind, metric};
use writers::Writers;

use crate::gateway::support::client::{Client, key};
use crate::gateway::support::node::Tier;
use crate::gateway::support::session::Session;

async fn start(members: usize, flags: &[&str]) -> Cluster {
    let tailwater_flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    Cluster::start(Setup { sick_disks: true, tailwater_flags, ..Setup::new(Kind::Tailwater, members) }).await.unwrap()
}

async fn start_gateway(cluster: &mut Cluster) -> usize {
    let gateway = cluster.start_fanout(Fanout::following([0]).with(&["--roles=gateway"])).await.unwrap();
    until_it_uses(cluster, gateway, gateway).await;
    gateway
}

/// Waits until the gateway uses this many replicas.
async fn until_it_uses(cluster: &Cluster, gateway: usize, replicas: usize) {
    let ready = async || metric(cluster.url(gateway), "tailwater_gateway_replicas{state=\"ready\"}").await.ok();
    until("the gateway uses all replicas", async || ready().await == Some(replicas as f64)).await;
}

/// Runs `fault` on the leader, under writes through a follower, a relay, a fanout behind that, and a gateway.
async fn lose_the_leader(fault: impl FnOnce(&mut Cluster, usize) -> anyhow::Result<()>) {
    let mut cluster = start(3, &[]).await;
    let relay = cluster.start_fanout(Fanout::following(0..3).as_relay()).await.unwrap();
    let fanout = cluster.start_fanout(Fanout::following([relay])).await.unwrap();
    let gateway = start_gateway(&mut cluster).await;
    let leader = cluster.leader().await.unwrap();
    let clients = [(leader + 1) % 3, relay, fanout, gateway].map(|slot| Client::new(cluster.url(slot)));
    let writers = Writers::start(&clients).await;
    fault(&mut cluster, leader).unwrap();
    writers.finish_without_failure(&clients[0]).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_fails_no_write() {
    lose_the_leader(Cluster::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_leader_fails_no_write() {
    lose_the_leader(|cluster, leader| cluster.pause(leader)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_stalls_fails_no_write() {
    lose_the_leader(|cluster, leader| cluster.make_sick(leader, Sickness::Hangs)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resets_of_one_followers_link_depose_nobody() {
    let mut cluster = start(3, &["--election-timeout=3000"]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let term = async || Client::new(cluster.url(follower)).get("k").await.unwrap().header.unwrap().raft_term;
    let before = term().await;
    for _ in 0..5 {
        cluster.links().set(leader, follower, Link::Cut);
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        until("the follower suspects", async || cluster.log(follower).contains("the leader has disconnected")).await;
        cluster.links().open_all();
        assert_eq!(term().await, before);
    }
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_forwards_its_calls_while_its_disk_stalls() {
    let mut cluster = start(3, &["--stuck-timeout=4s"]).await;
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    let client = Client::new(cluster.url(follower));
    let mut session = Session::watching(client.clone(), [key("k")]).await;
    let mut put_and_see = async || {
        let revision = client.put("k", 1).await.unwrap();
        let get = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        assert_eq!(client.call::<pb::RangeResponse>("KV/Range", &get).await.unwrap().kvs[0].mod_revision, revision);
        session.run_until("the event arrives", |session| session.watchers[0].has_reached(revision)).await;
    };
    let writers = Writers::start(std::slice::from_ref(&client)).await;
    put_and_see().await;

    cluster.make_sick(follower, Sickness::Hangs).unwrap();
    let written = Client::new(cluster.url((follower + 1) % 3)).put("other", 1).await.unwrap();
    assert_eq!(client.get("other").await.unwrap().kvs[0].mod_revision, written);
    put_and_see().await;
    assert!(cluster.log(follower).contains("this member's disk has stalled"));
    client.put("in the snapshot", 1).await.unwrap();
    let channel = connect(cluster.url(follower)).unwrap();
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel);
    let mut pieces = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut snapshot = Vec::new();
    while let Some(piece) = pieces.message().await.unwrap() {
        snapshot.extend(piece.blob);
    }
    assert!(String::from_utf8_lossy(&snapshot).contains("in the snapshot"));
    assert!(maintenance.defragment(pb::DefragmentRequest {}).await.unwrap_err().message().starts_with("tailwater:"));
    until("the member reports its stall", async || cluster.log(follower).contains("this node is stuck")).await;
    put_and_see().await;

    cluster.make_well(follower).unwrap();
    until("the member serves again", async || cluster.log(follower).contains("no longer forwards")).await;
    put_and_see().await;
    assert_eq!(session.watchers[0].events.len(), 4);
    writers.finish_without_failure(&client).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_leaves_a_silent_fanout_before_its_connections_time_out() {
    let tier = Tier::start(&[], &[]).await;
    let client = tier.gateway.client();
    client
        .call::<pb::LeaseGrantResponse>("Lease/LeaseGrant", &pb::LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    let renewal = pb::LeaseKeepAliveRequest { id: 7 };
    let mut renewals = client.open("Lease/LeaseKeepAlive", &renewal).await.unwrap();
    renewals.next::<pb::LeaseKeepAliveResponse>().await.unwrap();
    let mut session = Session::watching(client.clone(), [key("k")]).await;

    tier.fanout.signal("STOP");
    renewals.send(&renewal);
    let revision = tier.member.client().put("k", 1).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().kvs[0].mod_revision, revision);
    assert_eq!(renewals.next::<pb::LeaseKeepAliveResponse>().await.unwrap().ttl, 600);
    session.run_until("the event arrives", |session| session.watchers[0].has_reached(revision)).await;
    assert!(tier.gateway.log().contains("a replica has gone silent"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_reads_elsewhere_if_a_fanout_makes_no_progress() {
    let mut cluster = start(1, &[]).await;
    let fanout = cluster.start_fanout(Fanout::following([0])).await.unwrap();
    let gateway = start_gateway(&mut cluster).await;
    let client = Client::new(cluster.url(gateway));
    cluster.links().set(0, fanout, Link::Held);
    let revision = eventually("a put succeeds", async || client.put("k", 1).await.ok()).await;
    assert_eq!(client.get("k").await.unwrap().kvs[0].mod_revision, revision);
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_fanout_ends_the_watches_of_a_gateway_one_by_one() {
    let tier = Tier::start(&["--drain-grace=10m"], &[]).await;
    let client = tier.gateway.client();
    let mut streams = join_all((0..1000).map(|_| client.watch(key("k")))).await;
    tier.fanout.signal("TERM");
    let (end, first, _) = select_all(streams.iter_mut().map(|it| Box::pin(it.next::<pb::WatchResponse>()))).await;
    end.unwrap_err();
    streams.swap_remove(first);
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    tier.member.client().put("k", 1).await.unwrap();
    let next = join_all(streams.iter_mut().map(|stream| stream.next::<pb::WatchResponse>())).await;
    assert!(next.iter().any(Result::is_ok), "all streams have ended together");
}
