//! Tests `tailwater dev`.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::process::Stdio;

use tailwater_testkit::{Process, reserve_dev_ports};

use crate::support::{get, tailwater};

#[test]
fn dev_runs_members_and_fanouts_until_it_is_interrupted() {
    let _ports = reserve_dev_ports();
    let temporary = tempfile::tempdir().unwrap();
    let mut command = tailwater(&["dev"]);
    let mut child = Process::spawn(command.env("TMPDIR", temporary.path()).stdout(Stdio::piped())).unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut ports = Vec::new();
    for line in lines.by_ref().take_while(|line| !line.starts_with("All are ready")) {
        if let Some((_, rest)) = line.split_once("http://127.0.0.1:") {
            assert!(line.contains("ready"), "{line}");
            ports.push(rest.split(' ').next().unwrap().parse::<u16>().unwrap());
        }
    }
    assert_eq!(ports.len(), 5);
    assert!(ports.iter().all(|port| get(*port, "/readyz").status == 200));
    child.signal("INT").unwrap();
    assert_eq!(lines.last().as_deref(), Some("stopping ..."));
    assert_eq!(child.wait_for_exit().unwrap().code(), Some(0));
    assert!(ports.iter().all(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()));
    assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 0, "the data is removed");
}
