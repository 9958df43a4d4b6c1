//! Tests running the program under the name `etcd`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use tailwater_testkit::{Process, READY, free_port};

use crate::support::{get, outcome, serve_flags, tailwater};

/// Builds an `etcd` command that runs in `dir` and inherits no configuration from the environment.
fn etcd(dir: &Path, arguments: &[&str]) -> Command {
    let link = dir.join("etcd");
    if !link.exists() {
        symlink(env!("CARGO_BIN_EXE_tailwater"), &link).unwrap();
    }
    let mut command = tailwater_testkit::command(&link);
    command.args(arguments).current_dir(dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// Starts `command`, and waits until it serves.
fn start(dir: &Path, mut command: Command) -> Process {
    let mut running = Process::logged(&mut command, &dir.join("log")).unwrap();
    running.wait_for_log(READY).unwrap();
    running
}

#[test]
fn invalid_command_lines_fail_as_in_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str]| outcome(etcd(dir.path(), arguments));
    let (code, text) = run(&["--nope"]);
    assert_eq!((code, text.lines().next()), (Some(2), Some("flag provided but not defined: -nope")));
    let (code, text) = run(&["--listen-client-urls=http://127.0.0.1:1"]);
    assert_eq!(code, Some(1));
    let line: serde_json::Value = serde_json::from_str(text.trim_end()).unwrap();
    assert_eq!((&line["level"], &line["msg"]), (&"warn".into(), &"failed to verify flags".into()));
    assert_eq!(line["error"], "--advertise-client-urls is required when --listen-client-urls is set explicitly");
    let mut both = etcd(dir.path(), &["--name=a"]);
    both.env("ETCD_NAME", "b");
    let (code, text) = outcome(both);
    assert_eq!(code, Some(1));
    assert!(text.contains("conflicting environment variable is shadowed by corresponding command-line flag"), "{text}");
    assert!(text.contains("\"environment-variable\":\"ETCD_NAME\""), "{text}");
}

#[test]
fn version_flag_prints_an_etcd_version() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = etcd(dir.path(), &["--version"]);
    let output = command.stdout(Stdio::piped()).output().unwrap();
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("etcd Version: 3."), "{text}");
    // Under its own name, the program prints its own version.
    let output = tailwater(&["--version"]).stdout(Stdio::piped()).output().unwrap();
    assert!(String::from_utf8(output.stdout).unwrap().starts_with("tailwater "));
}

/// Covers single-dash flags, environment variables and a configuration file. The process must exit with the signal's
/// default action.
#[test]
fn serves_from_flags_variables_or_a_file_and_exits_by_signal() {
    let (client, peer) = (format!("http://127.0.0.1:{}", free_port()), format!("http://127.0.0.1:{}", free_port()));
    let port: u16 = client.rsplit(':').next().unwrap().parse().unwrap();
    for by_file in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut command;
        if by_file {
            let text = format!(
                "name: m\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: {peer}\n\
                 initial-advertise-peer-urls: {peer}\ninitial-cluster: m={peer}\nlog-outputs: [stderr]\n\
                 watch-progress-notify-interval: 5000000000\nwal-dir:\nwhatever: 1\n"
            );
            std::fs::write(dir.path().join("etcd.conf.yml"), text).unwrap();
            command = etcd(dir.path(), &["--config-file", "etcd.conf.yml"]);
        } else {
            let list = format!("-listen-client-urls={client}");
            let arguments = [&list, "-advertise-client-urls", &client, "-listen-peer-urls", &peer, "--max-wals=5"];
            command = etcd(dir.path(), &arguments);
            command.env("ETCD_NAME", "m").env("ETCD_INITIAL_CLUSTER", format!("m={peer}")).env("ETCD_PORT", "x");
            command.env("ETCD_INITIAL_ADVERTISE_PEER_URLS", &peer);
        }
        let mut running = start(dir.path(), command);
        assert_eq!(get(port, "/health").body, "{\"health\":\"true\",\"reason\":\"\"}");
        assert!(dir.path().join("m.etcd").is_dir(), "etcd's default directory");
        let log = running.log();
        for line in log.lines() {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            assert!(line["level"] != "error", "{line}");
        }
        let told = if by_file { "\"key\":\"whatever\"" } else { "\"environment-variable\":\"ETCD_PORT\"" };
        assert!(log.contains(told), "{log}");
        running.signal("TERM").unwrap();
        assert_eq!(running.wait_for_exit().unwrap().signal(), Some(15), "{}", running.log());
    }
}

