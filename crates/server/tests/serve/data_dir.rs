//! Tests who may use the files of a server, a restore and a backup.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tailwater_testkit::{command, free_port};

use crate::support::{Server, limited, outcome, serve_flags, tailwater};

/// Adds `path` and everything under it to `found` if other users have access.
fn open_to_others(path: &Path, found: &mut Vec<String>) {
    let mode = std::fs::metadata(path).unwrap().permissions().mode();
    if mode & 0o077 != 0 {
        found.push(format!("{} {:o}", path.display(), mode & 0o777));
    }
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            open_to_others(&entry.unwrap().path(), found);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_can_read_data_whatever_the_umask() {
    let home = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup.db", "restored"].map(|name| home.path().join(name));
    let port = free_port();
    let flags = [serve_flags(port, &data), vec!["--peer-auto-tls".into()]].concat();
    let flags: Vec<_> = flags.iter().map(|flag| flag.replace("peer-urls=http:", "peer-urls=https:")).collect();
    let mut server = Server::spawn_limited("umask 0", port, home.path().join("log"), &flags);
    server.wait_ready();
    let put = tailwater_api::etcdserverpb::PutRequest { key: "secret".into(), ..Default::default() };
    server.kv().await.put(put).await.unwrap();
    let endpoint = format!("--endpoints=http://127.0.0.1:{port}");
    let [backup_text, restored_flag] = [backup.display().to_string(), format!("--data-dir={}", restored.display())];
    std::fs::write(backup.with_added_extension("part"), "left by another tool").unwrap();
    for arguments in
        [["snapshot", "save", &backup_text, &endpoint], ["snapshot", "restore", &backup_text, &restored_flag]]
    {
        let (code, errors) = outcome(limited("umask 0", &tailwater(&arguments)));
        assert_eq!(code, Some(0), "{errors}");
    }
    // Stop the server first, because it creates and deletes files while it runs.
    drop(server);
    let mut found = Vec::new();
    for path in [&data, &backup, &restored].into_iter() {
        open_to_others(path, &mut found);
    }
    assert!(found.is_empty(), "{found:?}");
    assert!(data.join("state/CURRENT").exists() && data.join("fixtures").exists());
}

#[test]
fn a_unix_socket_follows_the_umask() {
    let home = tempfile::tempdir().unwrap();
    let (port, socket) = (free_port(), home.path().join("socket"));
    let mut flags = serve_flags(port, &home.path().join("data"));
    let listens = flags.iter_mut().find(|flag| flag.starts_with("--listen-client-urls=")).unwrap();
    *listens += &format!(",unix://{}", socket.display());
    let mut server = Server::spawn_limited("umask 007", port, home.path().join("log"), &flags);
    server.wait_ready();
    assert_eq!(std::fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o770);
}

/// Regression test: the copy used to write into the original's raft log, so the original lost or gained writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_data_directory_does_not_use_the_original_raft_log() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::start_in(home.path(), &[&format!("--wal-dir={}", home.path().join("wal").display())]);
    let put = tailwater_api::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() };
    server.kv().await.put(put).await.unwrap();
    drop(server);
    let start_copy = |how: &str| {
        let (copy, port) = (home.path().join(format!("copy{how}")), free_port());
        let mut cp = command("cp");
        assert!(cp.arg(how).arg(home.path().join("data")).arg(&copy).status().unwrap().success());
        let flags = [serve_flags(port, &copy), vec!["--force-new-cluster".into()]].concat();
        Server::spawn(port, copy.with_extension("log"), &flags)
    };
    let mut linked = start_copy("-a");
    assert_eq!(linked.wait().code(), Some(1));
    assert!(linked.log().contains("shares its raft log"), "{}", linked.log());
    let mut whole = start_copy("-aL");
    whole.wait_ready();
    let get = tailwater_api::etcdserverpb::RangeRequest { key: "k".into(), ..Default::default() };
    assert_eq!(whole.kv().await.range(get).await.unwrap().into_inner().count, 1);
}
