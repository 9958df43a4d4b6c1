//! Revisions follow real time across cells, through any two nodes.

use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tailwater_testkit::until;
use tailwater_tests::Kind;
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::{Cluster, Setup, connect};

use crate::cells::support::{add, events, put, server, three_cells, try_put, watch};

/// Writes data through one node, and then a pointer to it through another. Returns how many pointers came first.
async fn early_pointers((data_url, data): (&str, &str), (pointer_url, pointer): (&str, &str)) -> usize {
    let mut early = 0;
    for _ in 0..10 {
        put(data_url, data).await;
        let last = put(data_url, data).await;
        early += usize::from(put(pointer_url, pointer).await < last);
    }
    early
}

#[tokio::test]
async fn a_later_write_gets_a_higher_revision_unless_the_table_chooses_the_weaker_order() {
    let cells = three_cells().await;
    let (home, data, pointer) = (cells[0].url(), (cells[1].url(), "b"), (cells[2].url(), "c"));
    assert_eq!(early_pointers(data, pointer).await, 0);
    assert_eq!(steer(home, &["order", "real-time"]).unwrap(), "Nothing to do.\n");

    steer(data.0, &["order", "per-node"]).unwrap();
    assert_eq!(steer(home, &["order", "per-node"]).unwrap(), "Nothing to do.\n");
    assert!(steer(home, &["show"]).unwrap().contains("The order is per-node"));
    until("a pointer comes first", async || early_pointers(data, pointer).await > 0).await;

    steer(home, &["order", "real-time"]).unwrap();
    assert_eq!(early_pointers(data, pointer).await, 0);
}

#[tokio::test]
async fn a_write_is_above_the_deletes_of_an_earlier_revocation() {
    let cells = three_cells().await;
    let url = cells[1].url();
    let mut leases = LeaseClient::new(connect(url).unwrap());
    for id in 1..=5 {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        let start = try_put(url, "b", id).await.unwrap() + 1;
        leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
        put(cells[0].url(), "a").await;
        let seen = events(&mut watch(url, start).await, 2).await;
        assert_eq!([&seen[0].key, &seen[1].key], ["b", "a"]);
    }
}

// The links between members are tasks, and must run while a command blocks this thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_order_holds_through_an_election_and_while_a_third_cell_is_lost() {
    let (home, mut lost) = (server().await, server().await);
    let mut cell = Cluster::start(Setup::new(Kind::Tailwater, 3)).await.unwrap();
    cell.links().admit_strangers();
    add(home.url(), &cell.urls().join(","), "b").unwrap();
    add(home.url(), lost.url(), "c").unwrap();
    put(home.url(), "c").await;
    lost.kill().unwrap();
    let leader = cell.leader().await.unwrap();
    let follower = cell.url(cell.others(leader).next().unwrap()).to_owned();
    assert_eq!(early_pointers((home.url(), "a"), (&follower, "b")).await, 0);
    cell.kill(leader).unwrap();
    assert_eq!(early_pointers((home.url(), "a"), (&follower, "b")).await, 0);
    assert_eq!(early_pointers((&follower, "b"), (home.url(), "a")).await, 0);
    cell.finish();
}
