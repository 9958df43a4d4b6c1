//! Tests that a snapshot is current, unless a flag asks for an older state.

use tailwater_testkit::wait_until;

use super::*;
use crate::cluster::Cluster;
use crate::support::command;

/// Returns what the command has written to its errors, and the revision of its file if it has succeeded.
fn save(server: &Server, flags: &[&str]) -> (String, Option<i64>) {
    let folder = tempfile::tempdir().unwrap();
    let (file, endpoints) = (folder.path().join("backup"), format!("--endpoints=127.0.0.1:{}", server.port));
    let (code, errors) =
        outcome(tailwater(&[&["snapshot", "save", file.to_str().unwrap(), &endpoints], flags].concat()));
    let status = (code == Some(0)).then(|| command(&format!("snapshot status {}", file.display())).unwrap());
    (errors, status.map(|status| status.split(", ").nth(1).unwrap().parse().unwrap()))
}

/// Makes a put as soon as the cluster takes one, and returns its revision.
fn put_soon(server: &Server, key: &str) -> i64 {
    let mut answer = Err(String::new());
    wait_until("the cluster takes writes", || {
        answer = server.command(&format!("put {key} 1 -w json"));
        answer.is_ok()
    });
    serde_json::from_str::<serde_json::Value>(&answer.unwrap()).unwrap()["header"]["revision"].as_i64().unwrap()
}

#[test]
fn a_snapshot_never_comes_from_a_member_that_is_behind() {
    let members = Members::start(3);
    let mut fanout = members.fanout("fanout", &[]);
    fanout.wait_ready();
    for member in &members.servers {
        member.signal("STOP");
        let revision = put_soon(&fanout, "key");
        member.signal("CONT");
        // A snapshot may be refused during an election.
        wait_until("a snapshot is saved", || {
            let (errors, saved) = save(&fanout, &[]);
            assert!(saved.is_none_or(|saved| saved >= revision && errors.contains("from the cluster")), "{errors}");
            saved.is_some()
        });
    }
}

#[test]
fn a_cluster_that_came_back_empty_does_not_replace_its_backup() {
    let (full, empty, folder) = (Server::start(&[]), Server::start(&[]), tempfile::tempdir().unwrap());
    let file = folder.path().join("nightly.db").display().to_string();
    let save = |server: &Server| {
        outcome(tailwater(&["snapshot", "save", &file, &format!("--endpoints=127.0.0.1:{}", server.port)]))
    };
    put_soon(&full, "key");
    assert_eq!([save(&full).0, save(&full).0], [Some(0); 2]);
    let backup = std::fs::read(&file).unwrap();
    let (code, errors) = save(&empty);
    assert!(code == Some(1) && errors.contains("so the file was kept"), "{errors}");
    assert_eq!(std::fs::read(&file).unwrap(), backup);
    command(&format!("snapshot status {file}.lower")).unwrap();

    for key in ["a", "b"] {
        put_soon(&empty, key);
    }
    assert!(save(&empty).1.contains("an earlier run found the cluster at a lower revision"));
    assert_eq!(std::fs::read(&file).unwrap(), backup);
    std::fs::remove_file(format!("{file}.lower")).unwrap();
    assert!(save(&empty).1.contains("the file lacks the older key a."));
    assert_eq!(std::fs::read(&file).unwrap(), backup);
    for words in ["put key 2", "put later 1", "del key", "put key 3"] {
        full.command(words).unwrap();
        assert_eq!(save(&full).0, Some(0), "{words}");
    }
}