#[test]
fn arguments_and_variables_that_are_not_utf8_do_not_panic() {
    let (dir, latin1) = (tempfile::tempdir().unwrap(), OsStr::from_bytes(b"zo\xeb"));
    let [mut unrelated, mut variable, mut argument] = [(); 3].map(|()| etcd(dir.path(), &["--version"]));
    unrelated.env("UNRELATED", latin1).env(latin1, "1");
    assert_eq!(outcome(unrelated), (Some(0), String::new()));
    variable.env("ETCD_DATA_DIR", latin1);
    let (code, text) = outcome(variable);
    assert!(code == Some(1) && text.contains("the value of ETCD_DATA_DIR is not UTF-8"), "{text}");
    argument.arg(latin1);
    assert_eq!(outcome(argument), (Some(1), "error: argument 2 is not UTF-8\n".into()));
}

/// Without `follow-etcd`, the member would serve an empty store to the clients of an etcd.
#[test]
fn a_misspelt_key_of_our_own_founds_no_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (client, peer) = (format!("http://127.0.0.1:{}", free_port()), format!("http://127.0.0.1:{}", free_port()));
    let with = |line: &str| {
        let text = format!(
            "name: m\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: {peer}\n\
             initial-advertise-peer-urls: {peer}\n{line}\n"
        );
        std::fs::write(dir.path().join("etcd.yml"), text).unwrap();
        etcd(dir.path(), &["--config-file=etcd.yml"])
    };
    for key in ["follow_etcd", "FOLLOW_ETCD", "followEtcd"] {
        let (code, text) = outcome(with(&format!("{key}: {client}")));
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains(key) && text.contains("to follow-etcd"), "{text}");
        assert!(!dir.path().join("m.etcd").exists());
    }
    // etcd starts with the first line. The member exists by the second one.
    for (line, meant) in [("max_txn_ops: 5", "max-txn-ops"), ("window_bytes: 5", "window-bytes")] {
        let log = start(dir.path(), with(line)).log();
        assert!(log.contains(&format!("\"right-key\":\"{meant}\"")), "{log}");
        std::fs::remove_file(dir.path().join("log")).unwrap();
    }
}

#[test]
fn a_value_that_names_a_client_command_stays_a_value() {
    let dir = tempfile::tempdir().unwrap();
    let (code, text) = outcome(etcd(dir.path(), &["--auto-tls", "--name", "member", "--nope"]));
    assert_eq!((code, text.lines().next()), (Some(2), Some("flag provided but not defined: -nope")));
}

#[test]
fn a_deleted_folder_member_does_not_bring_the_old_keys_back() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let data = dir.path().join("data");
    let mut flags = serve_flags(port, &data).split_off(1);
    flags.push(flags.last().unwrap().replace("--initial-advertise-peer-urls", "--initial-cluster=default"));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let with = |more: &[&str]| etcd(dir.path(), &[&flags, more].concat());
    let client = |line: &str| crate::support::command(&format!("{line} --endpoints=127.0.0.1:{port}")).unwrap();
    let running = start(dir.path(), with(&[]));
    client("put key old");
    drop(running);

    std::fs::remove_dir_all(data.join("member")).unwrap();
    for _ in 0..2 {
        let (code, text) = outcome(with(&[]));
        assert!(code == Some(1) && text.contains("member was deleted") && text.contains("old-data"), "{text}");
    }
    for more in [&["--allow-unsafe=old-data"][..], &[]] {
        std::fs::remove_file(dir.path().join("log")).unwrap();
        let _running = start(dir.path(), with(more));
        assert_eq!(client("get key"), "key\nold\n");
    }
}
