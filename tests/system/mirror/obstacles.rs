//! What a mirror refuses, and how it says so.

use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tailwater_client::Client;
use tailwater_testkit::{async_command, until};
use tailwater_tests::cluster::{Cluster, Mirrored, Setup, printed};
use tailwater_tests::{Kind, Node, program};

use crate::mirror::support::*;

pub(crate) async fn set_alarm(client: &Client, action: AlarmAction, alarm: pb::AlarmMember) {
    client
        .alarm(pb::AlarmRequest { action: action as i32, member_id: alarm.member_id, alarm: alarm.alarm })
        .await
        .unwrap();
}

pub(crate) async fn enable_auth(etcd: &Client) {
    let root = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    etcd.user_add(root).await.unwrap();
    etcd.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    etcd.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

async fn until_problem(mirrored: &Mirrored, text: &str) {
    let is_shown = async || mirrored.steer(&["--status"]).await.is_err_and(|error| error.to_string().contains(text));
    until(&format!("the status says {text:?}"), is_shown).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_obstacle_to_a_move_is_named() {
    let Some(_turn) = turn("obstacles").await else { return };
    let mirrored = start_mirror(start_etcd(1, QUICK).await).await;
    let (front, old) = (client(mirrored.fanout_urls()), client(mirrored.etcd.urls()));
    assert!(refusal(mirrored.steer(&["--finish"]).await).contains("Run `tailwater move` first"));

    // A real CORRUPT alarm is not a fence: it reaches clients, and the mirror leaves it raised.
    let alarm = pb::AlarmMember { member_id: 7, alarm: pb::AlarmType::Corrupt as i32 };
    set_alarm(&old, AlarmAction::Activate, alarm).await;
    assert!(front.put(put_request("k", "", 0)).await.unwrap_err().to_string().contains("corrupt cluster"));
    assert!(refusal(mirrored.steer(&["--yes"]).await).contains("A CORRUPT alarm is raised"));
    set_alarm(&front, AlarmAction::Deactivate, alarm).await;
    put(&front, "k", "").await;

    mirrored.steer(&["--yes"]).await.unwrap();
    assert!(refusal(mirrored.steer(&["--undo"]).await).contains("There is no standby"));

    // An etcd with other data is never written to.
    let other = start_etcd(1, QUICK).await;
    put(&client(other.urls()), "other", "").await;
    put(&front, "later", "").await;
    let refused = refusal(mirrored.steer(&["--undo", "--standby", other.url(0)]).await);
    assert!(refused.contains("Restore it from a new snapshot"), "{refused}");
    assert_eq!(contents(&client(other.urls())).await.unwrap().revision, 2);

    assert!(!mirrored.steer(&["--status"]).await.unwrap().contains("standby"), "a refused standby isn't stored");

    // Someone disarms the fence while the mirror is paused, and a forgotten client writes to the old etcd.
    let fence = old.alarm(pb::AlarmRequest::default()).await.unwrap().alarms[0];
    (0..3).for_each(|slot| mirrored.cluster.pause(slot).unwrap());
    set_alarm(&old, AlarmAction::Deactivate, fence).await;
    put(&old, "stray key", "").await;
    (0..3).for_each(|slot| mirrored.cluster.resume(slot).unwrap());
    until_problem(&mirrored, "has taken writes").await;
    assert!(old.put(put_request("fenced", "", 0)).await.unwrap_err().to_string().contains("corrupt cluster"));
    let mut status = async_command(program(Kind::Tailwater).unwrap());
    let shown =
        printed(&status.args(["status", "--endpoints", mirrored.cluster.url(3)]).output().await.unwrap()).unwrap();
    assert!(shown.contains("has taken writes") && !shown.contains("stray key"), "{shown}");
    for action in ["--finish", "--undo"] {
        let refused = refusal(mirrored.steer(&[action]).await);
        assert!(refused.contains("for example to \"stray key\"") && refused.contains("or add --yes"), "{refused}");
    }
    let finished = mirrored.steer(&["--finish", "--yes"]).await.unwrap();
    assert!(finished.contains("for example to \"stray key\"") && finished.contains("Stop the old etcd"), "{finished}");
    other.finish();
    mirrored.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_its_own_data_never_becomes_a_mirror() {
    let Some(_turn) = turn("no mirror").await else { return };
    let mut node = Node::new().unwrap();
    node.start(Vec::new()).await.unwrap();
    let etcd = Cluster::start(Setup::new(Kind::Etcd, 1)).await.unwrap();
    for (url, reason) in [(node.endpoint(), "is not a mirror"), (etcd.url(0), "is an etcd")] {
        let mut command = async_command(program(Kind::Tailwater).unwrap());
        assert!(refusal(printed(&command.args(["move", "--endpoints", url]).output().await.unwrap())).contains(reason));
    }
    node.terminate().unwrap();
    let mut node = node.with(&["--follow-etcd", etcd.url(0)]);
    assert!(!node.try_start(Vec::new()).await.unwrap());
    assert!(node.log().contains("created without --follow-etcd"), "{}", node.log());
    etcd.finish();
}
