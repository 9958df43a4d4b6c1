//! Tests members with empty data directories, which either form a new cluster together or are not allowed to start.

use std::time::{Duration, Instant};

use tailwater_api::etcdserverpb as pb;

use crate::cluster::{Cluster, kill, run_commands};
use crate::support::{Server, get};

/// Waits until `member` reports that exactly the members in `names` can't start because their data directories are
/// empty.
fn wait_for_rejected(member: &Server, names: &[&str]) {
    let begun = Instant::now();
    loop {
        let status: serde_json::Value = serde_json::from_str(&get(member.port, "/status").body).unwrap();
        let away = status["turned_away"].as_array().unwrap();
        if away.iter().all(|one| one["kind"] == "empty_directory") && away.iter().map(|one| &one["name"]).eq(names) {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(30), "{status}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_cluster_is_founded_by_all_members_and_a_lost_disk_is_replaced_by_the_commands_in_the_log() {
    let mut cluster = Cluster::new();
    let mut first = cluster.start(0, &[]);
    let mut second = cluster.start(1, &[]);
    first.wait_for("waiting for other members");
    // The first report also lists m1 if that member is slow to start.
    first.wait_for(&format!("\"members\":\"m2={}\"", cluster.peer_urls[2][0]));
    kill(&mut second);
    second = cluster.start(1, &[]);
    second.wait_for("waiting for other members");
    assert!(!cluster.data(0).join("IDENTITY").exists() && !cluster.data(1).join("IDENTITY").exists());
    let mut third = cluster.start(2, &[]);
    [&mut first, &mut second, &mut third].into_iter().for_each(Server::wait_ready);

    kill(&mut third);
    std::fs::remove_dir_all(cluster.data(2)).unwrap();
    for state in ["new", "existing"] {
        let flag = format!("--initial-cluster-state={state}");
        let mut refused = cluster.start(2, &[&flag, "--replace-lost-members=false"]);
        assert_eq!(refused.wait().code(), Some(1));
        assert!(refused.log().contains("has already been bootstrapped"), "{}", refused.log());
        assert!(!cluster.data(2).join("IDENTITY").exists());
        for member in [&first, &second].into_iter() {
            wait_for_rejected(member, &["m2"]);
        }
        if state == "existing" {
            run_commands(refused.log().lines().last().unwrap());
        }
    }
    let mut third = cluster.start(2, &["--initial-cluster-state=existing"]);
    third.wait_ready();
    for member in [&first, &second, &third].into_iter() {
        wait_for_rejected(member, &[]);
    }
}

#[test]
fn two_empty_members_do_not_found_a_cluster_while_the_third_may_have_data() {
    let mut cluster = Cluster::new();
    let mut members: Vec<Server> = (0..3).map(|at| cluster.start(at, &[])).collect();
    members.iter_mut().for_each(Server::wait_ready);
    members.iter_mut().for_each(kill);
    (1..3).for_each(|at| std::fs::remove_dir_all(cluster.data(at)).unwrap());
    let mut empty: Vec<Server> = (1..3).map(|at| cluster.start(at, &[])).collect();
    for member in &mut empty {
        member.wait_for("waiting for other members");
    }
    let _old = cluster.start(0, &[]);
    for member in &mut empty {
        member.wait_for("still has its data with --force-new-cluster");
    }
    assert!((1..3).all(|at| !cluster.data(at).join("IDENTITY").exists()));
}

/// Returns the member's value of `k`, or its error.
async fn value_at(member: &Server) -> Result<Vec<u8>, tonic::Status> {
    let get = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let kvs = member.kv().await.range(get).await?.into_inner().kvs;
    Ok(kvs.first().map(|kv| kv.value.to_vec()).unwrap_or_default())
}

/// Regression test: both clusters have the same IDs, so their members used to work together and serve different data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_a_cluster_that_was_founded_again_is_quarantined_for_the_first_one() {
    let mut cluster = Cluster::new();
    let mut members = Vec::new();
    // With more writes, the new cluster looks to the old members as if it were merely ahead.
    for (value, writes, stopped) in [("old", 1, 3), ("new", 5, 2)] {
        members = (0..3).map(|at| cluster.start(at, &[])).collect();
        members.iter_mut().for_each(Server::wait_ready);
        let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        for _ in 0..writes {
            members[0].kv().await.put(put.clone()).await.unwrap();
        }
        for (at, member) in members.iter_mut().enumerate().take(stopped) {
            kill(member);
            std::fs::rename(cluster.data(at), cluster.data(at).with_extension(value)).unwrap();
        }
    }
    for (at, member) in members.iter_mut().enumerate().take(2) {
        std::fs::rename(cluster.data(at).with_extension("old"), cluster.data(at)).unwrap();
        *member = cluster.start(at, &[]);
    }
    members[..2].iter_mut().for_each(Server::wait_ready);
    let begun = Instant::now();
    loop {
        let (returned, forgotten) = (value_at(&members[0]).await, value_at(&members[2]).await);
        assert!(returned.as_ref().ok().is_none_or(|value| value == b"old"), "{returned:?}");
        assert!(forgotten.is_err(), "the forgotten member serves {forgotten:?}");
        if returned.is_ok()
            && forgotten.is_err_and(|error| error.message().contains("differs from that of its cluster"))
        {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{}", members[2].log());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A supervisor with `Restart=on-failure` must not keep restarting a removed member.
#[test]
fn removed_member_exits_successfully_on_every_start() {
    let mut cluster = Cluster::new();
    let mut members: Vec<Server> = (0..3).map(|at| cluster.start(at, &[])).collect();
    members.iter_mut().for_each(Server::wait_ready);
    let status: serde_json::Value = serde_json::from_str(&get(members[2].port, "/status").body).unwrap();
    let id = status["node"]["id"].as_str().unwrap();
    run_commands(&format!("`etcdctl member remove {id} --endpoints=http://127.0.0.1:{}`", members[0].port));
    let mut removed = members.remove(2);
    for _ in 0..2 {
        assert_eq!(removed.wait().code(), Some(0), "{}", removed.log());
        assert!(removed.log().contains("this member was removed from the cluster and is exiting"), "{}", removed.log());
        removed = cluster.start(2, &[]);
    }
}

/// etcd's runbooks delete the folder `member` in between, which deletes nothing here.
#[test]
fn removed_member_that_is_added_again_joins_unless_replacing_is_off() {
    let mut cluster = Cluster::new();
    let mut members: Vec<Server> = (0..3).map(|at| cluster.start(at, &[])).collect();
    members.iter_mut().for_each(Server::wait_ready);
    members[0].command("put key value").unwrap();
    let status: serde_json::Value = serde_json::from_str(&get(members[2].port, "/status").body).unwrap();
    let (id, peer) = (status["node"]["id"].as_str().unwrap(), &cluster.peer_urls[2][0]);
    let endpoints = format!("--endpoints=http://127.0.0.1:{}", members[0].port);
    kill(&mut members[2]);
    run_commands(&format!(
        "`etcdctl member remove {id} {endpoints}` `etcdctl member add m2 --peer-urls={peer} {endpoints}`"
    ));

    let mut refused = cluster.start(2, &["--initial-cluster-state=existing", "--replace-lost-members=false"]);
    assert_eq!(refused.wait().code(), Some(0), "{}", refused.log());
    let mut joined = cluster.start(2, &["--initial-cluster-state=existing"]);
    joined.wait_for("moving its old data aside");
    joined.wait_ready();
    assert_eq!(joined.command("get key").unwrap(), "key\nvalue\n");
}
