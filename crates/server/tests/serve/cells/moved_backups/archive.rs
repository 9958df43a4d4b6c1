//! The archive of a cluster in which keys have moved.

use tailwater_archive::format_time;
use tailwater_testkit::wait_until;

use super::{Cell, Keys, Saved, add_without_ranges, assemble, assert_same, move_to, save, served};
use crate::support::command;

/// A home and the cell "x", which begins without ranges.
struct Archived {
    home: Cell,
    cell: Cell,
    /// The flag that names the archive.
    flag: String,
}

/// What the cluster served around a move.
struct Move {
    began: i64,
    before: Keys,
    /// The revision of the switch.
    boundary: i64,
    ended: i64,
    after: Keys,
}

impl Archived {
    fn start() -> Self {
        let mut home = Cell::new();
        let flag = format!("--archive=file://{}", home.path("archive"));
        home.flags = format!("{flag} --unsafe-archive-heartbeat=1s");
        home.start();
        let cell = Cell::started(&format!("{flag}/cells/x --unsafe-archive-heartbeat=1s"));
        add_without_ranges(&home, "x", &cell);
        let archived = Self { home, cell, flag };
        archived.write(&["put a 1"]);
        archived.await_archive();
        archived
    }

    /// Returns the revision after the writes.
    fn write(&self, lines: &[&str]) -> i64 {
        for line in lines {
            self.home.ok(line);
        }
        served(&self.home).0
    }

    fn move_to(&self, name: &str) -> Move {
        let (began, before) = served(&self.home);
        self.home.ok(&move_to(name));
        let (ended, after) = served(&self.home);
        Move { began, before, boundary: save(&self.home, "").compacted, ended, after }
    }

    /// Waits until the archives of both cells have all writes.
    fn await_archive(&self) {
        let (revision, _) = served(&self.home);
        let reached =
            |listed: String| listed.split_once("All cells reach revision ")?.1.strip_suffix(".\n")?.parse().ok();
        wait_until("all archives have it", || {
            self.run("list").ok().and_then(reached) >= Some(revision) && self.run("check").is_ok()
        });
    }

    fn run(&self, words: &str) -> Result<String, String> {
        command(&format!("archive {words} {}", self.flag))
    }

    #[track_caller]
    fn restored(&self, flags: &str) -> Saved {
        let file = self.home.path("restored");
        self.run(&format!("restore {flags} --snapshot={file}")).unwrap();
        Saved::read(&file)
    }

    /// Returns the changes to a key, without their revisions and times.
    #[track_caller]
    fn history(&self, words: &str) -> Vec<String> {
        self.run(&format!("history --values {words}")).unwrap().lines().map(|line| line[40..].to_owned()).collect()
    }
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

fn only(keys: &Keys, is_kept: impl Fn(&[u8]) -> bool) -> Keys {
    keys.clone().into_iter().filter(|(key, _)| is_kept(key)).collect()
}

#[test]
fn every_point_of_a_move_is_restored_as_it_was_served() {
    let mut archived = Archived::start();
    let lease = archived.home.grant(600);
    archived.write(&["put m1 1", "put m1 2", "put m2 1", &format!("put m3 1 --lease={lease}")]);
    let began_ms = now_ms();
    let there = archived.move_to("x");
    let ended_ms = now_ms();
    archived.write(&["put m1 3", "del m2"]);
    let back = archived.move_to("home");
    archived.write(&["put a 2"]);
    archived.await_archive();

    for (moved, owners) in [(&there, ["home", "x"]), (&back, ["x", "home"])] {
        // The two cells write at the revisions 0 and 1 modulo 64, so these include the copy and the sweep.
        let is_notable = |revision: &i64| revision % 64 < 2 || [moved.boundary - 1, moved.boundary].contains(revision);
        for revision in (moved.began..=moved.ended).filter(is_notable) {
            let (keys, owner) =
                if revision < moved.boundary { (&moved.before, owners[0]) } else { (&moved.after, owners[1]) };
            assert_same(&archived.restored(&format!("--revision={revision}")).keys, keys);
            let of_home = only(keys, |key| key == b"a" || owner == "home");
            assert_same(&archived.restored(&format!("--revision={revision} --cell=home")).keys, &of_home);
        }
    }
    for time in (began_ms + 100..ended_ms + 100).step_by(100).take(5) {
        // A time is only exact to a tenth of a second, so check a key that no later write changes.
        let keys = archived.restored(&format!("--time={}", format_time(time))).keys;
        assert_eq!(keys[&b"m3"[..]].create_revision, there.before[&b"m3"[..]].create_revision);
    }
    assert_same(&archived.restored(&format!("--revision={} --cell=x", there.boundary - 1)).keys, &Keys::new());
    let without = archived.restored(&format!("--revision={} --without=x", there.boundary));
    assert_same(&without.keys, &only(&there.after, |key| key == b"a"));
    assert_eq!((without.table.cells[1].spans.len(), without.table.step), (1, 0));

    archived.home.ok(&format!("restore --prefix=m --revision={} {}", there.boundary, archived.flag));
    assert_eq!(archived.home.all(), "a 2 m1 2 m2 1 m3 1");

    let restore = format!("archive restore --revision={} {}", there.ended, archived.flag);
    archived.cell.kill();
    archived.home.restore(&format!("{restore} --cell=home"));
    archived.cell.restore(&format!("{restore} --cell=x"));
    assemble(&[&archived.home, &archived.cell]).unwrap();
    assert_same(&served(&archived.home).1, &there.after);
}

#[test]
fn history_and_diff_show_the_writes_of_clients_but_not_of_moves() {
    let archived = Archived::start();
    let first = archived.write(&["put m/still 1", "put m/changed 1", "put m/deleted 1"]);
    archived.write(&["put m/changed 2", "put m/brief 1", "put m/added 1"]);
    let there = archived.move_to("x");
    let away = archived.write(&["put m/changed 3", "del m/deleted", "del m/brief", "put m/added 2"]);
    let back = archived.move_to("home");
    let last = archived.write(&["put m/changed 4", "put a 2"]);
    archived.await_archive();

    let check = || {
        assert_eq!(archived.history("m/changed"), ["put  1", "put  2", "put  3", "put  4"]);
        assert_eq!(archived.history("m/still"), ["put  1"]);
        assert_eq!(archived.history("m/deleted"), ["put  1", "delete"]);
        assert_eq!(archived.history(&format!("m/changed --from={}", there.ended)), ["put  2", "put  3", "put  4"]);
        assert_eq!(archived.history(&format!("m/changed --to={}", there.ended)), ["put  1", "put  2"]);
        assert_eq!(archived.history("m/changed --cell=home"), ["put  1", "put  2", "put  4"]);
        assert_eq!(archived.history("m/changed --cell=x"), ["put  2", "put  3"]);
        let diff = |from: i64, to: i64| archived.run(&format!("diff {from} {to}")).unwrap();
        assert_eq!(diff(first, last), "~ a\n+ m/added\n~ m/changed\n- m/deleted\n");
        assert_eq!(diff(there.began, away), "~ m/added\n- m/brief\n~ m/changed\n- m/deleted\n");
        assert_eq!([diff(there.began, there.ended), diff(back.began, back.ended)], ["", ""]);
    };
    check();
    assert!(archived.run("check").unwrap().contains("Cell x:"));

    archived.home.ok("cells remove x");
    archived.home.ok("put b 1");
    wait_until("the archive has the removal", || archived.run("history b").is_ok());
    check();
    assert_same(&archived.restored(&format!("--revision={}", back.began)).keys, &back.before);
    assert_same(&archived.restored("--latest").keys, &served(&archived.home).1);
}
