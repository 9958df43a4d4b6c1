//! Unpacks the stored data of a release from `tests/fixtures/releases`, and starts the program under test on it.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use serde_json::{Value, json};
use tailwater_testkit::{Node, command, eventually};
use tailwater_tests::{Kind, program, wait_until_serving};
use tempfile::TempDir;

use crate::gateway::support::client::Client;

/// The client port of each member. Its peer port is the next one. The data names these addresses, so they can't change.
const PORTS: [(&str, u16); 21] = [
    ("one", 24379),
    ("m1", 24479),
    ("m2", 24579),
    ("m3", 24679),
    ("home", 25379),
    ("events", 25479),
    ("archived", 25579),
    ("restored", 25679),
    ("mirror", 25779),
    ("source", 25979),
    ("large", 26079),
    ("small", 26179),
    ("compacted", 26279),
    ("rolled-back", 26379),
    ("q1", 26479),
    ("q2", 26579),
    ("q3", 26679),
    ("a", 26779),
    ("b1", 26879),
    ("b2", 26979),
    ("b3", 27079),
];

/// A temporary copy of a release's data. Each member's directory has the member's name.
pub(super) struct Fixture {
    dir: TempDir,
    /// What the release answered before it stopped.
    pub(super) facts: Value,
}

/// A running member. Dropping it kills the process.
pub(super) struct Member {
    pub(super) process: Node,
    pub(super) url: String,
    /// Keeps another run of the same test away from the member's ports.
    _reservation: UdpSocket,
}

impl Fixture {
    pub(super) fn unpack(version: &str, name: &str) -> Self {
        eprintln!("opening {name} of {version}");
        let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/releases/{version}/{name}.tar.gz"));
        let dir = TempDir::new().unwrap();
        let status = command("tar").arg("-xzf").arg(&packed).arg("--no-same-owner").current_dir(&dir).status().unwrap();
        assert!(status.success(), "{} can't be unpacked", packed.display());
        let facts = serde_json::from_slice(&std::fs::read(dir.path().join("facts.json")).unwrap()).unwrap();
        Self { dir, facts }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the flags that give a member its name, its directory and its peer URL.
    pub(super) fn identity(&self, name: &str) -> Vec<String> {
        vec![
            format!("--name={name}"),
            format!("--data-dir={}", self.path(name).display()),
            format!("--initial-advertise-peer-urls={}", peer_url(name)),
            format!("--initial-cluster={name}={}", peer_url(name)),
        ]
    }

    /// Starts members, and waits until each answers a linearizable read.
    pub(super) async fn start<const N: usize>(&self, names: [&str; N], flags: &[&str]) -> [Member; N] {
        let mut members = Vec::new();
        for name in names {
            let reserve = async || UdpSocket::bind(("127.0.0.1", port(name))).ok();
            let reservation = eventually("another run releases the ports", reserve).await;
            let url = client_url(name);
            let mut serve = command(program(Kind::Tailwater).unwrap());
            serve.arg("serve").args(self.identity(name)).args(flags);
            serve.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            serve.args(["--listen-peer-urls", &peer_url(name)]);
            let process = Node::started(serve, self.path(&format!("{name}.log"))).unwrap();
            members.push(Member { process, url, _reservation: reservation });
        }
        for member in &mut members {
            wait_until_serving(&mut member.process, &member.url, "a").await.unwrap();
        }
        members.try_into().ok().expect("each name has a member")
    }
}

impl Member {
    pub(super) fn client(&self) -> Client {
        Client::new(&self.url)
    }

    pub(super) async fn restart(&mut self) {
        self.process.restart().unwrap();
        wait_until_serving(&mut self.process, &self.url, "a").await.unwrap();
    }
}

fn port(name: &str) -> u16 {
    PORTS.iter().find(|(known, _)| *known == name).expect("a member of a fixture").1
}

pub(super) fn client_url(name: &str) -> String {
    format!("http://127.0.0.1:{}", port(name))
}

pub(super) fn peer_url(name: &str) -> String {
    format!("http://127.0.0.1:{}", port(name) + 1)
}

/// Runs a command of the program under test, and returns what it prints. The error is what it complains of.
pub(super) fn run<'a>(words: impl IntoIterator<Item = &'a str>) -> anyhow::Result<String> {
    let output = command(program(Kind::Tailwater)?).args(words).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a command against a node.
pub(super) fn ask(url: &str, line: &str) -> anyhow::Result<String> {
    run(line.split_whitespace().chain(["--endpoints", url, "--command-timeout=60s", "--dial-timeout=60s"]))
}

/// Returns the answer to a list of all keys.
pub(super) fn get_all(url: &str, flags: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&ask(url, &format!("get \u{1} --from-key -w json {flags}"))?)?)
}

/// Checks a node's keys and leases. It may need a moment to reach other cells, but its first answer must be right.
pub(super) async fn assert_contents(url: &str, flags: &str, expected: &Value) {
    let keys = eventually("the node lists its keys", async || get_all(url, flags).ok()).await;
    let leases = ask(url, &format!("lease list {flags}")).unwrap();
    let mut leases: Vec<_> = leases.lines().skip(1).collect();
    leases.sort_unstable();
    assert_eq!(json!({ "keys": keys["kvs"], "leases": leases }), *expected, "{url}");
}
