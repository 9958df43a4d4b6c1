//! Writes that don't travel in batches outlive their leader too.

use futures_util::future::join_all;
use tailwater_testkit::wait_until;

use super::*;
use crate::cluster::Cluster;
use crate::leaving::started;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_grants_and_revocations_are_settled_when_the_leader_freezes() {
    let mut cluster = Cluster::new();
    let [leader, follower, _other] = started(&mut cluster, &[]);
    let gateway = Server::start_bare(&["--roles=gateway", &format!("--upstream={}", cluster.peer_urls[1][0])]);
    wait_until("all members are used", || gateway.metric("tailwater_gateway_replicas{state=\"ready\"}") == 3.0);
    let (kv, leases) = (gateway.kv().await, pb::lease_client::LeaseClient::new(gateway.channel().await));
    let large = "v".repeat(100_000);
    let put_large = async |key: &str| kv.clone().put(put(key, &large)).await.unwrap();
    let grant = async || leases.clone().lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await.unwrap();
    // These calls open all connections to the leader, so that the later ones are really sent.
    join_all((0..8).map(|_| put_large("earlier"))).await;
    let earlier = join_all((0..8).map(|_| grant())).await;

    leader.signal("STOP");
    let revoke = pb::LeaseRevokeRequest { id: earlier[0].get_ref().id };
    let revoking = async { leases.clone().lease_revoke(revoke).await.unwrap() };
    let (_, granted, _) = tokio::join!(put_large("key"), grant(), revoking);
    assert!(gateway.metric("tailwater_write_settled_total{outcome=\"no_effect\"}") > 0.0);
    leader.signal("CONT");

    let found = follower.kv().await.range(prefix("key")).await.unwrap().into_inner().kvs;
    assert_eq!((found[0].version, found[0].value.len()), (1, large.len()));
    let listed = leases.clone().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    let mut alive: Vec<_> = listed.iter().map(|lease| lease.id).collect();
    let mut expected: Vec<_> = earlier[1..].iter().chain([&granted]).map(|lease| lease.get_ref().id).collect();
    alive.sort_unstable();
    expected.sort_unstable();
    assert_eq!(alive, expected);
}
