//! Tests that old data is deleted only if the cluster has all of it, and that kept data can be read.

use std::fs;
use std::path::Path;

use tailwater_testkit::{command, wait_until};

use crate::cluster::kill;
use crate::support::{Server, get, outcome, tailwater};

pub(crate) fn put(server: &Server, key: &str) {
    let (code, errors) = outcome(tailwater(&["put", key, "v", &format!("--endpoints=127.0.0.1:{}", server.port)]));
    assert_eq!(code, Some(0), "{errors}");
}

pub(crate) fn stop(mut server: Server) {
    server.signal("TERM");
    server.wait();
}

pub(crate) fn copy(from: &Path, to: &Path) {
    assert!(command("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Changes a byte of `key` in the raft log.
fn damage(data: &Path, key: &str) {
    for entry in fs::read_dir(data.join("raft")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(key.len()).position(|window| window == key.as_bytes()) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("the raft log lacks {key}");
}

pub(crate) fn export(data: &Path, file: &Path) -> (Option<i32>, String) {
    outcome(tailwater(&["snapshot", "export", data.to_str().unwrap(), file.to_str().unwrap()]))
}

fn holds(file: &Path, key: &str) -> bool {
    String::from_utf8_lossy(&fs::read(file).unwrap()).contains(key)
}

fn wait_for_kept(server: &Server, ids: &[&str]) {
    wait_until(&format!("the status names exactly {ids:?}"), || {
        let status = get(server.port, "/status").body;
        (1..=9).all(|id| status.contains(&format!("kept-member-{id}")) == ids.contains(&id.to_string().as_str()))
    });
}

#[test]
fn data_that_was_moved_away_is_deleted_only_with_a_proof() {
    let home = tempfile::tempdir().unwrap();
    let [data, early, ahead] = ["data", "early", "ahead"].map(|name| home.path().join(name));
    let start = |flags: &[&str]| Server::start_in(home.path(), flags);
    let server = start(&[]);
    put(&server, "in-both");
    stop(server);
    copy(&data, &early);
    // After a kill, this write is only in the raft log.
    let mut server = start(&[]);
    put(&server, "last-copy");
    kill(&mut server);

    // The cluster is rolled back, and passes the same positions again.
    fs::rename(&data, &ahead).unwrap();
    copy(&early, &data);
    let server = start(&[]);
    (0..5).for_each(|_| put(&server, "other"));
    stop(server);
    let old_data = |from: &Path, id: u8| {
        let old = data.join(format!("removed-{id}"));
        copy(from, &old);
        old
    };
    let contained = old_data(&early, 9);
    old_data(&ahead, 1);
    damage(&old_data(&early, 2), "in-both");
    fs::remove_dir_all(old_data(&early, 3).join("raft")).unwrap();
    fs::write(old_data(&early, 4).join("state/CURRENT"), "damaged").unwrap();
    let mut server = start(&[]);
    server.wait_for("deleted the data of the member");
    wait_for_kept(&server, &["1", "2", "3", "4"]);
    assert!(!contained.exists());
    stop(server);

    // A new history proves nothing, and a second directory with the same ID replaces none.
    old_data(&early, 1);
    let server = start(&["--force-new-cluster"]);
    wait_for_kept(&server, &["1", "2", "3", "4", "5"]);
    let file = home.path().join("kept.db");
    assert_eq!(export(&data.join("kept-member-1"), &file).0, Some(0));
    assert!(holds(&file, "last-copy"));
    (1..=5).for_each(|id| fs::remove_dir_all(data.join(format!("kept-member-{id}"))).unwrap());
    wait_for_kept(&server, &[]);
}

#[test]
fn an_export_refuses_mistakes_and_reports_damage() {
    let home = tempfile::tempdir().unwrap();
    let (data, file) = (home.path().join("data"), home.path().join("export.db"));
    let fails = |data: &Path, reason: &str| {
        let (code, errors) = export(data, &file);
        assert!(code == Some(1) && errors.contains(reason), "{errors}");
    };
    let mut server = Server::start_in(home.path(), &[]);
    for key in ["before-damage", "at-damage", "after-damage"] {
        put(&server, key);
    }
    fails(&data, "is in use by another process");
    fails(home.path(), "is not a member's data directory");
    kill(&mut server);
    fails(&data.join("state"), "is not a member's data directory");
    damage(&data, "at-damage");
    server.again(home.path().join("log2")).wait_for("Damaged files");
    fails(&data, "later writes may be missing");
    assert!(holds(&file, "before-damage"));
    fails(&data, "specify a different file name");
}

#[test]
fn an_interrupted_export_leaves_nothing_behind() {
    let (home, out) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    stop(Server::start_in(home.path(), &[]));
    let (data, file) = (home.path().join("data"), out.path().join("export.db"));
    // Copying a pipe lasts for as long as it is open.
    let pipe = data.join("state.9");
    assert!(command("mkfifo").arg(&pipe).status().unwrap().success());
    let mut export =
        tailwater(&["snapshot", "export", data.to_str().unwrap(), file.to_str().unwrap()]).spawn().unwrap();
    let _open = fs::File::options().read(true).write(true).open(pipe).unwrap();
    let left = || fs::read_dir(out.path()).unwrap().flatten();
    wait_until("the pipe is being copied", || left().any(|scratch| scratch.path().join("state.9").exists()));
    rustix::process::kill_process(rustix::process::Pid::from_child(&export), rustix::process::Signal::INT).unwrap();
    assert!(!export.wait().unwrap().success());
    assert_eq!(left().count(), 0);
}
