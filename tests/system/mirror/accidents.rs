//! The slips of an operator who moves for the first time. Each test has an etcd and a mirror of one member.

use std::process::Stdio;
use std::time::Duration;

use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request};
use tailwater_client::Client;
use tailwater_testkit::{async_command, until};
use tailwater_tests::cluster::{Cluster, Gate, Link, Setup, printed};
use tailwater_tests::{Kind, Node, program};
use tokio::process::Command;

use crate::mirror::obstacles::set_alarm;
use crate::mirror::support::*;

async fn mirror_of(urls: &str) -> (Node, Client) {
    let mut node = Node::new().unwrap().with(&["--follow-etcd", urls]);
    node.start(Vec::new()).await.unwrap();
    let front = client([node.endpoint()]);
    (node, front)
}

async fn restart(mut node: Node, urls: &str) -> Node {
    node.kill().unwrap();
    let mut node = node.with(&["--follow-etcd", urls]);
    node.start(Vec::new()).await.unwrap();
    node
}

fn command(url: &str, arguments: &[&str]) -> Command {
    let mut command = async_command(program(Kind::Tailwater).unwrap());
    command.args(["move", "--endpoints", url]).args(arguments).kill_on_drop(true);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

async fn steer(node: &Node, arguments: &[&str]) -> anyhow::Result<String> {
    printed(&command(node.endpoint(), arguments).output().await?)
}

async fn until_status(url: &str, text: &str) {
    let status =
        async || printed(&command(url, &["--status"]).output().await.unwrap()).unwrap_or_else(|it| it.to_string());
    until(&format!("the status says {text:?}"), async || status().await.contains(text)).await;
}

async fn count(client: &Client) -> i64 {
    client.range(pb::RangeRequest { count_only: true, serializable: true, ..everything() }).await.unwrap().count
}

#[tokio::test(flavor = "multi_thread")]
async fn two_mirrors_never_both_take_over() {
    let Some(_turn) = turn("two mirrors").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let ((one, _), (other, _)) = (mirror_of(etcd.url(0)).await, mirror_of(etcd.url(0)).await);
    etcd.pause(0).unwrap();
    let resume = async {
        until_status(one.endpoint(), "A move is running").await;
        until_status(other.endpoint(), "A move is running").await;
        etcd.resume(0).unwrap();
    };
    let (first, second, ()) = tokio::join!(steer(&one, &["--yes"]), steer(&other, &["--yes"]), resume);
    assert!(first.is_err() || second.is_err());
    if first.is_err() && second.is_err() {
        until("no fence is left", async || client(etcd.urls()).put(put_request("k", "", 0)).await.is_ok()).await;
    }
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_that_a_move_has_fenced_is_neither_followed_nor_copied() {
    let Some(_turn) = turn("a fenced etcd").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let ((moved, _), (left, front)) = (mirror_of(etcd.url(0)).await, mirror_of(etcd.url(0)).await);
    steer(&moved, &["--yes"]).await.unwrap();
    let tailwater_flags = vec![format!("--follow-etcd={}", etcd.url(0))];
    let mut late = Cluster::new(Setup { tailwater_flags, ..Setup::new(Kind::Tailwater, 1) }).await.unwrap();
    late.launch(0).unwrap();
    until_status(left.endpoint(), "another move has fenced").await;
    assert!(!matches!(tokio::time::timeout(Duration::from_secs(1), front.range(everything())).await, Ok(Ok(_))));
    until_status(late.url(0), "another move has fenced").await;
    late.finish();
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn another_etcd_is_ignored_until_the_operator_accepts_it() {
    let Some(_turn) = turn("another etcd").await else { return };
    let (mut etcd, stranger) = (start_etcd(1, QUICK).await, start_etcd(1, QUICK).await);
    let (node, front) = mirror_of(etcd.url(0)).await;
    let node = restart(node, &[stranger.url(0), etcd.url(0)].join(",")).await;
    until_status(node.endpoint(), "remove it from --follow-etcd").await;
    put(&front, "precious", "").await;
    assert!(steer(&node, &["--accept-new-etcd"]).await.unwrap().contains("nothing to accept"));
    etcd.kill_all().unwrap();
    until_status(node.endpoint(), "--accept-new-etcd").await;
    assert_eq!((count(&front).await, count(&client(stranger.urls())).await), (1, 0));
    steer(&node, &["--accept-new-etcd"]).await.unwrap();
    until("the stranger is copied", async || count(&front).await == 0).await;
    until("the old data is kept", async || node.log().contains("keeps old data")).await;
    stranger.finish();
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_can_be_dropped_and_can_change_its_address_after_an_undo() {
    let Some(_turn) = turn("a standby's address").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let (node, front) = mirror_of(etcd.url(0)).await;
    put(&front, "before", "").await;
    let standby = start_standby(&etcd, QUICK).await;
    let gate = Gate::start(standby.url(0)).await.unwrap();
    steer(&node, &["--standby", standby.url(0)]).await.unwrap();
    steer(&node, &["--drop-standby"]).await.unwrap();
    assert!(refusal(steer(&node, &["--undo"]).await).contains("There is no standby"));
    steer(&node, &["--undo", &format!("--standby={}", gate.url())]).await.unwrap();
    gate.set(Link::Held);
    let node = restart(node, standby.url(0)).await;
    until_status(node.endpoint(), &format!("Following the etcd at {}, 0", standby.url(0))).await;
    standby.finish();
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_neither_hides_a_direct_client_nor_invents_one() {
    let Some(_turn) = turn("a restart before a move").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let ((used, front), old) = (mirror_of(etcd.url(0)).await, client(etcd.urls()));
    put(&front, "through", "").await;
    let used = restart(used, etcd.url(0)).await;
    assert!(steer(&used, &["--plan"]).await.unwrap().contains("No client was seen"));

    // One mirror sees the put before its restart, and the other is down.
    let (mut unused, _) = mirror_of(etcd.url(0)).await;
    unused.kill().unwrap();
    put(&old, "direct", "").await;
    client([used.endpoint()]).range(everything()).await.unwrap();
    unused.start(Vec::new()).await.unwrap();
    for node in [&restart(used, etcd.url(0)).await, &unused] {
        let refused = refusal(steer(node, &[]).await);
        assert!(refused.contains("clients are writing directly") && refused.contains("or add --yes"), "{refused}");
    }
    put(&old, "not fenced", "").await;
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn forgotten_clients_are_named_and_keep_their_locks() {
    let Some(_turn) = turn("forgotten clients").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let ((node, front), old) = (mirror_of(etcd.url(0)).await, client(etcd.urls()));
    write_every_kind(&front, "through").await;
    let (through, direct) = (front.session(4).await.unwrap(), old.session(4).await.unwrap());
    let plan = async || steer(&node, &["--plan"]).await.unwrap();
    until("there is one watcher", async || plan().await.contains("no watchers other than this mirror")).await;
    front.put(put_request("through/lock", "", through.lease())).await.unwrap();
    old.put(put_request("lock\n", "", direct.lease())).await.unwrap();
    let mut watch = old.watch(pb::WatchCreateRequest { key: "lock\n".into(), start_revision: 1, ..Default::default() });
    watch.next().await.unwrap().unwrap();
    let lease = format!("at the etcd: {:016x} with \"lock\\n\".", direct.lease());
    until("the lease is named", async || plan().await.contains(&lease)).await;
    let mut quota = tailwater_testkit::command(program(Kind::Tailwater).unwrap());
    quota.args(["quota", "set", "--prefix=full/", "--keys=1", "--endpoints", node.endpoint()]);
    printed(&quota.output().unwrap()).unwrap();
    put(&front, "full/1", "").await;
    put(&front, "full/2", "").await;
    let refused = refusal(steer(&node, &[]).await);
    assert!(refused.contains("than this mirror: 1.") && refused.contains("or add --yes"), "{refused}");
    old.put(put_request("lock\n", "not fenced", direct.lease())).await.unwrap();
    let moved = steer(&node, &["--yes"]).await.unwrap();
    assert!(steer(&node, &[]).await.unwrap().contains("took over at revision"), "a second run needs no consent");
    assert!(moved.contains("Warning: the quota of \"full/\" is full"), "{moved}");
    let before = moved.split("took over").next().unwrap();
    assert!(before.contains("most recently \"lock\\n\"") && before.contains("than this mirror: 1."), "{moved}");
    assert!(!moved.contains("through/"), "{moved}");

    let keys = count(&front).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(count(&front).await, keys);
    assert!(refusal(steer(&node, &["--status"]).await).contains(&format!("old etcd: {:016x}.", direct.lease())));
    // Without its fence the etcd ends the other lease, which is no lost write.
    let (fence, keys) = (old.alarm(pb::AlarmRequest::default()).await.unwrap().alarms[0], count(&old).await);
    until("the etcd has ended a lease", async || {
        set_alarm(&old, AlarmAction::Deactivate, fence).await;
        count(&old).await < keys
    })
    .await;
    until_status(node.endpoint(), "raised again").await;
    assert!(steer(&node, &["--finish", "--yes"]).await.unwrap().contains("No client has written"));
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_ends_on_ctrl_c_and_on_request() {
    let Some(_turn) = turn("cancelling").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let (node, _) = mirror_of(etcd.url(0)).await;
    etcd.pause(0).unwrap();
    for (by_signal, said) in [(true, "The job has ended"), (false, "The job was cancelled")] {
        let moving = command(node.endpoint(), &[]).spawn().unwrap();
        until_status(node.endpoint(), "A move is running").await;
        if by_signal {
            tailwater_testkit::signal(moving.id().unwrap(), "INT").unwrap();
        } else {
            assert!(steer(&node, &["--cancel"]).await.unwrap().contains("The job has ended"));
        }
        assert!(refusal(printed(&moving.wait_with_output().await.unwrap())).contains(said));
    }
    etcd.resume(0).unwrap();
    assert!(steer(&node, &["--cancel"]).await.unwrap().contains("No job is running"));
    steer(&node, &["--plan"]).await.unwrap();
    put(&client(etcd.urls()), "unfenced", "").await;
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cure_for_a_full_etcd_works_through_the_mirror() {
    let Some(_turn) = turn("a full etcd").await else { return };
    let etcd = start_etcd(1, &["--unsafe-no-fsync", "--quota-backend-bytes=4000000"]).await;
    let ((node, front), large) = (mirror_of(etcd.url(0)).await, "x".repeat(500_000));
    until("the etcd is full", async || front.put(put_request("large", &large, 0)).await.is_err()).await;
    until_status(node.endpoint(), "has a NOSPACE alarm").await;
    compact(&front, contents(&front).await.unwrap().revision).await;
    for words in [&["defrag"][..], &["alarm", "disarm"]] {
        let mut command = async_command(program(Kind::Tailwater).unwrap());
        printed(&command.args(words).args(["--endpoints", node.endpoint()]).output().await.unwrap()).unwrap();
    }
    put(&front, "large", &large).await;
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_delete_needs_one_watch_and_an_idle_etcd_gets_no_entries() {
    let Some(_turn) = turn("the cost to etcd").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let old = client(etcd.urls());
    for batch in 0..400 {
        let key = |at| format!("/registry/events/default/some-pod-of-a-deployment.{batch}.{at}");
        old.txn(txn((0..125).map(|at| Request::RequestPut(put_request(&key(at), "", 0))))).await.unwrap();
    }
    let (node, front) = mirror_of(etcd.url(0)).await;
    let all = pb::DeleteRangeRequest { key: "/".into(), range_end: "0".into(), prev_kv: false };
    front.txn(txn([Request::RequestDeleteRange(all)])).await.unwrap();
    assert_eq!((count(&front).await, node.log().matches("following etcd").count()), (0, 1));
    let before = etcd.status(0).await.unwrap().raft_index;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(etcd.status(0).await.unwrap().raft_index, before);
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_last_write_hides_neither_a_wrong_standby_nor_a_restore() {
    let Some(_turn) = turn("the same last write").await else { return };
    let (mut etcd, other, home) =
        (start_etcd(1, QUICK).await, start_etcd(1, QUICK).await, tempfile::tempdir().unwrap());
    let ((mut node, front), stranger) = (mirror_of(etcd.url(0)).await, client(other.urls()));
    let plan = ["--plan", "--standby", other.url(0)];
    grant(&stranger, 600).await;
    assert!(refusal(steer(&node, &plan).await).contains("leases of its own"));
    for (side, value) in [(&front, "ours"), (&stranger, "theirs")] {
        put(side, "setting", value).await;
        put(side, "heartbeat", "ok").await;
    }
    let theirs = contents(&stranger).await.unwrap();
    assert!(refusal(steer(&node, &plan).await).contains("its keys differ"));

    node.kill().unwrap();
    other.save(&home.path().join("other.db")).await.unwrap();
    etcd.restore_etcd(&home.path().join("other.db"), None).await.unwrap();
    node.start(Vec::new()).await.unwrap();
    until("the etcd is copied", async || contents(&front).await.is_ok_and(|found| found == theirs)).await;
    assert!(steer(&node, &["--plan"]).await.unwrap().contains("Warning: A new copy of the etcd was needed"));
    other.finish();
    etcd.finish();
}
