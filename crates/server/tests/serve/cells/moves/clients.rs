//! What watchers, readers, locks and elections notice of a move.

use futures_util::{StreamExt as _, stream};
use tailwater_api::errors::{COMPACTED, OTHER_CELL};
use tailwater_api::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tailwater_api::v3electionpb::{self as election, election_client::ElectionClient};
use tailwater_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use tailwater_model::KeyRange;
use tailwater_testkit::PATIENCE;
use tokio::runtime::Runtime;
use tonic::Streaming;

use super::{Cell, MOVE, MOVE_BACK, home_and_spare};
use crate::support::Server;

fn server(node: &Cell) -> &Server {
    node.server.as_ref().unwrap()
}

/// Returns a home, the cell "x", and a fanout of each.
fn members_and_fanouts() -> [Cell; 4] {
    let (home, cell) = home_and_spare("");
    let [near, far] = [&home, &cell].map(|member| member.follower("--roles=fanout"));
    [home, cell, near, far]
}

fn wait<T>(runtime: &Runtime, future: impl Future<Output = T>) -> T {
    runtime.block_on(async { tokio::time::timeout(PATIENCE, future).await }).unwrap()
}

/// Opens a stream with one watcher.
async fn watch(node: &Cell, prefix: &'static str) -> Streaming<pb::WatchResponse> {
    let (key, range_end) = KeyRange::prefixed(prefix.into()).to_etcd();
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key, range_end, ..Default::default() });
    let requests = stream::iter([pb::WatchRequest { request_union: Some(create) }]).chain(stream::pending());
    let mut responses = WatchClient::new(server(node).channel().await).watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[test]
fn only_the_streams_that_watch_moved_keys_end_and_none_gets_an_event_of_the_move() {
    let nodes = members_and_fanouts();
    let runtime = Runtime::new().unwrap();
    let open = |prefix| nodes.each_ref().map(|node| wait(&runtime, watch(node, prefix)));
    let others = open("a");
    for line in [MOVE, MOVE_BACK] {
        let moved = open("m");
        nodes[0].ok(line);
        for mut stream in moved {
            assert_eq!(wait(&runtime, stream.message()).unwrap_err().message(), OTHER_CELL);
        }
    }
    nodes[0].ok("put a 2");
    for mut stream in others {
        let events = wait(&runtime, stream.message()).unwrap().unwrap().events;
        assert_eq!(events[0].kv.as_ref().unwrap().value, "2");
    }
}

#[test]
fn a_quiet_watcher_of_moved_keys_lists_once_also_after_a_compaction() {
    let nodes = members_and_fanouts();
    let home = &nodes[0];
    home.ok("put m2 1");
    let start = server(home).revision_of("get m") + 1;
    // The target never has this key, so it has no delete that could prove a change.
    home.ok("del m2");
    home.ok(MOVE);
    let listed = server(home).revision_of("get m --prefix") + 1;
    let check = || {
        for (index, node) in nodes.iter().enumerate() {
            let resumes = |prefix, start| server(node).resumes(prefix, start);
            let of_moved = ["m", "m1", "m2", "m3"].map(|prefix| resumes(prefix, start));
            assert_eq!(of_moved, [false; 4], "node {index}");
            assert!(resumes("a", start), "node {index}");
        }
    };
    check();
    server(home).compact_past(listed, "other");
    for node in &nodes {
        node.says(&format!("get m1 --rev={listed}"), COMPACTED);
        assert!(server(node).resumes("m", listed));
    }
    check();
}

#[test]
fn only_the_moved_keys_lose_their_history() {
    let nodes = members_and_fanouts();
    let before = server(&nodes[0]).revision_of("put m1 2");
    for line in [MOVE, MOVE_BACK] {
        nodes[0].ok(line);
        let after = server(&nodes[0]).revision_of("get m1");
        for node in &nodes {
            node.refuses(&format!("get m1 --rev={before}"), COMPACTED);
            node.refuses(&format!("get a z --rev={before}"), COMPACTED);
            assert_eq!(node.ok(&format!("get a --rev={before}")), "a\n1\n");
            assert_eq!(node.ok(&format!("get a z --rev={after}")), "a\n1\nm1\n2\n");
        }
    }
}

#[test]
fn a_lock_keeps_its_holder_and_its_waiter() {
    let (home, cell) = home_and_spare("");
    let runtime = Runtime::new().unwrap();
    let [mut holder, mut waiter] = [&home, &cell].map(|node| LockClient::new(wait(&runtime, server(node).channel())));
    let request = || LockRequest { name: "m".into(), lease: 0 };
    let key = wait(&runtime, holder.lock(request())).unwrap().into_inner().key;
    let waiting = runtime.spawn(async move { waiter.lock(request()).await });
    home.says("get m/ --prefix -w json", r#""count":2"#);
    for line in [MOVE, MOVE_BACK, MOVE] {
        home.ok(line);
    }
    assert!(!waiting.is_finished(), "{:?}", wait(&runtime, waiting));
    wait(&runtime, holder.unlock(UnlockRequest { key })).unwrap();
    wait(&runtime, waiting).unwrap().unwrap();
}

#[test]
fn an_election_keeps_its_leader_its_candidate_and_its_observer() {
    let (home, cell) = home_and_spare("");
    let runtime = Runtime::new().unwrap();
    let connect = |node| ElectionClient::new(wait(&runtime, server(node).channel()));
    let [mut first, mut second] = [&cell, &home].map(connect);
    let campaign = |value: &str| election::CampaignRequest { name: "m".into(), lease: 0, value: value.into() };
    let leader = wait(&runtime, first.campaign(campaign("first"))).unwrap().into_inner().leader;
    let mut observer =
        wait(&runtime, first.observe(election::LeaderRequest { name: "m".into() })).unwrap().into_inner();
    let mut observe = |value: &str| {
        while wait(&runtime, observer.message()).unwrap().unwrap().kv.unwrap().value != value {}
    };
    observe("first");
    let waiting = runtime.spawn(async move { second.campaign(campaign("second")).await });
    home.says("get m/ --prefix -w json", r#""count":2"#);
    home.ok(MOVE);
    wait(&runtime, first.proclaim(election::ProclaimRequest { leader: leader.clone(), value: "still".into() }))
        .unwrap();
    observe("still");
    assert!(!waiting.is_finished(), "{:?}", wait(&runtime, waiting));
    wait(&runtime, first.resign(election::ResignRequest { leader })).unwrap();
    wait(&runtime, waiting).unwrap().unwrap();
    observe("second");
}
