//! Tests the storage quota, its alarm, how space goes back to the disk, and the limit on memory.

use std::path::Path;

use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction, maintenance_client::MaintenanceClient};
use tailwater_testkit::{until, wait_until};

use crate::support::Server;

const QUOTA: &str = "--quota-backend-bytes=16MiB";

/// Puts 256 KiB that don't compress, and returns the revision.
async fn put(server: &Server, number: usize) -> Option<i64> {
    let mut value = vec![0; 256 << 10];
    rand::fill(&mut value[..]);
    let put = pb::PutRequest { key: format!("/k/{number}").into(), value: value.into(), ..Default::default() };
    Some(server.kv().await.put(put).await.ok()?.into_inner().header?.revision)
}

async fn fill(server: &Server) {
    for number in 0.. {
        if put(server, number).await.is_none() {
            break;
        }
    }
    wait_until("the alarm is raised", || has_alarm(server));
}

fn empty(server: &Server) {
    let revision = server.revision_of("del /k/ --prefix");
    server.command(&format!("compact {revision} --physical")).unwrap();
}

/// Sends the txn of Kubernetes' compactor, and returns the revision.
async fn compactors_txn(server: &Server, value: &str) -> Option<i64> {
    let put = pb::PutRequest { key: "compact_rev_key".into(), value: value.to_owned().into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    let answer = server.kv().await.txn(pb::TxnRequest { success, ..Default::default() }).await;
    Some(answer.ok()?.into_inner().header?.revision)
}

fn has_alarm(server: &Server) -> bool {
    server.command("alarm list").unwrap().contains("NOSPACE")
}

fn directory_bytes(path: &Path) -> u64 {
    std::fs::read_dir(path).unwrap().filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

#[tokio::test]
async fn garbage_raises_no_alarm_and_goes_back_to_the_disk() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::start_in(home.path(), &[QUOTA, "--cache-bytes=16MiB"]);
    // 12 MiB of keys are rewritten four times, with at most 2 MiB of history.
    for number in 0..240 {
        let revision = put(&server, number % 48).await.unwrap_or_else(|| panic!("put {number} was refused"));
        if number % 8 == 0 {
            server.command(&format!("compact {revision}")).unwrap();
        }
    }
    let state = home.path().join("data/state");
    let before = directory_bytes(&state);
    empty(&server);
    wait_until("the directory has shrunk", || directory_bytes(&state) < before / 10);
    wait_until("the metric shows that", || server.metric("tailwater_eventlog_disk_bytes") < 1e6);
}

#[tokio::test]
async fn a_member_ends_its_own_alarm_also_after_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(home.path(), &[QUOTA]);
    fill(&server).await;
    server.signal("KILL");
    server.wait();
    let mut server = server.again(home.path().join("again"));
    server.wait_ready();
    assert!(has_alarm(&server));
    assert!(server.command("status").unwrap().contains("NOSPACE is raised"));
    empty(&server);
    until("writes work again", async || put(&server, 0).await.is_some()).await;
    assert!(!has_alarm(&server));
}

#[tokio::test]
async fn an_alarm_stays_if_the_flag_says_so_or_an_operator_has_raised_it() {
    let (flagged, raised) = (Server::start(&[QUOTA, "--auto-disarm-nospace=false"]), Server::start(&[QUOTA]));
    let later = Server::start(&[QUOTA]);
    for server in [&flagged, &raised, &later] {
        fill(server).await;
    }
    let mut maintenance = MaintenanceClient::new(raised.channel().await);
    let member_id = maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner().header.unwrap().member_id;
    let (action, alarm) = (AlarmAction::Activate as i32, pb::AlarmType::Nospace as i32);
    maintenance.alarm(pb::AlarmRequest { action, member_id, alarm }).await.unwrap();
    assert_eq!((compactors_txn(&flagged, "1").await, compactors_txn(&raised, "1").await), (None, None));
    empty(&flagged);
    empty(&raised);
    // The others have had two rounds by the time that this one has ended its alarm twice.
    for _ in 0..2 {
        empty(&later);
        wait_until("the alarm has ended", || !has_alarm(&later));
        fill(&later).await;
    }
    assert!(has_alarm(&flagged) && has_alarm(&raised));
}

#[tokio::test]
async fn the_compactor_of_kubernetes_passes_the_alarm_within_a_bound() {
    let server = Server::start(&[QUOTA]);
    while put(&server, 0).await.is_some() {}
    wait_until("the alarm is raised", || has_alarm(&server));
    assert_eq!(compactors_txn(&server, &"1".repeat(21)).await, None);
    let mut revision = 0;
    for _ in 0..100 {
        revision = compactors_txn(&server, "1").await.unwrap();
    }
    assert_eq!(compactors_txn(&server, "1").await, None);
    assert!(has_alarm(&server) && server.command("put small value").is_err());
    server.command(&format!("compact {revision}")).unwrap();
    until("writes work again", async || put(&server, 0).await.is_some()).await;
}

#[tokio::test]
async fn a_stalled_backup_is_ended_before_it_slows_writes_down() {
    let server = Server::start(&["--quota-backend-bytes=32MiB"]);
    for number in 0..64 {
        put(&server, number).await.unwrap();
    }
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let mut backup = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    backup.message().await.unwrap();
    while !server.log().contains("ended a backup") {
        let mut revision = 0;
        for _ in 0..32 {
            revision = put(&server, 0).await.unwrap();
        }
        server.command(&format!("compact {revision}")).unwrap();
    }
    assert!(server.metric("tailwater_writes_throttled") < 1.0);
    let error = loop {
        match backup.message().await {
            Ok(piece) => assert!(piece.is_some(), "the backup claims to be whole"),
            Err(error) => break error,
        }
    };
    assert!(error.message().contains("the backup was ended"), "{error}");
    wait_until("the space is free", || server.metric("tailwater_eventlog_disk_bytes") < 1e8);
}

#[tokio::test]
async fn memory_stays_near_its_limit_under_a_watch_with_previous_values() {
    const KEYS: usize = 640;
    let server = Server::start(&["--soft-memory-bytes=100MiB", "--cache-bytes=20MiB", "--window-bytes=4MiB"]);
    for number in 0..KEYS {
        put(&server, number).await.unwrap();
    }
    let create =
        pb::WatchCreateRequest { key: "/k/".into(), range_end: "/k0".into(), prev_kv: true, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut client = pb::watch_client::WatchClient::new(server.channel().await);
    let mut watch = client.watch(tokio_stream::once(request)).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    for number in 0..KEYS {
        put(&server, number).await.unwrap();
        let event = watch.message().await.unwrap().unwrap().events.remove(0);
        assert_eq!(event.prev_kv.unwrap().value.len(), 256 << 10);
    }
    wait_until("memory is near the limit", || server.memory_bytes("RssAnon") < 125 << 20);
}