/// Its clients write the same keys in the same order, so neither the keys nor the revision give it away.
#[test]
fn an_emptied_cluster_with_the_same_first_key_does_not_replace_its_backup() {
    let (full, empty, folder) = (Server::start(&[]), Server::start(&[]), tempfile::tempdir().unwrap());
    let file = folder.path().join("nightly.db");
    let save = format!("snapshot save {}", file.display());
    for key in ["heartbeat", "data"] {
        put_soon(&full, key);
    }
    full.command(&save).unwrap();
    let backup = std::fs::read(&file).unwrap();
    let revision = (0..3).map(|_| put_soon(&empty, "heartbeat")).max().unwrap();
    empty.command(&format!("compaction {revision}")).unwrap();
    for flag in ["", " --allow-stale"] {
        assert!(empty.command(&format!("{save}{flag}")).unwrap_err().contains("which began empty"));
        assert_eq!(std::fs::read(&file).unwrap(), backup);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}

#[test]
fn a_backup_from_before_a_force_is_set_aside_once() {
    let mut members = Members::start(1);
    let folder = tempfile::tempdir().unwrap();
    let save = format!("snapshot save {}", folder.path().join("nightly.db").display());
    let fanout = members.fanout("front", &[]);
    put_soon(&fanout, "key");
    fanout.command(&save).unwrap();
    drop(fanout);
    let backup = std::fs::read(folder.path().join("nightly.db")).unwrap();
    members.kill(0);
    members.restart(0, &["--force-new-cluster"]);
    let fanout = members.fanout("restarted", &[]);
    for key in ["a", "b"] {
        put_soon(&fanout, key);
        fanout.command(&save).unwrap();
    }
    let files = std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path());
    let aside: Vec<_> = files.filter(|file| !file.ends_with("nightly.db")).collect();
    assert!(aside.len() == 1 && std::fs::read(&aside[0]).unwrap() == backup, "{aside:?}");
}

#[test]
fn a_member_without_a_quorum_saves_only_on_request() {
    let mut cluster = Cluster::new();
    let mut members = [0, 1, 2].map(|at| cluster.start(at, &[]));
    members.iter_mut().for_each(Server::wait_ready);
    let [lonely, second, third] = members;
    let revision = put_soon(&lonely, "key");
    drop((second, third));
    let (errors, saved) = save(&lonely, &[]);
    assert!(saved.is_none() && errors.contains("or add --allow-stale"), "{errors}");
    assert_eq!(save(&lonely, &["--allow-stale"]).1, Some(revision));
}

#[test]
fn writes_that_only_a_fanout_has_outlive_the_loss_of_a_majority() {
    let mut members = Members::start(3);
    let mut fanout = members.fanout("front", &[]);
    let mut not_ahead = members.fanout("not-ahead", &["--prefixes=other"]);
    [&mut fanout, &mut not_ahead].into_iter().for_each(Server::wait_ready);
    put_soon(&fanout, "early");
    members.servers[2].signal("TERM");
    members.servers[2].wait();
    wait_until("a key is changed", || fanout.command("put early 2").is_ok());
    let revision = put_soon(&fanout, "late");
    wait_until("the fanout has it", || fanout.command("get late").is_ok());
    members.kill(0);
    members.kill(1);
    members.servers[2] = members.spawn(2, &[]);
    members.servers[2].wait_for("serving peer traffic");

    assert_eq!(save(&fanout, &[]).1, None);
    let status = fanout.command("status").unwrap();
    assert!(status.contains(&format!("front is furthest ahead, at revision {revision}")), "{status}");
    let row = status.lines().find(|line| line.starts_with("m2 ")).unwrap();
    assert!(row.contains("not ready"), "{status}");
    let (errors, saved) = save(&fanout, &["--allow-stale"]);
    assert!(saved.is_some_and(|saved| saved < revision) && errors.contains("may lack acknowledged writes"), "{errors}");

    members.kill(2);
    members.restart(2, &["--force-new-cluster"]);
    wait_until("a fanout that has lost nothing follows", || not_ahead.command("put other 1").is_ok());
    wait_until("the other says why not", || get(fanout.port, "/readyz").body.contains("its cluster has lost"));
    let status = fanout.command("status").unwrap();
    assert!(status.contains("--from-memory") && !status.contains("start the nodes in its --upstream"), "{status}");
    let rescued = members.home.path().join("rescued").display().to_string();
    let rescue = format!("snapshot save {rescued} --from-memory");
    fanout.command(&rescue).unwrap();

    drop(fanout);
    let fanout = members.fanout("restarted", &[]);
    wait_until("the fanout has the survivor's keys", || fanout.command("get late") == Ok(String::new()));
    assert!(fanout.command(&rescue).unwrap_err().contains("Save to another file"));
    let restore = format!("restore --snapshot={rescued} --prefix=early --prefix=late");
    wait_until("the keys are back", || fanout.command(&restore).is_ok());
    assert_eq!(fanout.command("get early m").unwrap(), "early\n2\nlate\n1\n");
    put_soon(&fanout, "later");
    assert!(fanout.command(&restore).unwrap_err().contains("this undoes writes"));
    assert_eq!(fanout.command("get later").unwrap(), "later\n1\n");
    for words in ["del later", "del early", "del late"] {
        fanout.command(words).unwrap();
    }
    for flag in ["", " --missing"] {
        assert!(fanout.command(&format!("{restore}{flag}")).unwrap_err().contains("this brings back early,"));
        assert_eq!(fanout.command("get early m").unwrap(), "");
    }
    fanout.command(&format!("{restore} --yes")).unwrap();
    assert_eq!(fanout.command("get early m").unwrap(), "early\n2\nlate\n1\n");
}

