//! Equal watchers at a gateway share one watch at their fanout.

use futures_util::future::join_all;
use tailwater_testkit::until;

use super::*;
use crate::support::tailwater;

/// The number of events that the fanout has sent. Its metric would be up to a second old.
fn sent_by(tier: &Tier) -> f64 {
    let status: serde_json::Value = serde_json::from_str(&get(tier.fanouts[0].port, "/status").body).unwrap();
    status["node"]["load"]["events"].as_f64().unwrap()
}

async fn watchers(channel: &tonic::transport::Channel, count: usize, token: &str) -> Vec<Watch> {
    join_all((0..count).map(async |_| {
        let mut watch = Watch::on(channel.clone(), token).await;
        watch.create(prefix("/a/"), 0).await;
        assert!(!watch.next().await.canceled);
        watch
    }))
    .await
}

/// Returns the revision.
async fn write(tier: &Tier, token: &str, bytes: usize) -> i64 {
    tier.gateway
        .kv()
        .await
        .put(by(token, put("/a/k", &"v".repeat(bytes))))
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

/// Each watcher must get exactly these revisions.
async fn expect(watchers: &mut [Watch], revisions: &[i64]) {
    join_all(watchers.iter_mut().map(async |watch| {
        let mut seen = Vec::new();
        while seen.len() < revisions.len() {
            let response = watch.next().await;
            assert!(!response.canceled, "{response:?}");
            seen.extend(response.events.iter().map(revision_of));
        }
        assert_eq!(seen, revisions);
    }))
    .await;
}

/// Writes until an event leaves the fanout only once for each of the `groups`.
async fn until_shared(tier: &Tier, token: &str, watchers: &mut [Watch], groups: f64) {
    until("the watchers share", async || {
        let before = sent_by(tier);
        expect(watchers, &[write(tier, token, 1).await]).await;
        sent_by(tier) - before == groups
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_watchers_cost_the_fanout_one_and_stalled_ones_hold_up_nobody() {
    let tier = Tier::start(&[""]);
    let mut live = watchers(&tier.gateway.channel().await, 1000, "").await;
    let narrow = tonic::transport::Endpoint::from_shared(format!("http://127.0.0.1:{}", tier.gateway.port)).unwrap();
    let narrow = narrow.initial_stream_window_size(4 << 10).connect().await.unwrap();
    live.extend(watchers(&narrow, 100, "").await);
    until_shared(&tier, "", &mut live, 1.0).await;
    let mut stalled = live.split_off(1000);
    let (sent, memory, mut written) = (sent_by(&tier), tier.gateway.memory_bytes("VmRSS"), Vec::new());
    // The large events add up to more than a shared watch keeps. Unshared, the stalled watchers would wait for 1.2 GB.
    for (readers, bytes) in [(1000, 1000), (3, 200_000)] {
        live.truncate(readers);
        for _ in 0..30 {
            written.push(write(&tier, "", bytes).await);
            expect(&mut live, &written[written.len() - 1..]).await;
        }
    }
    assert_eq!(sent_by(&tier) - sent, 60.0);
    let grown = tier.gateway.memory_bytes("VmRSS").saturating_sub(memory);
    assert!(grown < 48 << 20, "the gateway grew by {grown} bytes");

    // A stalled watcher catches up on a watch of its own, and then shares again.
    stalled.truncate(1);
    expect(&mut stalled, &written).await;
    assert!(sent_by(&tier) - sent > 60.0);
    live.append(&mut stalled);
    until_shared(&tier, "", &mut live, 1.0).await;
    let elsewhere = tier.gateway.kv().await.put(put("/b/", "")).await.unwrap().into_inner().header.unwrap().revision;
    for watch in &mut live {
        watch.ask_for_progress();
        let progress = watch.try_next().await.unwrap();
        assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, elsewhere));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_that_are_all_slower_than_the_writes_keep_sharing_and_hold_up_no_new_one() {
    let tier = Tier::start(&[""]);
    let narrow = tonic::transport::Endpoint::from_shared(format!("http://127.0.0.1:{}", tier.gateway.port)).unwrap();
    let narrow = narrow.initial_stream_window_size(64 << 10).connect().await.unwrap();
    let mut slow = watchers(&narrow, 8, "").await;
    until_shared(&tier, "", &mut slow, 1.0).await;
    let (sent, mut written) = (sent_by(&tier), Vec::new());
    // They read every second event, and end up twice as far behind as the ring reaches. Each event fills a response.
    for at in 0..32 {
        written.push(write(&tier, "", 1_100_000).await);
        if at % 2 == 0 {
            expect(&mut slow, &written[at / 2..=at / 2]).await;
        }
    }
    let mut new = watchers(&tier.gateway.channel().await, 1, "").await;
    for _ in 0..2 {
        written.push(write(&tier, "", 1).await);
        expect(&mut new, &written[written.len() - 1..]).await;
    }
    // They stay together, because the ring doesn't wait for one that the others leave behind.
    for revision in &written[16..32] {
        expect(&mut slow, &[*revision]).await;
    }
    expect(&mut slow, &written[32..]).await;
    let sent = sent_by(&tier) - sent;
    assert!(sent < 2.0 * 32.0, "the fanout has sent {sent} events");
    slow.append(&mut new);
    until_shared(&tier, "", &mut slow, 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_watchers_end_as_at_a_member_when_auth_is_enabled_or_rights_are_revoked() {
    let tier = Tier::start(&[""]);
    let channels = [tier.member.channel().await, tier.gateway.channel().await];
    let run = |line: &str| {
        let line = format!("--endpoints=127.0.0.1:{} {line}", tier.member.port);
        assert!(tailwater(&line.split(' ').collect::<Vec<_>>()).status().unwrap().success(), "{line}");
    };
    let login = async |name: &str| {
        let request = pb::AuthenticateRequest { name: name.into(), password: "p".into() };
        pb::auth_client::AuthClient::new(channels[1].clone()).authenticate(request).await.unwrap().into_inner().token
    };
    let at_both = async |token: &str| {
        join_all(channels.iter().map(|it| watchers(it, 4, token))).await.into_iter().flatten().collect::<Vec<_>>()
    };
    let expect_end = async |watchers: &mut [Watch], reason: &str| {
        for watch in watchers {
            let end = watch.next().await;
            assert!(end.canceled && end.events.is_empty() && end.cancel_reason.ends_with(reason), "{end:?}");
        }
    };
    let mut anonymous = at_both("").await;
    until_shared(&tier, "", &mut anonymous, 1.0).await;
    [
        "user add root:p",
        "user add u:p",
        "role add r",
        "role grant-permission r read /a/ --prefix",
        "user grant-role u r",
        "auth enable",
    ]
    .into_iter()
    .for_each(run);
    let root = login("root").await;
    write(&tier, &root, 1).await;
    expect_end(&mut anonymous, "user name is empty").await;

    let mut known = at_both(&login("u").await).await;
    known.extend(at_both(&root).await);
    until_shared(&tier, &root, &mut known, 2.0).await;
    // A running shared watch admits nobody by itself.
    anonymous[7].create(prefix("/a/"), 0).await;
    expect_end(&mut anonymous[7..], "user name is empty").await;
    run("--user=root:p user revoke-role u r");
    expect(&mut known[8..], &[write(&tier, &root, 1).await]).await;
    expect_end(&mut known[..8], "permission denied").await;
}
