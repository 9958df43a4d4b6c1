//! Tests startup errors. Each message must be one sentence that says what is wrong and what to do.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use tailwater_testkit::free_port;

use crate::support::{Server, get, outcome, serve_flags, tailwater};

fn run(arguments: &[&str]) -> (Option<i32>, String) {
    outcome(tailwater(arguments))
}

/// Returns the reason for the startup failure from the last log line.
fn reason(log: &str) -> &str {
    let line = log.lines().last().unwrap();
    assert!(line.starts_with("{\"level\":\"error\""), "{log}");
    line.split("\"reason\":\"").nth(1).unwrap().trim_end_matches("\"}")
}

#[test]
fn port_conflict_is_reported_before_anything_starts() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let home = tempfile::tempdir().unwrap();
    let arguments = serve_flags(port, &home.path().join("data"));
    let (code, log) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, Some(1));
    let wanted = format!("cannot listen on 127.0.0.1:{port}: Address already in use");
    assert!(reason(&log).starts_with(&wanted), "{log}");
    assert!(
        reason(&log).ends_with("; stop the process that is listening there, or change --listen-client-urls"),
        "{log}"
    );
    assert!(!home.path().join("data/raft").exists());
}

#[test]
fn unusable_data_directory_is_reported() {
    let home = tempfile::tempdir().unwrap();
    // Don't rely on a permission error, because tests often run as root.
    std::fs::write(home.path().join("file"), "").unwrap();
    let data_dir = home.path().join("file/data");
    let arguments = serve_flags(free_port(), &data_dir);
    let (code, log) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, Some(1));
    let wanted = format!("data directory {}: Not a directory", data_dir.display());
    assert!(reason(&log).starts_with(&wanted), "{log}");
    assert!(reason(&log).ends_with("make it writable or change --data-dir"), "{log}");
}

#[test]
fn a_second_server_on_one_data_directory_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let first = Server::start_in(home.path(), &[]);
    let data_dir = home.path().join("data");
    let arguments = serve_flags(free_port(), &data_dir);
    let (code, log) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, Some(1));
    let wanted = format!(
        "data directory {} is used by another process; stop that process or change --data-dir",
        data_dir.display()
    );
    assert_eq!(reason(&log), wanted);
    assert_eq!(get(first.port, "/health").status, 200);
}

#[test]
fn starting_in_an_etcd_directory_suggests_migration() {
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(home.path().join("member/snap")).unwrap();
    std::fs::write(home.path().join("member/snap/db"), "").unwrap();
    let arguments = serve_flags(free_port(), home.path());
    let (code, log) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, Some(1));
    assert!(reason(&log).contains(&format!("`tailwater snapshot restore {} ", home.path().display())), "{log}");
}

#[test]
fn unreadable_certificate_is_reported_with_its_flag() {
    let home = tempfile::tempdir().unwrap();
    let empty = home.path().join("empty");
    std::fs::write(&empty, "").unwrap();
    let (empty, none) = (empty.display().to_string(), home.path().join("none").display().to_string());
    for (side, file, wanted) in [
        ("", &none, "no such file or directory; specify a file that this process can read"),
        ("", &empty, "holds no certificate in PEM form; specify a different file"),
        ("peer-", &none, "no such file or directory; specify a file that this process can read"),
    ] {
        let mut arguments = serve_flags(free_port(), &home.path().join("data"));
        let of_side = if side.is_empty() { "client" } else { "peer" };
        let listen = arguments.iter_mut().find(|flag| flag.starts_with(&format!("--listen-{of_side}-urls"))).unwrap();
        *listen = listen.replace("http://", "https://");
        arguments.extend([format!("--{side}cert-file={file}"), format!("--{side}key-file={file}")]);
        let (code, log) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(code, Some(1));
        assert!(reason(&log).starts_with(&format!("--{side}cert-file: ")), "{log}");
        assert!(reason(&log).ends_with(wanted), "{log}");
    }
}

/// The thread limit is per user and doesn't apply to root.
#[test]
fn low_thread_limit_is_reported() {
    const NOBODY: u32 = 65534;
    let home = tempfile::tempdir().unwrap();
    let flags = serve_flags(free_port(), &home.path().join("data"));
    // Run the binary through an open file descriptor, because the other user may not have access to its directory.
    let program = File::open(env!("CARGO_BIN_EXE_tailwater")).unwrap();
    let mut command = tailwater_testkit::command("bash");
    command.args(["-c", "ulimit -u 6; exec /proc/self/fd/0 \"$@\"", "bash"]).args(&flags).env_clear().current_dir("/");
    command.stdin(program).stdout(Stdio::null()).stderr(Stdio::piped());
    if std::fs::metadata("/proc/self").is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0) {
        command.uid(NOBODY);
    }
    let (code, log) = outcome(command);
    assert_eq!(code, Some(1), "{log}");
    assert!(reason(&log).starts_with("this process may start only "), "{log}");
    assert!(reason(&log).contains("ulimit -u") && !log.contains("panicked"), "{log}");
}
