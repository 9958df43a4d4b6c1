//! Tests members that start on the wrong disk, or with only one of their two disks.

use std::fs;
use std::process::Stdio;

use tailwater_testkit::{free_port, wait_until};

use crate::cluster::{Cluster, kill};
use crate::kept::{copy, export, put, stop};
use crate::support::{Server, tailwater};

fn start_all(cluster: &mut Cluster) -> [Server; 3] {
    let mut members = [0, 1, 2].map(|at| cluster.start(at, &[]));
    members.iter_mut().for_each(Server::wait_ready);
    members
}

fn refused(mut server: Server, reason: &str) {
    server.wait_for(reason);
    assert_eq!(server.wait().code(), Some(1));
}

fn status(server: &Server) -> String {
    let output = tailwater(&["status", &format!("--endpoints=127.0.0.1:{}", server.port)])
        .stdout(Stdio::piped())
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_disk_of_another_member_or_cluster_is_refused_or_reported() {
    let mut cluster = Cluster::new();
    let [first, second, third] = start_all(&mut cluster);
    drop((second, third));
    fs::remove_dir_all(cluster.data(2)).unwrap();
    copy(&cluster.data(1), &cluster.data(2));
    refused(cluster.start(2, &[]), "belongs to member m1");

    // Under a name of its own, the copy looks like a member that has moved, unless its twin answers.
    let mut second = cluster.start(1, &[]);
    second.wait_ready();
    // Start scripts wait for this text of etcd after a restart.
    second.wait_for("established TCP streaming connection with remote peer");
    refused(cluster.start(2, &["--name=moved"]), "is a second copy of member");

    fs::remove_dir_all(cluster.data(2)).unwrap();
    let alone = format!("--initial-cluster=m2={}", cluster.peer_urls[2][0]);
    let mut third = cluster.start(2, &[&alone, "--initial-cluster-token=another"]);
    third.wait_ready();
    let told = status(&first);
    assert!(told.contains("belongs to another cluster") && told.matches("\nm2  ").count() == 1, "{told}");
    // And for this one, at a member that reaches another cluster.
    second.wait_for(r#""error":"cluster ID mismatch""#);
    let reached = first.log().matches("established TCP streaming connection with remote peer").count();
    assert!(reached <= 2, "once for each other member, however often it connects: {}", first.log());
}

#[test]
fn a_copy_stays_out_until_the_member_list_names_it() {
    let mut cluster = Cluster::new();
    let [first, second, _third] = start_all(&mut cluster);
    stop(second);
    copy(&cluster.data(1), &cluster.data(7));
    let url = format!("http://127.0.0.1:{}", free_port());
    let own = [
        format!("--data-dir={}", cluster.data(7).display()),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--listen-client-urls=http://127.0.0.1:{}", free_port()),
    ];
    let moved: Vec<_> = own.iter().map(String::as_str).collect();
    let mut second = cluster.start(1, &[]);
    second.wait_ready();
    refused(cluster.start(1, &moved), "which is running at");
    put(&second, "after the copy");
    stop(second);
    let mut again = cluster.start(1, &moved);
    again.wait_for("no other member lists this address");
    let log = again.log();
    let update = log.split("`tailwater ").nth(1).unwrap().split('`').next().unwrap();
    wait_until("the list is changed", || first.command(update).is_ok());
    drop(again);
    let mut copy = cluster.start(1, &moved);
    copy.wait_for("it is recovering");
    copy.wait_ready();
    // The original is the copy now.
    refused(cluster.start(1, &[]), "is a second copy of member");
}

#[test]
fn a_raft_log_is_used_only_with_its_own_data_directory() {
    let home = tempfile::tempdir().unwrap();
    let [data, wal, old_data, old_wal, own_wal, file] =
        ["data", "wal", "old-data", "old-wal", "own-wal", "export.db"].map(|name| home.path().join(name));
    let start = || Server::start_in(home.path(), &[&format!("--wal-dir={}", wal.display())]);
    let mut old = start();
    (0..5).for_each(|_| put(&old, "old"));
    kill(&mut old);
    fs::rename(&data, &old_data).unwrap();
    refused(old.again(home.path().join("log1")), "If that disk is lost, move the files");
    fs::rename(&wal, &old_wal).unwrap();
    let mut new = start();
    new.signal("TERM");
    new.wait();
    let (code, errors) = export(&old_data, &file);
    assert!(code == Some(1) && errors.contains("ln -sfn") && !file.exists(), "{errors}");

    fs::rename(&wal, &own_wal).unwrap();
    fs::rename(&old_wal, &wal).unwrap();
    refused(new.again(home.path().join("log2")), "contains the raft log of member");
    // Earlier releases wrote no label.
    let label = fs::read_dir(&wal).unwrap().flatten().find(|it| it.file_name().to_string_lossy().contains("member-"));
    fs::remove_file(label.unwrap().path()).unwrap();
    refused(new.again(home.path().join("log3")), "doesn't belong to this member's state");

    fs::remove_dir_all(&wal).unwrap();
    fs::rename(&own_wal, &wal).unwrap();
    stop(start());
    assert_eq!(export(&data, &file).0, Some(0));
}

#[test]
fn a_replaced_member_with_a_wal_dir_says_what_to_empty() {
    let mut cluster = Cluster::new();
    let [_first, _second, third] = start_all(&mut cluster);
    stop(third);
    let [data, old, wal] = [2, 8, 9].map(|at| cluster.data(at));
    fs::rename(data, &old).unwrap();
    cluster.start(2, &[]).wait_ready();
    let (old, wal) = (old.display(), wal.display());
    let back = cluster.start(2, &[&format!("--data-dir={old}"), &format!("--wal-dir={wal}")]);
    refused(back, &format!("empty {old} and {wal}"));
}

#[test]
fn a_survivor_logs_its_index_and_members_left_behind_stay_out() {
    let mut cluster = Cluster::new();
    drop(start_all(&mut cluster));
    cluster.start(0, &[]).wait_for("raft-index");
    let mut forced = cluster.start(0, &["--force-new-cluster"]);
    forced.wait_ready();
    let left = cluster.start(1, &[]);
    wait_until("the status warns", || status(&left).contains("m1: left behind by --force-new-cluster"));
    let told = status(&left);
    assert_eq!(told.matches(" Since ").count(), 1, "{told}");

    let is_stored = |file: fs::DirEntry| file.file_name().to_string_lossy().starts_with("yielded-to-");
    let raft = cluster.data(1).join("raft");
    wait_until("the quarantine is stored", || fs::read_dir(&raft).unwrap().flatten().any(is_stored));
    drop((forced, left));
    let left = cluster.start(1, &[]);
    wait_until("it is quarantined again", || status(&left).contains("has left it behind with --force-new-cluster"));
    wait_until("no dead member is said to serve", || status(&left).contains("No other member that answers is serving"));
    drop(left);
    cluster.start(1, &["--force-new-cluster"]).wait_ready();
}