#[test]
fn a_rescue_after_a_rollback_keeps_the_writes_that_reuse_its_revisions() {
    let mut members = Members::start(1);
    let mut fanout = members.fanout("front", &[]);
    fanout.wait_ready();
    put_soon(&fanout, "early");
    members.kill(0);
    let [data, old_disk] = ["m0", "old"].map(|name| members.home.path().join(name));
    assert!(tailwater_testkit::command("cp").arg("-a").args([&data, &old_disk]).status().unwrap().success());
    members.restart(0, &[]);
    let revision = put_soon(&fanout, "lost");
    wait_until("the fanout has it", || fanout.command("get lost").is_ok());
    members.kill(0);
    let rescued = members.home.path().join("rescued").display().to_string();
    fanout.command(&format!("snapshot save {rescued} --from-memory")).unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old_disk, &data).unwrap();
    members.restart(0, &[]);
    wait_until("the fanout goes back", || fanout.command("get lost") == Ok(String::new()));
    assert_eq!(put_soon(&fanout, "later"), revision);

    let restore = format!("restore --snapshot={rescued} --prefix=early --prefix=l");
    assert!(fanout.command(&restore).unwrap_err().contains("this undoes writes"));
    fanout.command(&format!("{restore} --missing")).unwrap();
    assert_eq!(fanout.command("get l m").unwrap(), "later\n1\nlost\n1\n");
}

#[test]
fn a_fanout_keeps_the_survivors_writes_when_the_old_members_take_over() {
    let mut members = Members::start(3);
    let mut fanout = members.fanout("front", &[]);
    fanout.wait_ready();
    // The next write needs the survivor, so the fanout can't get ahead of it.
    members.kill(0);
    put_soon(&fanout, "early");
    members.kill(1);
    members.kill(2);
    members.restart(2, &["--force-new-cluster"]);
    wait_until("the fanout follows the survivor", || fanout.command("get early").is_ok());
    let revision = put_soon(&fanout, "forced");

    members.kill(2);
    members.servers[0] = members.spawn(0, &[]);
    members.restart(1, &[]);
    wait_until("the fanout says why it refuses", || get(fanout.port, "/readyz").body.contains("its cluster has lost"));
    assert_eq!(save(&fanout, &["--from-memory"]).1, Some(revision));
}

