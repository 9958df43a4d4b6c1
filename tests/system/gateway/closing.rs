//! A quiet watcher has missed nothing, so the end of an aged connection must not make its client list again.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::support::client::{key, starting_at};
use super::support::node::{Node, Tier};
use super::support::session::Session;
use super::support::watcher::Watcher;
use super::support::{RESUME_QUIET_WATCHES, deliver, until_shared};

const GRACE: &str = "--max-connection-age-grace=500ms";
const PROGRESS: &str = "--progress-on-close";
const AGING: [&str; 3] = ["--max-connection-age=3s", GRACE, PROGRESS];
/// A stream that ends within this many steps after a write may have got its last progress before that write. The time
/// is counted in steps, so that a stall of the machine uses up only one of them.
const CLOSING_STEPS: u32 = 30;
const STEP: Duration = Duration::from_millis(50);

async fn run_until_the_stream_ends(session: &mut Session) {
    session.run_until("the connection ages", |session| !session.is_open()).await;
    session.assert_none_was_ended();
}

/// Checks that `is_told` holds when the session's stream ends. The last write must have been before this call.
async fn assert_told_before_the_end(name: &str, session: &mut Session, is_told: impl Fn(&[Watcher]) -> bool) {
    let closing = tokio::spawn(async {
        for _ in 0..CLOSING_STEPS {
            sleep(STEP).await;
        }
    });
    loop {
        session.run_until("the watchers resume", Session::is_open).await;
        run_until_the_stream_ends(session).await;
        if is_told(&session.watchers) {
            return;
        }
        let progress: Vec<_> = session.watchers.iter().map(|it| (it.progress, it.own_progress)).collect();
        assert!(!closing.is_finished(), "{name}: the stream ended with (any, own) progress {progress:?}");
    }
}

/// Gives each stream a quiet watcher, and another that starts at the next revision or at a much later one.
async fn watch_beside_new_watchers(tier: &Tier, endpoint: &Node) {
    let cases = [("shared", 1), ("shared", 1000), ("alone-next", 1), ("alone-future", 1000)];
    let mut sessions = join_all(cases.map(|(name, _)| Session::watching(endpoint.client(), [key(name)]))).await;
    let writer = tier.member.client();
    if endpoint.url == tier.gateway.url {
        until_shared(&writer, &tier.fanout, "shared", &mut sessions).await;
    }
    // The new watchers come before the last write, so that every progress at its revision is sent beside them.
    let revision = writer.put("busy", 1).await.unwrap() + 1;
    for (session, (name, ahead)) in sessions.iter_mut().zip(cases) {
        session.add(starting_at(revision + ahead, key(&format!("new-{name}-{ahead}")))).await;
    }
    assert_eq!(writer.put("busy", 1).await.unwrap(), revision);
    let checks = sessions.iter_mut().zip(cases).map(async |(session, (name, ahead))| {
        let name = format!("{name} at {revision}, beside a watcher {ahead} ahead");
        assert_told_before_the_end(&name, session, |watchers| watchers[0].own_progress == revision).await;
    });
    join_all(checks).await;
}

#[tokio::test]
async fn a_quiet_watcher_beside_a_new_one_gets_progress_when_its_connection_to_a_fanout_ages() {
    let tier = Tier::start(&AGING, &[]).await;
    watch_beside_new_watchers(&tier, &tier.fanout).await;
}

#[tokio::test]
async fn a_quiet_watcher_beside_a_new_one_gets_progress_when_the_gateways_connection_to_a_fanout_ages() {
    let tier = Tier::start(&AGING, &[]).await;
    watch_beside_new_watchers(&tier, &tier.gateway).await;
}

#[tokio::test]
async fn a_quiet_watcher_beside_a_new_one_gets_progress_when_its_connection_to_a_gateway_ages() {
    let tier = Tier::start(&[], &AGING).await;
    watch_beside_new_watchers(&tier, &tier.gateway).await;
}

