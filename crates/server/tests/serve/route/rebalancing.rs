//! A fanout sends watchers elsewhere, and tells them first where to resume.

use futures_util::future::{join_all, select_all};
use tailwater_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use tailwater_testkit::until;

use super::*;

async fn quiet_watch(channel: tonic::transport::Channel) -> Watch {
    let mut watch = Watch::on(channel, "").await;
    watch.create(prefix("/quiet/"), 0).await;
    assert!(watch.next().await.created);
    watch
}

/// Waits for the end of a watch, and returns the progress before it.
async fn last_progress(watch: &mut Watch) -> i64 {
    let progress = watch.try_next().await.unwrap();
    assert_eq!((progress.watch_id, watch.try_next().await.unwrap_err().code()), (-1, Code::Unavailable));
    progress.header.unwrap().revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crowded_fanout_ends_watches_but_spares_gateways_lock_waits_and_other_tiers() {
    let tier = Tier::with_flags(&["a", "a", "b"].map(|name| format!("--rebalance-tier={name} --progress-on-close")));
    let at = async |server: &Server| join_all((0..8).map(async |_| quiet_watch(server.channel().await).await)).await;
    let _spared = (at(&tier.gateway).await, at(&tier.fanouts[2]).await);
    for (fanout, connections) in tier.fanouts.iter().zip([0, 0, 8]) {
        let status: serde_json::Value = serde_json::from_str(&get(fanout.port, "/status").body).unwrap();
        assert_eq!(status["node"]["tier"]["connections"], connections);
    }
    let lock = async |channel| {
        LockClient::new(channel).lock(LockRequest { name: "lock".into(), lease: 0 }).await.unwrap().into_inner().key
    };
    let unlock = async |key| LockClient::new(tier.member.channel().await).unlock(UnlockRequest { key }).await.unwrap();
    let held = lock(tier.member.channel().await).await;
    let channels = join_all((0..6).map(|_| tier.fanouts[0].channel())).await;
    let waits = join_all(channels.iter().map(async |channel| unlock(lock(channel.clone()).await).await));
    tokio::join!(waits, async {
        let mut watches = join_all(channels.iter().cloned().map(quiet_watch)).await;
        select_all(watches.iter_mut().map(|watch| Box::pin(last_progress(watch)))).await;
        unlock(held).await;
    });
    assert_eq!(tier.fanouts[2].metric("tailwater_rebalanced_connections_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_watchers_learn_the_revision_before_a_fanout_stops_also_through_a_gateway() {
    let tier = Tier::with_flags(&["--progress-on-close".into()]);
    let mut watches = Vec::new();
    for server in [&tier.fanouts[0], &tier.gateway, &tier.gateway, &tier.gateway] {
        watches.push(quiet_watch(server.channel().await).await);
    }
    until("a watch is shared", async || tier.fanouts[0].metric("etcd_debugging_mvcc_watcher_total") == 5.0).await;
    let written = tier.fanouts[0].kv().await.put(put("other", "")).await.unwrap().into_inner().header.unwrap().revision;
    tier.fanouts[0].signal("TERM");
    assert_eq!(join_all(watches.iter_mut().map(last_progress)).await, [written; 4]);
}

/// Some clients crash on a response without events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fanout_with_a_tier_sends_its_last_progress_only_to_watchers_that_asked() {
    let tier = Tier::with_flags(&["--rebalance-tier=a".into()]);
    let mut unasked = quiet_watch(tier.fanouts[0].channel().await).await;
    let mut asked = Watch::open(&tier.fanouts[0]).await;
    let create = pb::WatchCreateRequest { key: "quiet".into(), progress_notify: true, ..Default::default() };
    asked.send(RequestUnion::CreateRequest(create)).await;
    assert!(asked.next().await.created);
    let written = tier.fanouts[0].kv().await.put(put("other", "")).await.unwrap().into_inner().header.unwrap().revision;
    tier.fanouts[0].signal("TERM");
    assert_eq!(asked.try_next().await.unwrap().header.unwrap().revision, written);
    assert_eq!(unasked.try_next().await.unwrap_err().code(), Code::Unavailable);
}
