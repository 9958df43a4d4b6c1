//! Tests the permissions of the files created by a server, a restore and a backup.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::support::{Server, free_port, limited, outcome, serve_flags, tailwater};

/// Adds `path` and everything under it to `found` if other users have access.
fn open_to_others(path: &Path, found: &mut Vec<String>) {
    let mode = std::fs::metadata(path).unwrap().permissions().mode();
    if mode & 0o077 != 0 {
        found.push(format!("{} {:o}", path.display(), mode & 0o777));
    }
    if path.is_dir() {
        std::fs::read_dir(path).unwrap().for_each(|entry| open_to_others(&entry.unwrap().path(), found));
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
    for arguments in
        [["snapshot", "save", &backup_text, &endpoint], ["snapshot", "restore", &backup_text, &restored_flag]]
    {
        let (code, errors) = outcome(limited("umask 0", &tailwater(&arguments)));
        assert_eq!(code, Some(0), "{errors}");
    }
    // Stop the server first, because it creates and deletes files while it runs.
    drop(server);
    let mut found = Vec::new();
    [&data, &backup, &restored].into_iter().for_each(|path| open_to_others(path, &mut found));
    assert!(found.is_empty(), "{found:?}");
    assert!(data.join("state/CURRENT").exists() && data.join("fixtures").exists());
}