/// The client's whole stream ends, so the watcher on the other fanout needs progress too.
#[tokio::test]
async fn watchers_on_two_fanouts_get_progress_when_only_one_of_them_closes() {
    let member = Node::member().started().await;
    let _aging = Node::fanout(&member).with(&["--prefixes=a/"]).with(&AGING).started().await;
    let lasting = Node::fanout(&member).with(&["--prefixes=b/"]).started().await;
    let gateway = Node::gateway(&member).started_with_replicas(3).await;
    let cases = [None, Some("a/new"), Some("b/new")];
    let watching = cases.map(|_| Session::watching(gateway.client(), [key("a/quiet"), key("b/quiet")]));
    let mut sessions = join_all(watching).await;
    let writer = member.client();
    until_shared(&writer, &lasting, "b/quiet", &mut sessions).await;
    let revision = writer.put_all(&["a/busy", "b/busy"], 1).await;
    let checks = sessions.iter_mut().zip(cases).map(async |(session, new)| {
        if let Some(new) = new {
            session.add(starting_at(revision + 1000, key(new))).await;
        }
        let is_told = |watchers: &[Watcher]| watchers[..2].iter().all(|it| it.progress == revision);
        assert_told_before_the_end(&format!("at {revision}, beside {new:?}"), session, is_told).await;
    });
    join_all(checks).await;
}

/// Returns streams that each have a shared watcher and a quiet one of their own, and the keys of all watchers.
///
/// Each connection's age has its own jitter. With this many groups, some shared watch ends before its watchers do.
async fn share_in_groups(tier: &Tier) -> (Vec<Session>, Vec<String>) {
    let (mut sessions, mut keys) = (Vec::new(), Vec::new());
    for group in 0..6 {
        let shared = format!("shared-{group}");
        for client in 0..4 {
            let own = format!("own-{group}-{client}");
            sessions.push(Session::watching(tier.gateway.client(), [key(&shared), key(&own)]).await);
            keys.push(own);
        }
        until_shared(&tier.member.client(), &tier.fanout, &shared, &mut sessions[group * 4..]).await;
        keys.push(shared);
    }
    (sessions, keys)
}

#[tokio::test]
async fn quiet_shared_watchers_outlast_aging_connections_and_a_compaction() {
    join_all(RESUME_QUIET_WATCHES.map(outlast_aging_connections_and_a_compaction)).await;
}

async fn outlast_aging_connections_and_a_compaction(resume: &str) {
    let tier = Tier::start(&["--max-connection-age=5s", GRACE, PROGRESS, resume], &[]).await;
    let (mut sessions, keys) = share_in_groups(&tier).await;
    let writer = tier.member.client();
    writer.put("busy", 1).await.unwrap();
    writer.put("busy", 1).await.unwrap();
    // These groups have the newest event, while all other watchers are quiet.
    let revision = writer.put_all(&["shared-0", "shared-1"], 1).await;
    // Streams that are closing now must resume before the compaction.
    for _ in 0..CLOSING_STEPS {
        join_all(sessions.iter_mut().map(|session| session.run_for(STEP))).await;
    }
    writer.compact(revision).await;
    let aging = sessions.iter_mut().map(async |session| {
        run_until_the_stream_ends(session).await;
        session.add(key("unused")).await;
    });
    join_all(aging).await;
    for key in &keys {
        deliver(&writer, key, &mut sessions).await;
    }
}

/// A quiet watcher is safe until its stream ends, even if it couldn't resume after that.
#[tokio::test]
async fn a_quiet_shared_watcher_is_not_cancelled_while_its_own_stream_lasts() {
    join_all(RESUME_QUIET_WATCHES.map(last_as_long_as_the_stream)).await;
}

async fn last_as_long_as_the_stream(resume: &str) {
    let tier = Tier::start(&["--max-connection-age=4s", GRACE, resume], &[]).await;
    let (mut sessions, _) = share_in_groups(&tier).await;
    let writer = tier.member.client();
    writer.put("busy", 1).await.unwrap();
    writer.compact(writer.put("busy", 1).await.unwrap()).await;
    join_all(sessions.iter_mut().map(run_until_the_stream_ends)).await;
}
