//! Compares Tailwater's etcdctl commands with the real etcdctl (`ETCDCTL`, or `etcdctl` on PATH).
//!
//! Both programs run every line of `commands.txt`, each against a separate server. They must print the same bytes and
//! exit with the same code.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod sockets;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tailwater_api::etcdserverpb::StatusRequest;
use tailwater_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tailwater_testkit::{free_port, left_out, tool};
use tailwater_tests::cluster::connect;
use tailwater_tests::{Kind, Options, Server, program};
use tempfile::TempDir;

/// Timeout for one line of `commands.txt`.
const SECONDS_MAX: &str = "60";

/// The outcome of a command line.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    out: String,
    error: String,
    code: Option<i32>,
}

fn lines() -> impl Iterator<Item = &'static str> {
    include_str!("commands.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Starts a server whose IDs and advertised peer URL depend only on `peer`. It is the only member, so nothing connects
/// to that URL.
async fn server(peer: u16) -> Server {
    let url = format!("http://127.0.0.1:{peer}");
    let flags = [
        ("initial-advertise-peer-urls", url.as_str()),
        ("initial-cluster", &format!("default={url}")),
        ("bcrypt-cost", "4"),
    ];
    let flags = flags.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    Server::tailwater(&Options { flags, etcd_flags: Vec::new() }).await.unwrap()
}

/// Returns the server's term in decimal and as a protobuf varint. Terms differ between servers, so they must be masked.
async fn terms(server: &Server) -> [String; 2] {
    let mut client = MaintenanceClient::new(connect(server.url()).unwrap());
    let term = client.status(StatusRequest::default()).await.unwrap().into_inner().raft_term;
    let mut encoded = Vec::new();
    prost::encoding::encode_varint(term, &mut encoded);
    [term.to_string(), printable(&encoded)]
}

/// Escapes non-text bytes, so that they are compared too.
fn printable(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\n", "\n")
}

/// Runs all lines with the given program as `etcdctl`.
fn run(etcdctl: &Path, url: &str, terms: &[String], closed: u16) -> Vec<Outcome> {
    let dir = TempDir::new().unwrap();
    std::os::unix::fs::symlink(etcdctl, dir.path().join("etcdctl")).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let endpoint = url.trim_start_matches("http://");
    let port = endpoint.rsplit(':').next().unwrap();
    let run = |line| {
        let mut command = tailwater_testkit::command("timeout");
        command.args([SECONDS_MAX, "sh", "-c", line]).current_dir(dir.path()).stdin(Stdio::null());
        command.env("PATH", &path).env("ETCDCTL_ENDPOINTS", endpoint).env("closed", closed.to_string());
        // Password checks are slow on a busy machine.
        command.env("ETCDCTL_DIAL_TIMEOUT", "60s");
        let output = command.output().unwrap();
        let ids = std::fs::read_to_string(dir.path().join("ids")).unwrap_or_default();
        let masked = |bytes: &[u8]| {
            let text = terms.iter().fold(printable(bytes), |text, term| text.replace(term, "<term>"));
            ids.split_whitespace().fold(text.replace(port, "<port>"), |text, id| text.replace(id, "<id>"))
        };
        // Ignore JSON log lines, which the two programs word differently.
        let error = output.stderr.split_inclusive(|byte| *byte == b'\n');
        let error: Vec<u8> = error.filter(|line| !line.starts_with(br#"{"level":"#)).flatten().copied().collect();
        Outcome { out: masked(&output.stdout), error: masked(&error), code: output.status.code() }
    };
    lines().map(run).collect()
}

#[tokio::test]
async fn every_command_prints_what_etcdctl_prints() {
    let Ok(etcdctl) = tool("etcdctl") else {
        left_out("every_command_prints_what_etcdctl_prints", "no etcdctl: put one on PATH, or set ETCDCTL");
        return;
    };
    let (peer, closed) = (free_port(), free_port());
    let (one, other) = (server(peer).await, server(peer).await);
    let spawn = |program: PathBuf, server: &Server, terms: [String; 2]| {
        let (program, url) = (program.canonicalize().unwrap(), server.url().to_owned());
        tokio::task::spawn_blocking(move || run(&program, &url, &terms, closed))
    };
    let (terms, other_terms) = (terms(&one).await, terms(&other).await);
    let expected = spawn(etcdctl, &one, terms);
    let got = spawn(program(Kind::Tailwater).unwrap(), &other, other_terms);
    let (expected, got) = (expected.await.unwrap(), got.await.unwrap());

    let mut differences = String::new();
    for ((line, expected), got) in lines().zip(expected).zip(got) {
        if expected != got {
            writeln!(differences, "$ {line}\n--- etcdctl\n{expected:#?}\n--- tailwater\n{got:#?}").unwrap();
        }
    }
    assert!(differences.is_empty(), "{differences}");
}
