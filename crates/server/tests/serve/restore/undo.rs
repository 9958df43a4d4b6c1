//! An undo brings back all that was asked for, or says what is missing, and harms nothing else.

use std::io::Read as _;
use std::process::Stdio;

use super::{all, run_all};
use crate::support::{Server, tailwater};

fn prepare(server: &Server, line: &str) -> std::process::Command {
    tailwater(&format!("{line} --endpoints=127.0.0.1:{}", server.port).split(' ').collect::<Vec<_>>())
}

/// Returns the warnings of a command that succeeds.
fn warnings(server: &Server, line: &str) -> String {
    let output = prepare(server, line).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn grant(server: &Server) -> String {
    server.command("lease grant 600").unwrap().split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn the_history_of_a_prefix_shows_where_the_deletes_began() {
    let server = Server::start(&[]);
    let lease = grant(&server);
    run_all(&server, &format!("put /a/0 0 --lease={lease}, del /a/0, put /a/1 1, put /a/2 2, put /a/3 3"));
    run_all(&server, "del /a/3, del /a/1, put /a/2 new, del /a/2");
    for line in ["history --prefix=/a/", "history /a/ --prefix"] {
        let shown = server.command(line).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
        let expected = format!("3 delete /a/0 (lease {lease}) 7 delete /a/3 8 delete /a/1 10 delete /a/2 Revision 6 ");
        assert!(shown.starts_with(&expected), "{shown}");
    }
    assert!(warnings(&server, "history --prefix=/a/").contains("/a/2, which needs revision 9"));
    let late = warnings(&server, "restore --revision=9 --prefix=/a/ --missing");
    assert!(late.contains("don't come back: 2. The first, /a/3, went at revision 7"), "{late}");
    assert_eq!(warnings(&server, "restore --revision=6 --prefix=/a/ --missing"), "");
    assert_eq!(all(&server), "/a/1 1 /a/2 new /a/3 3");

    server.command(&format!("compact {}", server.revision_of("del /a/1"))).unwrap();
    for line in ["history --prefix=/a/", "history /a/1"] {
        assert!(server.command(line).unwrap_err().contains("are compacted; use a snapshot"), "{line}");
    }
}

#[test]
fn locks_change_only_if_they_are_named() {
    let server = Server::start(&[]);
    let [released, held] = [grant(&server), grant(&server)];
    run_all(&server, &format!("put /job/{released} 1 --lease={released}, put /worker 1 --lease={released}"));
    run_all(&server, &format!("del / --prefix, put /job/{held} 2 --lease={held}"));
    let output = prepare(&server, "restore --revision=3 --prefix=/ --dry-run").stdout(Stdio::piped()).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "the dry run fails as the real one does");
    let preview = String::from_utf8(output.stdout).unwrap();
    assert!(preview.starts_with(&format!("+ /worker  (lease {released})\n! /job/")), "{preview}");
    assert!(server.command("restore --revision=3 --prefix=/").unwrap_err().contains("only 1 of 3 keys"));
    assert_eq!(all(&server), format!("/job/{held} 2 /worker 1"));
    server.command(&format!("restore --revision=3 --key=/job/{released} --key=/job/{held}")).unwrap();
    assert_eq!(all(&server), format!("/job/{released} 1 /worker 1"));
}

#[test]
fn a_lease_that_ends_after_the_preview_does_not_stop_the_rest() {
    let server = Server::start(&[]);
    let [ending, staying] = [grant(&server), grant(&server)];
    // This key fills the pipe, so the command waits in its preview.
    let long = "c".repeat(100_000);
    run_all(&server, &format!("put /a 1 --lease={ending}, put /b 1 --lease={staying}, put /{long} 1, del / --prefix"));
    let mut restore = prepare(&server, "restore --revision=4 --prefix=/").stdout(Stdio::piped()).spawn().unwrap();
    restore.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    server.command(&format!("lease revoke {ending}")).unwrap();
    let output = restore.wait_with_output().unwrap();
    assert!(output.stdout.ends_with(b"! /a\nKeys left out (!), because their leases ended during the restore: 1.\n"));
    assert!(!output.status.success());
    assert_eq!(all(&server), format!("/b 1 /{long} 1"));
}

#[test]
fn keys_of_a_snapshot_that_the_root_prefix_misses_are_named() {
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let file = folder.path().join("backup").display().to_string();
    run_all(&server, &format!("put /a 1, put gone 1, del gone, put other 1, snapshot save {file}"));
    let notes = |flags| warnings(&server, &format!("restore --snapshot={file} {flags}"));
    assert!(notes("--prefix=/").contains("are not restored: 1. The first is other;"));
    assert_eq!([notes("--prefix=/ --key=other"), notes("--prefix=/a")], ["", ""]);
}

#[test]
fn a_snapshot_of_another_cluster_or_history_is_named_and_needs_consent() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup").display().to_string();
    let start = |token| {
        let peer = ["--initial-cluster=default=http://127.0.0.1:1", "--initial-advertise-peer-urls=http://127.0.0.1:1"];
        Server::start(&[peer[0], peer[1], token])
    };
    let [own, twin] = ["--initial-cluster-token=one"; 2].map(start);
    let stranger = start("--initial-cluster-token=other");
    run_all(&own, &format!("put /a own, snapshot save {file}, put /a new"));
    twin.command("put /a twin").unwrap();
    let restore = format!("restore --snapshot={file} --prefix=/ --dry-run");
    assert_eq!(warnings(&own, &restore), "");
    assert!(warnings(&twin, &restore).contains("the cluster wrote /a at revision 2, and the file lacks that write"));
    assert!(warnings(&stranger, &restore).contains("no member in common"));

    let restore = format!("restore --snapshot={file} --prefix=/");
    for (server, before) in [(&twin, "/a twin"), (&stranger, "")] {
        assert!(server.command(&restore).unwrap_err().contains("or add --yes"));
        assert_eq!(all(server), before);
        server.command(&format!("{restore} --yes")).unwrap();
    }
    own.command(&restore).unwrap();
    assert_eq!([&own, &twin, &stranger].map(all), ["/a own"; 3]);
}

#[test]
fn a_value_that_just_fitted_its_put_comes_back() {
    let server = Server::start(&["--max-request-bytes=10000"]);
    let fits = |bytes: &usize| server.command(&format!("put /large {}", "v".repeat(*bytes))).is_ok();
    // Asking for the previous value takes two bytes.
    let bytes = (0..9990).rev().find(fits).unwrap() - 2;
    assert!(fits(&bytes));
    run_all(&server, "del /large, restore --revision=3 --key=/large");
    assert_eq!(all(&server).len(), "/large ".len() + bytes);
}
