//! A watch gets the writes that follow it on its connection, although its fanout is further away than the leader.

use std::path::Path;
use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::until;
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::{Gate, Link};
use tailwater_tests::{Kind, program};

use super::support::client::{Client, create, key, range};
use super::support::node::Node;
use super::support::watcher::revision_of;
use crate::upgrade::last_release;

const DISTANCE: Duration = Duration::from_millis(50);
/// The later ones of these equal watchers find a shared watch.
const WATCHERS: usize = 4;

async fn start_distant_fanout(member: &Node, program: &Path) -> (Node, Gate) {
    let fanout = Node::fanout(member).running(program);
    let gate = Gate::start(&fanout.url).await.unwrap();
    gate.set(Link::Delayed(DISTANCE));
    (fanout.advertising(gate.url()).started().await, gate)
}

/// Puts the key `a` after each request for a watch, without waiting for `created`. The first request opens the stream.
async fn watch_and_put(client: &Client, request: pb::WatchCreateRequest) {
    let request = create(request);
    let mut revisions = vec![client.put("a", 1).await.unwrap()];
    let mut stream = client.open("Watch/Watch", &request).await.unwrap();
    revisions.push(client.put("a", 1).await.unwrap());
    for _ in 1..WATCHERS {
        stream.send(&request);
        // The second size needs several frames.
        revisions.push(client.put("a", [1, 100_000][revisions.len() % 2]).await.unwrap());
    }
    let mut watchers: Vec<Vec<i64>> = Vec::new();
    // The second round's event comes from the watchers' real watches.
    for _ in 0..2 {
        while watchers.len() < WATCHERS || watchers.iter().any(|events| events.last() != revisions.last()) {
            let response = stream.response().await;
            assert!(!response.canceled, "{response:?}");
            let id = usize::try_from(response.watch_id).unwrap();
            if response.created {
                let revision = response.header.unwrap().revision;
                assert!((revisions[id]..revisions[id + 1]).contains(&revision), "{id} at {revision}: {revisions:?}");
                watchers.push(Vec::new());
            }
            watchers[id].extend(response.events.iter().map(revision_of));
        }
        for (id, events) in watchers.iter().enumerate() {
            assert_eq!(events[..], revisions[id + 1..]);
        }
        revisions.push(client.put("a", 1).await.unwrap());
    }
}

async fn watch_at_a_gateway(replica_program: &Path) {
    let member = Node::member().running(replica_program).started().await;
    let _fanout = start_distant_fanout(&member, replica_program).await;
    let gateway = Node::gateway(&member).started_with_replicas(2).await;
    watch_and_put(&gateway.client(), key("a")).await;
}

#[tokio::test]
async fn a_watch_at_a_gateway_gets_the_puts_that_follow_it() {
    watch_at_a_gateway(&program(Kind::Tailwater).unwrap()).await;
}

#[tokio::test]
async fn a_watch_at_a_released_fanout_gets_the_puts_that_follow_it() {
    let Some(released) = last_release() else { return };
    watch_at_a_gateway(&released).await;
}

#[tokio::test]
async fn a_watch_that_a_fanout_forwards_gets_the_puts_that_follow_it() {
    let member = Node::member().started().await;
    let _fanout = start_distant_fanout(&member, &program(Kind::Tailwater).unwrap()).await;
    let partial = Node::fanout(&member).with(&["--prefixes=p"]).started_with_replicas(3).await;
    watch_and_put(&partial.client(), key("a")).await;
}

#[tokio::test]
async fn a_watch_in_one_cell_or_several_gets_the_puts_that_follow_it() {
    let home = Node::member().started().await;
    let cell = Node::member().started().await;
    steer(&home.url, &["init"]).unwrap();
    steer(&home.url, &["add", "b", "--cell", &cell.url, "--prefix", "b"]).unwrap();
    let _fanout = start_distant_fanout(&home, &program(Kind::Tailwater).unwrap()).await;
    let gateway = Node::gateway(&home).started_with_replicas(2).await;
    let client = gateway.client();
    until("the gateway reaches both cells", async || client.get("b").await.is_ok()).await;
    watch_and_put(&client, key("a")).await;
    watch_and_put(&client, range("a", "c")).await;
}
