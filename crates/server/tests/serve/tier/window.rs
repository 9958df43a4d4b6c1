//! A fanout says how far back its window reaches, and counts the watchers that a larger one would have served.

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
        revision = kv.put(put(&format!("k{key}"), &value)).await.unwrap().into_inner().header.unwrap().revision;
    }
    revision
}

/// Watches from `start` for a while, and returns the misses once the metrics include that watch.
async fn misses_after_watch(server: &Server, start: i64) -> String {
    wait_until("the node reports", || server.find_metric(CAUGHT_UP).is_some());
    let before = server.metric(CAUGHT_UP);
    revisions(&mut watch(server, "k", start).await, KEYS / 2).await;
    wait_until("the node reports again", || server.metric(CAUGHT_UP) > before);
    server.metric(MISSES).to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_watcher_or_read_is_one_miss_unless_a_larger_window_would_not_help() {
    let member = Server::start(&["--window-bytes=1MiB"]);
    let copied = write(&member).await;
    let home = tempfile::tempdir().unwrap();
    let upstream = member.arguments[4].replace("--listen-peer-urls=", "");
    let mut node = fanout(home.path(), "small", &upstream, &["--window-bytes=1MiB"]);
    node.wait_ready();
    assert_eq!(misses_after_watch(&node, 2).await, "0", "the window never had these");
    assert_eq!(node.metric("tailwater_fanout_window_oldest_revision").to_string(), copied.to_string());

    write(&node).await;
    assert_eq!(misses_after_watch(&node, copied + 10).await, "1");
    assert_eq!(misses_after_watch(&member, copied + 10).await, "0");

    let old = pb::RangeRequest { key: "k99".into(), revision: copied + 10, ..Default::default() };
    let found = node.kv().await.range(old).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].mod_revision, copied);
    wait_until("the read counts as a miss too", || node.metric(MISSES) > 1.0);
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
