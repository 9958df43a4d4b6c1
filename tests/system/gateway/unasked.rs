//! With `--progress-on-close=false`, only watchers that asked for progress get it, and nobody has to list again.

use std::time::Duration;

use futures_util::future::join_all;
use tailwater_api::etcdserverpb as pb;

use super::support::client::{key, starting_at};
use super::support::node::{Node, Tier};
use super::support::session::Session;
use crate::watches::quiet::compact;

const GATEWAY: [&str; 2] = ["--progress-on-close=false", "--max-connection-age=2s"];
const FANOUT: [&str; 3] = [GATEWAY[0], GATEWAY[1], "--rebalance-tier=main"];
/// A fanout with prefixes routes its watches, as a gateway does.
const SCOPES: [&str; 2] = ["--prefixes=", "--prefixes=quiet,other"];

fn notified(name: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { progress_notify: true, ..key(name) }
}

async fn age_twice(session: &mut Session) {
    let ends = session.ends.len() + 2;
    session.run_until("two connections age", |session| session.ends.len() >= ends).await;
    session.assert_none_was_ended();
}

#[tokio::test]
async fn only_the_watcher_that_asked_gets_progress_and_both_resume() {
    join_all(SCOPES.map(async |scope| {
        let member = Node::member().started().await;
        let fanout = Node::fanout(&member).with(&FANOUT).with(&[scope]).started().await;
        let start = fanout.client().put("quiet", 1).await.unwrap() + 1;
        compact(&fanout.client()).await;
        let mut session =
            Session::watching(fanout.client(), [starting_at(start, key("quiet")), notified("quiet")]).await;
        age_twice(&mut session).await;
        assert_eq!([session.watchers[0].progress, session.watchers[1].own_progress], [0, start + 1], "{scope}");
    }))
    .await;
}

#[tokio::test]
async fn a_connection_is_kept_until_its_watcher_can_resume() {
    join_all(SCOPES.map(async |scope| {
        let member = Node::member().started().await;
        let fanout = Node::fanout(&member).with(&FANOUT).with(&[scope, "--resume-quiet-watches=false"]).started().await;
        let mut plain = Session::watching(fanout.client(), [key("quiet")]).await;
        compact(&fanout.client()).await;
        age_twice(&mut Session::watching(fanout.client(), [notified("quiet")]).await).await;
        plain.run_for(Duration::from_millis(100)).await;
        assert_eq!(plain.ends, [], "{scope}");

        member.client().put("quiet", 1).await.unwrap();
        age_twice(&mut plain).await;
        assert_eq!((plain.watchers[0].events.len(), plain.watchers[0].progress), (1, 0), "{scope}");
    }))
    .await;
}

#[tokio::test]
async fn behind_a_gateway_a_plain_watcher_is_kept_and_gets_nothing_when_its_nodes_stop() {
    let Tier { mut gateway, mut fanout, member } = Tier::start(&FANOUT, &GATEWAY).await;
    let mut plain = Session::watching(gateway.client(), [key("quiet"), key("quiet")]).await;
    let mut asking = Session::watching(gateway.client(), [notified("quiet")]).await;
    let revision = member.client().put("other", 1).await.unwrap();
    age_twice(&mut asking).await;
    plain.run_for(Duration::from_millis(100)).await;
    assert_eq!((plain.ends.len(), asking.watchers[0].own_progress), (0, revision));

    for node in [&mut fanout, &mut gateway] {
        plain.add(key("quiet")).await;
        tokio::join!(node.stop(), plain.run_until("the stream ends", |session| !session.is_open()));
        assert!(plain.watchers.iter().all(|watcher| watcher.progress == 0));
    }
}
