//! A node doesn't start if a setting asks for a guard and has no effect.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use tailwater_testkit::{Process, READY, free_port};

use crate::support::{outcome, serve_flags, tailwater};

#[test]
fn no_kind_of_node_starts_without_a_guard_that_its_unit_asks_for() {
    let (home, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let file = home.path().join("etcd.yml");
    std::fs::write(&file, "client-transport-security: {client-cert-auth: true}").unwrap();
    let with_file = format!("--config-file {}", file.display());
    let member = format!("--data-dir={}", state.path().display());
    let upstream = format!("--upstream=http://127.0.0.1:{}", free_port());
    for node in
        [&["serve", &member][..], &["serve", "--roles=fanout", &upstream], &["serve", "--roles=gateway", &upstream]]
    {
        for (variable, value) in [
            ("DAEMON_ARGS", OsStr::new("--name m1 --client-cert-auth")),
            ("DAEMON_ARGS", OsStr::new(&with_file)),
            ("ETCD_CONFIG_FILE", file.as_os_str()),
            ("ETCD_CLIENT_CERT_AUHT", OsStr::new("true")),
            ("TAILWATER_CLIENT_CERT_AUHT", OsStr::new("true")),
            ("TAILWATER_CLIENT_CERT_AUTH", OsStr::from_bytes(b"true\xa0")),
        ] {
            let mut command = tailwater(node);
            command.env("STATE_DIRECTORY", state.path()).env(variable, value);
            let (code, text) = outcome(command);
            assert!(code == Some(1) && text.contains(variable) && text.contains("--client-cert-auth"), "{text}");
        }
    }
    assert_eq!(std::fs::read_dir(state.path()).unwrap().count(), 0);
}

#[test]
fn a_member_that_has_run_stops_only_for_a_guard_that_it_lacks() {
    let home = tempfile::tempdir().unwrap();
    let flags = serve_flags(free_port(), &home.path().join("data"));
    let member = |daemon_args: &str| {
        let mut command = tailwater(&Vec::from_iter(flags.iter().map(String::as_str)));
        command.env("STATE_DIRECTORY", home.path()).env("DAEMON_ARGS", daemon_args).env("ETCD_HOST_WHITELIST", "a");
        command
    };
    for (log, daemon_args) in [("first", ""), ("second", "--snapshot-count=5 --host-whitelist a --auto-tls=false")] {
        let mut running = Process::logged(&mut member(daemon_args), &home.path().join(log)).unwrap();
        running.wait_for_log(READY).unwrap();
        running.signal("TERM").unwrap();
        running.wait_for_exit().unwrap();
    }
    let (code, text) = outcome(member("--snapshot-count=5 --host-whitelist b"));
    assert!(code == Some(1) && text.contains("ETCD_HOST_WHITELIST for --host-whitelist"), "{text}");
}
