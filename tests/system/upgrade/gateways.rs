//! Gateways and fanouts of the last release work beside those of this one, while connections age.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tailwater_testkit::PATIENCE;
use tailwater_tests::{Kind, program};

use super::last_release;
use crate::gateway::support::client::{key, range, starting_at};
use crate::gateway::support::node::Node;
use crate::gateway::support::session::Session;
use crate::gateway::support::until_shared;

const CLOSING: [&str; 2] = ["--progress-on-close", "--max-connection-age-grace=500ms"];

/// Puts and gets through the gateway, until each stream has ended three times. Every other stream asks for progress.
async fn work_while_connections_age(gateway: &Node, sessions: &mut [Session]) {
    let begun = Instant::now();
    while sessions.iter().any(|session| session.ends.len() < 3) {
        assert!(begun.elapsed() < PATIENCE, "the connections don't age");
        // A new connection is too young to be closed during the calls.
        let client = gateway.client();
        let revision = client.put("busy", 100).await.unwrap();
        assert_eq!(client.get("busy").await.unwrap().kvs[0].mod_revision, revision);
        sessions.iter().step_by(2).for_each(Session::ask_for_progress);
        join_all(sessions.iter_mut().map(|session| session.run_for(Duration::from_millis(40)))).await;
    }
}

async fn watch_through(gateway_program: &Path, replica_program: &Path) {
    let member = Node::member().running(replica_program).started().await;
    let fanout = Node::fanout(&member).running(replica_program).with(&CLOSING);
    let fanout = fanout.with(&["--max-connection-age=2s"]).started().await;
    let gateway = Node::gateway(&member).running(gateway_program).with(&CLOSING);
    let gateway = gateway.with(&["--max-connection-age=3s"]).started_with_replicas(2).await;
    let writer = member.client();
    let mut recorder = Session::watching(writer.clone(), [range("a", "z")]).await;

    let watching = [(); 6].map(|()| Session::watching(gateway.client(), [key("busy"), key("quiet")]));
    let mut sessions = join_all(watching).await;
    until_shared(&writer, &fanout, "busy", &mut sessions).await;
    until_shared(&writer, &fanout, "quiet", &mut sessions).await;
    // The writes reach the first of these starts, and never the second.
    let revision = writer.put("busy", 1).await.unwrap();
    for (session, ahead) in sessions.iter_mut().zip([30, 30, 1_000_000, 1_000_000]) {
        session.add(starting_at(revision + ahead, key("busy"))).await;
    }
    work_while_connections_age(&gateway, &mut sessions).await;

    let last = writer.put_all(&["busy", "quiet"], 1).await;
    recorder.run_until("the history is complete", |session| session.watchers[0].has_reached(last)).await;
    let history = &recorder.watchers[0].events;
    for session in &mut sessions {
        let has_finished = |session: &Session| session.watchers.iter().all(|watcher| watcher.has_finished(history));
        session.run_until("the watchers get the last event", has_finished).await;
        for watcher in &session.watchers {
            assert_eq!(watcher.problem(history), None);
        }
    }
    let [.., asking, silent] = &sessions[..] else { unreachable!("there are six streams") };
    assert!(asking.watchers[1].progress > revision, "no progress request was answered");
    assert!(silent.watchers[1].progress > revision, "no stream got progress before it ended");
}

#[tokio::test]
async fn a_released_gateway_loses_no_event_of_a_new_fanout() {
    let Some(released) = last_release() else { return };
    watch_through(&released, &program(Kind::Tailwater).unwrap()).await;
}

#[tokio::test]
async fn a_new_gateway_loses_no_event_of_a_released_fanout() {
    let Some(released) = last_release() else { return };
    watch_through(&program(Kind::Tailwater).unwrap(), &released).await;
}
