//! What a move and its undoing do to both sides.

use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::until;

use crate::mirror::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_write_moves_over_and_back() {
    let Some(_turn) = turn("a move").await else { return };
    let mirrored = start_mirror(start_etcd(1, QUICK).await).await;
    let (front, old) = (client(mirrored.fanout_urls()), client(mirrored.etcd.urls()));
    write_every_kind(&front, "before").await;
    // This standby is restored from the etcd, and follows from before the move.
    let standby = start_standby(&mirrored.etcd, QUICK).await;
    let plan = mirrored.steer(&["--plan", "--standby", standby.url(0)]).await.unwrap();
    assert!(plan.contains("The data is equal: keys and history") && plan.contains("writes a second"), "{plan}");
    let moved_at = write_every_kind(&old, "planned").await;

    let moved = mirrored.steer(&["--yes"]).await.unwrap();
    assert!(moved.contains(&format!("took over at revision {moved_at}.")), "{moved}");
    assert!(moved.contains("The data was equal at the move"), "{moved}");
    assert_equal(&front, &old).await;
    assert!(old.put(put_request("fenced", "", 0)).await.unwrap_err().to_string().contains("corrupt cluster"));
    assert!(front.alarm(pb::AlarmRequest::default()).await.unwrap().alarms.is_empty(), "the fence is not our alarm");
    assert!(mirrored.steer(&[]).await.unwrap().contains("took over at revision"), "moving again changes nothing");

    write_every_kind(&front, "moved").await;
    // A lease that ends here must end at the standby in the same revision, and one that is renewed here must not.
    let renewed = front.session(4).await.unwrap();
    front.put(put_request("renewed", "", renewed.lease())).await.unwrap();
    front.put(put_request("expiring", "", grant(&front, 6).await)).await.unwrap();
    let expiring = pb::RangeRequest { key: "expiring".into(), ..Default::default() };
    until("the lease has expired", async || front.range(expiring.clone()).await.unwrap().count == 0).await;
    compact(&front, moved_at).await;

    let undone = mirrored.steer(&["--undo"]).await.unwrap();
    assert!(undone.contains(&format!("Following the etcd at {}", standby.url(0))), "{undone}");
    let new = client(standby.urls());
    let last = write_every_kind(&front, "returned").await;
    assert_equal(&front, &new).await;
    assert!(history(&front, moved_at, last).await == history(&new, moved_at, last).await);
    assert_eq!(front.range(pb::RangeRequest { key: "renewed".into(), ..Default::default() }).await.unwrap().count, 1);
    assert_eq!(contents(&old).await.unwrap().revision, moved_at);

    // A restart with the old flags must not lead back to the fenced etcd.
    let mut mirrored = mirrored;
    mirrored.cluster.kill_all().unwrap();
    mirrored.heal().await.unwrap();
    let front = client(mirrored.fanout_urls());
    assert_eq!(put(&front, "restarted", "").await, contents(&new).await.unwrap().revision);

    mirrored.steer(&["--yes"]).await.unwrap();
    assert!(mirrored.steer(&["--finish"]).await.unwrap().contains("is finished"));
    assert!(refusal(mirrored.steer(&["--undo"]).await).contains("can't be undone"));
    put(&front, "finished", "").await;
    standby.finish();
    mirrored.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_get_their_whole_time_after_a_move_and_then_expire() {
    let Some(_turn) = turn("leases in a move").await else { return };
    let mirrored = start_mirror(start_etcd(1, QUICK).await).await;
    let (front, old) = (client(mirrored.fanout_urls()), client(mirrored.etcd.urls()));
    // The mirror never hears of these renewals, so its own timer for the lease has run out by the move.
    let session = old.session(4).await.unwrap();
    old.put(put_request("leased", "", session.lease())).await.unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    mirrored.steer(&["--yes"]).await.unwrap();
    assert_eq!(front.lease_keep_alive(session.lease()).await.unwrap().ttl, 4);
    drop(session);
    until("the lease has expired", async || front.range(everything()).await.unwrap().count == 0).await;
    mirrored.finish();
}
