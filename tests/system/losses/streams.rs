//! What a follower's stalled disk does to the streams and the waiting calls of its clients.

use tailwater_api::v3electionpb::election_client::ElectionClient;
use tailwater_api::v3electionpb::{CampaignRequest, LeaderRequest};
use tailwater_api::v3lockpb::{LockRequest, lock_client::LockClient};

use super::*;
use crate::gateway::support::client::{Stream, create};

const RENEWAL: pb::LeaseKeepAliveRequest = pb::LeaseKeepAliveRequest { id: 1 };

/// Returns a cluster with the leases 1 and 2, a follower, and a client of that follower.
async fn with_follower() -> (Cluster, usize, Client) {
    let mut cluster = start(3, &["--stuck-timeout=10m"]).await;
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    let client = Client::new(cluster.url(follower));
    for id in [1, 2] {
        let grant = pb::LeaseGrantRequest { id, ttl: 600 };
        client.call::<pb::LeaseGrantResponse>("Lease/LeaseGrant", &grant).await.unwrap();
    }
    (cluster, follower, client)
}

async fn recover(cluster: &mut Cluster, follower: usize) {
    cluster.make_well(follower).unwrap();
    until("the member serves again", async || cluster.log(follower).contains("no longer forwards")).await;
}

async fn open_renewals(client: &Client) -> Stream {
    let mut renewals = client.open("Lease/LeaseKeepAlive", &RENEWAL).await.unwrap();
    renewals.next::<pb::LeaseKeepAliveResponse>().await.unwrap();
    renewals
}

async fn renew(renewals: &mut Stream) {
    renewals.send(&RENEWAL);
    assert_eq!(renewals.next::<pb::LeaseKeepAliveResponse>().await.unwrap().ttl, 600);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_stall_ends_no_stream() {
    let (mut cluster, follower, client) = with_follower().await;
    let gateway = start_gateway(&mut cluster).await;
    let gateway = Client::new(cluster.url(gateway));
    let mut watches = vec![client.watch(key("k")).await];
    // The gateway spreads these over all members.
    for _ in 0..9 {
        watches.push(gateway.watch(key("k")).await);
    }
    let mut renewals = vec![open_renewals(&client).await];

    cluster.make_sick(follower, Sickness::Hangs).unwrap();
    client.put("answered once the member forwards", 1).await.unwrap();
    gateway.put("other", 1).await.unwrap();
    watches.push(client.watch(key("k")).await);
    for watch in &watches {
        watch.send(&create(key("second")));
    }
    renewals.push(open_renewals(&client).await);
    join_all(renewals.iter_mut().map(renew)).await;
    recover(&mut cluster, follower).await;

    let revision = client.put("k", 1).await.unwrap();
    for watch in &mut watches {
        assert!(watch.response().await.created);
        assert_eq!(watch.response().await.events[0].kv.as_ref().unwrap().mod_revision, revision);
    }
    join_all(renewals.iter_mut().map(renew)).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_stall_moves_the_watches_and_fails_no_waiting_call() {
    let (mut cluster, follower, client) = with_follower().await;
    let channel = cluster.channel(follower).unwrap();
    let acquire = |lease, value: &str| {
        let (mut locks, mut elections) = (LockClient::new(channel.clone()), ElectionClient::new(channel.clone()));
        let campaign = CampaignRequest { name: "office".into(), lease, value: value.into() };
        let lock = LockRequest { name: "door".into(), lease };
        tokio::spawn(async move { tokio::try_join!(locks.lock(lock), elections.campaign(campaign)).unwrap() })
    };
    acquire(1, "old").await.unwrap();
    let waiting = acquire(2, "new");
    for key in ["door/2", "office/2"] {
        until("the call waits", async || client.get(key).await.unwrap().count == 1).await;
    }
    let observed = ElectionClient::new(channel.clone()).observe(LeaderRequest { name: "office".into() }).await;
    let mut observed = observed.unwrap().into_inner();
    assert_eq!(observed.message().await.unwrap().unwrap().kv.unwrap().value, "old");
    let mut renewals = open_renewals(&client).await;
    let mut watch = client.watch(key("k")).await;

    cluster.make_sick(follower, Sickness::Hangs).unwrap();
    client.put("k", 1).await.unwrap();
    assert_eq!(watch.next::<pb::WatchResponse>().await.unwrap_err().code(), tonic::Code::Unavailable);
    renew(&mut renewals).await;
    recover(&mut cluster, follower).await;

    client.call::<pb::LeaseRevokeResponse>("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 1 }).await.unwrap();
    waiting.await.unwrap();
    assert_eq!(observed.message().await.unwrap().unwrap().kv.unwrap().value, "new");
    cluster.finish();
}
