//! Where new fanouts get the state, and what they say meanwhile.

use tailwater_testkit::wait_until;

use super::*;
use crate::support::tailwater;

const KEYS: usize = 200;

/// Returns a member with 4 MB, and the flag that names it as an upstream.
async fn member(rate: &str) -> (Server, String) {
    let member = Server::start(&[&format!("--transfer-rate-bytes={rate}")]);
    let mut kv = member.kv().await;
    for key in 0..KEYS {
        kv.put(put(&format!("k{key}"), &"v".repeat(20_000))).await.unwrap();
    }
    let peer = member.arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
    let upstream = format!("--upstream={peer}");
    (member, upstream)
}

async fn all(server: &Server) -> Vec<tailwater_api::mvccpb::KeyValue> {
    server.kv().await.range(prefix("k")).await.unwrap().into_inner().kvs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fanout_copies_from_a_relay_that_it_was_not_told_of_and_survives_its_loss() {
    let (member, upstream) = member("0").await;
    let peer = format!("http://127.0.0.1:{}", free_port());
    let relay = Server::start_bare(&[
        "--roles=fanout,gateway",
        &upstream,
        &format!("--listen-peer-urls={peer}"),
        "--transfer-rate-bytes=2MiB",
    ]);
    let sent = |server: &Server| server.metric("tailwater_tail_sent_bytes_total{kind=\"transfer\"}");
    let before = sent(&member);
    let first = Server::start_bare(&["--roles=fanout,gateway", &upstream]);
    assert_eq!((sent(&member), sent(&relay)), (before, before));
    let second = std::thread::spawn(move || Server::start_bare(&["--roles=fanout,gateway", &upstream]));
    wait_until("the relay sends again", || sent(&relay) > before);
    drop(relay);
    member.kv().await.put(put("k0", "later")).await.unwrap();
    for fanout in [first, second.join().unwrap()] {
        assert!(all(&fanout).await == all(&member).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fanouts_that_copy_together_beside_writes_show_their_progress_and_their_need_for_memory() {
    let (member, upstream) = member("3MiB").await;
    let (mut kv, mut starting) = (member.kv().await, Vec::new());
    // A chunk that was read for an earlier fanout lacks these writes, and so does a later fanout's tail.
    for key in 0..40 {
        kv.put(put(&format!("k{key}"), &"w".repeat(20_000))).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let upstream = upstream.clone();
        let start = move || Server::start_bare(&["--roles=fanout,gateway", &upstream, "--soft-memory-bytes=8MiB"]);
        starting.extend([0, 1, 30].contains(&key).then(|| std::thread::spawn(start)));
    }
    wait_until("status shows the transfer", || {
        let mut status = tailwater(&["status", &format!("--endpoints=http://127.0.0.1:{}", member.port)]);
        let text = String::from_utf8(status.stdout(std::process::Stdio::piped()).output().unwrap().stdout).unwrap();
        text.contains("% of the keys") && text.contains("--prefixes")
    });
    for fanout in starting.into_iter().map(|thread| thread.join().unwrap()) {
        assert!(all(&fanout).await == all(&member).await);
        assert!(fanout.log().contains("of memory, and should stay below 8.0 MiB"), "{}", fanout.log());
    }
}