/// Another token gives the empty cluster another ID, which a fanout notices in another way.
#[test]
fn a_fanout_keeps_the_last_copy_until_the_members_are_restored() {
    for token in ["--initial-cluster-token=etcd-cluster", "--initial-cluster-token=another"] {
        let mut members = Members::start(1);
        let mut keeping = members.fanout("keeping", &[]);
        let mut allowed = members.fanout("allowed", &["--allow-unsafe=empty-cluster"]);
        [&mut keeping, &mut allowed].into_iter().for_each(Server::wait_ready);
        put_soon(&keeping, "only-copy");
        let lease = keeping.command("lease grant 600").unwrap().split(' ').nth(1).unwrap().to_owned();
        keeping.command(&format!("put leased 1 --lease={lease}")).unwrap();
        let has = |node: &Server, keys: &str| node.command("get only-copy").is_ok_and(|found| found == keys);
        wait_until("both have the key", || has(&allowed, "only-copy\n1\n"));
        let data = members.home.path().join("m0");
        let lose_disk = |members: &mut Members| {
            members.kill(0);
            std::fs::remove_dir_all(&data).unwrap();
        };

        lose_disk(&mut members);
        members.restart(0, &[token]);
        wait_until("one follows", || has(&allowed, ""));
        wait_until("the other says why not", || get(keeping.port, "/readyz").body.contains("came back empty"));
        assert_eq!(get(keeping.port, "/livez").status, 200);
        let rescued = members.home.path().join("rescued").display().to_string();
        keeping.command(&format!("snapshot save {rescued} --from-memory")).unwrap();

        lose_disk(&mut members);
        let url = members.url(0);
        let member = format!("--name=m0 --initial-cluster=m0={url} --initial-advertise-peer-urls={url} {token}");
        command(&format!("snapshot restore {rescued} {member} --data-dir={}", data.display())).unwrap();
        members.restart(0, &[]);
        wait_until("both serve the key", || [&keeping, &allowed].iter().all(|node| has(node, "only-copy\n1\n")));
        let left = keeping.command(&format!("lease timetolive {lease}")).unwrap();
        assert!(left.contains("TTL(3600s)"), "{left}");
    }
}

#[test]
fn a_fanout_with_prefixes_keeps_its_keys_from_a_stranger_and_saves_them() {
    let (mut members, stranger) = (Members::start(1), Server::start(&[]));
    let mut keeping = members.fanout("keeping", &["--prefixes=/a/,/b/"]);
    keeping.wait_ready();
    let file = |name: &str| members.home.path().join(name).display().to_string();
    let [foreign, rescued, data, unused] = ["foreign", "rescued", "m0", "unused"].map(file);
    for key in ["/a/own", "/b/own"] {
        put_soon(&keeping, key);
    }
    wait_until("it has the keys", || keeping.command("get /b/own").is_ok());
    for key in ["/a/foreign", "/c/foreign"] {
        put_soon(&stranger, key);
    }
    stranger.command(&format!("snapshot save {foreign}")).unwrap();

    members.kill(0);
    std::fs::remove_dir_all(&data).unwrap();
    let url = members.url(0);
    let member = format!("--name=m0 --initial-cluster=m0={url} --initial-advertise-peer-urls={url}");
    command(&format!("snapshot restore {foreign} {member} --initial-cluster-token=other --data-dir={data}")).unwrap();
    members.restart(0, &[]);
    wait_until("it says why it stays", || get(keeping.port, "/readyz").body.contains("it keeps its old keys"));
    keeping.command(&format!("snapshot save {rescued} --from-memory")).unwrap();

    let refusals = [
        command(&format!("snapshot restore {rescued} --data-dir={unused}")),
        stranger.command(&format!("restore --snapshot={rescued} --prefix=/ --yes")),
    ];
    for refusal in refusals.map(Result::unwrap_err) {
        assert!(refusal.contains("only the keys that begin with /a/, and the keys that begin with /b/"), "{refusal}");
    }
    stranger.command(&format!("restore --snapshot={rescued} --prefix=/a/ --prefix=/b/ --yes")).unwrap();
    assert_eq!(stranger.command("get /a /d").unwrap(), "/a/own\n1\n/b/own\n1\n/c/foreign\n1\n");
}
