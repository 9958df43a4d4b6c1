//! The members of systemd units create no empty cluster once they have served.

use std::fs;
use std::path::PathBuf;

use tailwater_testkit::{Process, READY, free_port};
use tempfile::TempDir;

use crate::support::{serve_flags, tailwater};

/// A member with the variables that its unit sets.
struct Unit {
    home: TempDir,
    flags: Vec<String>,
}

impl Unit {
    fn data(&self) -> PathBuf {
        self.home.path().join("data")
    }

    fn start(&self, flags: &[&str]) -> Process {
        // systemd creates this directory.
        fs::create_dir_all(self.data()).unwrap();
        let mut command = tailwater(&Vec::from_iter(self.flags.iter().map(String::as_str)));
        command.args(flags).env("STATE_DIRECTORY", self.data()).env("CACHE_DIRECTORY", self.home.path());
        Process::logged(&mut command, &self.home.path().join(format!("{}.log", free_port()))).unwrap()
    }
}

fn units(count: usize) -> Vec<Unit> {
    let (mut units, mut members) = (Vec::new(), Vec::new());
    for number in 0..count {
        let home = tempfile::tempdir().unwrap();
        let mut flags = serve_flags(free_port(), &home.path().join("data"));
        let peer_url = flags.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
        members.push(format!("m{number}={peer_url}"));
        flags.push(format!("--name=m{number}"));
        units.push(Unit { home, flags });
    }
    for unit in &mut units {
        unit.flags.push(format!("--initial-cluster={}", members.join(",")));
    }
    units
}

fn serve_and_lose_the_disks(units: &[Unit], flags: &[&str]) {
    let mut running: Vec<_> = units.iter().map(|unit| unit.start(flags)).collect();
    for member in &mut running {
        member.wait_for_log(READY).unwrap();
    }
    for (member, unit) in running.iter_mut().zip(units) {
        member.signal("KILL").unwrap();
        member.wait_for_exit().unwrap();
        fs::remove_dir_all(unit.data()).unwrap();
    }
}

#[test]
fn members_that_have_served_found_an_empty_cluster_only_on_purpose() {
    for count in [1, 2] {
        let units = units(count);
        serve_and_lose_the_disks(&units, &[]);
        // Any other member is on a new machine, so only the first one knows.
        for unit in &units[1..] {
            fs::remove_file(unit.home.path().join("served")).unwrap();
        }
        let mut running: Vec<_> = units.iter().map(|unit| unit.start(&[])).collect();
        running[0].wait_for_log("has served before").unwrap();
        assert_eq!(running[0].wait_for_exit().unwrap().code(), Some(1));
        drop(running);
        assert!(units.iter().all(|unit| !unit.data().join("IDENTITY").exists()));
        for unit in &units {
            fs::remove_dir_all(unit.data()).unwrap();
        }

        serve_and_lose_the_disks(&units, &["--allow-unsafe=empty-cluster"]);
        serve_and_lose_the_disks(&units, &["--initial-cluster-token=another"]);
    }
}
