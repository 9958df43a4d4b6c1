//! Members and clients that connect through Unix sockets.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tailwater_testkit::{PATIENCE, Process, left_out, tool};
use tailwater_tests::{Kind, program};
use tempfile::TempDir;

/// Retries a command until it succeeds, and returns its output.
fn output(command: impl Fn() -> Command) -> String {
    let begun = Instant::now();
    loop {
        let output = command().stdin(Stdio::null()).output().unwrap();
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        assert!(begun.elapsed() < PATIENCE, "{:?}: {}", command(), String::from_utf8_lossy(&output.stderr));
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn members_and_etcdctl_reach_each_other_through_sockets() {
    let Ok(etcdctl) = tool("etcdctl") else {
        left_out("members_and_etcdctl_reach_each_other_through_sockets", "no etcdctl: put one on PATH, or set ETCDCTL");
        return;
    };
    let (dir, tailwater) = (TempDir::new().unwrap(), program(Kind::Tailwater).unwrap());
    let url = |name: &str, side: &str| format!("unix://{}/{name}.{side}", dir.path().display());
    let names = ["a", "b", "c"];
    let cluster = names.map(|name| format!("{name}={}", url(name, "peers"))).join(",");
    let start = |name: &str| {
        let mut command = tailwater_testkit::command(&tailwater);
        command.args(["serve", &format!("--name={name}"), &format!("--initial-cluster={cluster}")]);
        command.arg(format!("--data-dir={}", dir.path().join(name).display()));
        for (flag, side) in [
            ("listen-client-urls", "clients"),
            ("advertise-client-urls", "clients"),
            ("listen-peer-urls", "peers"),
            ("initial-advertise-peer-urls", "peers"),
        ] {
            command.arg(format!("--{flag}={}", url(name, side)));
        }
        Process::logged(&mut command, &dir.path().join(format!("{name}.log"))).unwrap()
    };
    let _members = names.map(start);
    let call = |client: &Path, name: &str, arguments: &[&str]| {
        output(|| {
            let mut command = tailwater_testkit::command(client);
            command.args(arguments).arg(format!("--endpoints={}", url(name, "clients")));
            command
        })
    };
    assert_eq!(call(&etcdctl, "a", &["put", "greeting", "hello"]), "OK\n");
    assert_eq!(call(&etcdctl, "b", &["get", "greeting"]), "greeting\nhello\n");
    assert_eq!(call(&tailwater, "c", &["get", "greeting"]), "greeting\nhello\n");
    let listed = call(&etcdctl, "c", &["member", "list"]);
    assert!(names.iter().all(|name| listed.contains(&url(name, "clients"))), "{listed}");
}
