//! A fanout says how far back its window reaches, and counts the clients that a larger one would have served. Lists
//! below the window still get the right answer, or an error that clients retry.

use tailwater_testkit::wait_until;

use super::*;

const KEYS: usize = 100;
const MISSES: &str = "tailwater_fanout_window_misses_total";
const CAUGHT_UP: &str = "tailwater_fanout_catch_up_events_total";

/// Writes 3 MB, and returns the last revision.
async fn write(server: &Server) -> i64 {
    let (mut kv, mut revision) = (server.kv().await, 0);
    for key in 0..KEYS {
        let value: String = (0..30_000).map(|_| char::from(rand::random_range(b'!'..=b'~'))).collect();
        revision = kv.put(put(&format!("kk{key}"), &value)).await.unwrap().into_inner().header.unwrap().revision;
    }
    revision
}

/// Watches from `start` for a while, and returns the misses once the metrics include that watch.
async fn misses_after_watch(server: &Server, prefix: &str, start: i64) -> String {
    wait_until("the node reports", || server.find_metric(CAUGHT_UP).is_some());
    let before = server.metric(CAUGHT_UP);
    revisions(&mut watch(server, prefix, start).await, KEYS / 2).await;
    wait_until("the node reports again", || server.metric(CAUGHT_UP) > before);
    server.metric(MISSES).to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_watcher_or_list_is_one_miss_unless_a_larger_window_would_not_help() {
    let member = Server::start(&["--window-bytes=1MiB"]);
    let copied = write(&member).await;
    let home = tempfile::tempdir().unwrap();
    let upstream = member.arguments[4].replace("--listen-peer-urls=", "");
    let mut node = fanout(home.path(), "small", &upstream, &["--window-bytes=1MiB"]);
    node.wait_ready();
    assert_eq!(misses_after_watch(&node, "k", 2).await, "0", "the window never had these");
    assert_eq!(node.metric("tailwater_fanout_window_oldest_revision").to_string(), copied.to_string());

    write(&node).await;
    // With the first watcher's prefix, this one could get the events from that watcher's group.
    assert_eq!(misses_after_watch(&node, "kk", copied + 10).await, "1");
    assert_eq!(misses_after_watch(&member, "k", copied + 10).await, "0");

    let old =
        pb::RangeRequest { key: "kk99".into(), range_end: "l".into(), revision: copied + 10, ..Default::default() };
    let found = node.kv().await.range(old).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].mod_revision, copied);
    wait_until("the list counts as a miss too", || node.metric(MISSES) > 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reach_of_the_window_shows_in_the_metrics_and_the_status() {
    let member = Server::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let mut node = fanout(home.path(), "reach", &member.arguments[4].replace("--listen-peer-urls=", ""), &[]);
    node.wait_ready();
    node.kv().await.put(put("k", "v")).await.unwrap();
    for server in [&member, &node] {
        wait_until("the event ages", || server.find_metric("tailwater_fanout_window_seconds") >= Some(1.0));
    }
    // `/ui` asks a member at its peer URL, as this route does.
    let json = |path: &str| serde_json::from_str::<serde_json::Value>(&get(node.port, path).body).unwrap();
    let own = json("/status");
    let asked = json(&format!("/status/members/{}", own["members"][0]["id"].as_str().unwrap()));
    for status in [own, asked] {
        assert!(status["node"]["window_seconds"].as_u64() >= Some(1), "{status}");
    }
    let table = node.command("status").unwrap();
    let column = table.lines().find_map(|line| line.find("WINDOW")).unwrap();
    let row = table.lines().find(|line| line.contains("└ reach")).unwrap();
    let shown: String = row.chars().skip(column).take_while(|letter| *letter != ' ').collect();
    assert!(shown.strip_suffix('s').is_some_and(|seconds| seconds.parse::<u64>().is_ok()), "{table}");
}

/// Without a sort order, the values are compared after the read, which had dropped them as unwanted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_below_the_window_are_sorted_by_their_values() {
    let member = Server::start(&[]);
    let mut kv = member.kv().await;
    for (key, value) in [("a", "3"), ("b", "1"), ("a", "0"), ("b", "2")] {
        kv.put(put(key, value)).await.unwrap();
    }
    let home = tempfile::tempdir().unwrap();
    let mut node = fanout(home.path(), "new", &member.arguments[4].replace("--listen-peer-urls=", ""), &[]);
    node.wait_ready();
    let request = pb::RangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        revision: 3,
        limit: 1,
        keys_only: true,
        sort_target: pb::range_request::SortTarget::Value.into(),
        ..Default::default()
    };
    let found = node.kv().await.range(request).await.unwrap().into_inner().kvs;
    assert_eq!((&found[0].key[..], &found[0].value[..]), (&b"b"[..], &b""[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_whose_source_hangs_gets_an_error_that_clients_retry() {
    let member = Server::start(&[]);
    for value in ["old", "new"] {
        member.kv().await.put(put("k", value)).await.unwrap();
    }
    let home = tempfile::tempdir().unwrap();
    let mut node = fanout(home.path(), "new", &member.arguments[4].replace("--listen-peer-urls=", ""), &[]);
    node.wait_ready();
    let mut kv = node.kv().await;
    member.signal("STOP");
    let old = pb::RangeRequest { key: "k".into(), revision: 2, serializable: true, ..Default::default() };
    // The signal may take a moment.
    let status = loop {
        if let Err(status) = kv.range(old.clone()).await {
            break status;
        }
    };
    member.signal("CONT");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}
