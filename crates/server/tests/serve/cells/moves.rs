//! `tailwater cells move`. Unless a test says otherwise, the keys that begin with "m" move to the cell "x".

mod accidents;
mod clients;
mod risks;
mod space;
mod together;

use std::fs::File;

use serde_json::Value;
use tailwater_testkit::{Process, wait_until};
use tempfile::NamedTempFile;

use super::{Cell, assemble, assert_refused, replace};
use crate::support::{get, tailwater};
use crate::ui::Events;

const MOVE: &str = "cells move --prefix=m --to=x";
const MOVE_BACK: &str = "cells move --prefix=m --to=home";

/// A command that runs in the background.
struct Running {
    process: Process,
    output: NamedTempFile,
}

impl Running {
    fn printed(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }

    /// Waits until the command has printed `text`.
    #[track_caller]
    fn after(self, text: &str) -> Self {
        wait_until(&format!("the command says {text:?}"), || self.printed().contains(text));
        self
    }

    /// Waits for the end of the command, and returns its output and its errors.
    fn finish(mut self) -> Result<String, String> {
        if self.process.wait_for_exit().unwrap().success() { Ok(self.printed()) } else { Err(self.printed()) }
    }
}

impl Cell {
    fn begin(&self, line: &str) -> Running {
        let line = format!("{line} --endpoints={} {}", self.url(), self.login);
        let output = NamedTempFile::new().unwrap();
        let file = File::create(&output).unwrap();
        let mut command = tailwater(&line.split_whitespace().collect::<Vec<_>>());
        let process = Process::spawn(command.stdout(file.try_clone().unwrap()).stderr(file)).unwrap();
        Running { process, output }
    }

    /// Makes all cells fetch this home's table now, as the end of a lease does. Otherwise they lag by up to 200 ms.
    fn spread_table(&self) {
        self.ok(&format!("lease revoke {}", self.grant(60)));
    }

    /// Starts this home at a peer URL that the other cells don't know. They can't hear of a move then, so a move that
    /// begins makes no progress. Returns the command that ends this.
    fn stall_moves(&mut self) -> String {
        self.spread_table();
        self.kill();
        let update = self.start_elsewhere();
        self.says("cells show", "link down");
        update
    }

    /// Begins a move in this home, and kills `lost` while the move is copying.
    fn lose_during(&mut self, line: &str, lost: &mut Self) -> Running {
        let peer = self.peer.clone();
        self.stall_moves();
        let moving = self.begin(line).after("copying");
        lost.kill();
        self.kill();
        self.peer = peer;
        self.start();
        self.says("cells remove x", "keys are moving");
        moving
    }

    /// Adds a cell without ranges.
    #[track_caller]
    fn add_spare(&self, name: &str, cell: &Self) {
        self.ok("cells init");
        self.ok(&format!("cells add {name} --cell={}", cell.url()));
    }

    fn layout(&self) -> String {
        self.ok("cells show -w layout")
    }

    /// Returns the keys that begin with "m", with all their fields.
    fn moved_keys(&self) -> Vec<Value> {
        let found: Value = serde_json::from_str(&self.ok("get m --prefix -w json")).unwrap();
        found["kvs"].as_array().unwrap().clone()
    }

    /// Waits until this node stores `count` keys, whether or not its cell owns them.
    #[track_caller]
    fn stores(&self, count: u32) {
        let server = self.server.as_ref().unwrap();
        let stored = || server.metric("etcd_debugging_mvcc_keys_total");
        wait_until(&format!("the node stores {count} keys"), || (stored() - f64::from(count)).abs() < 0.5);
    }
}

/// Returns a home with the keys "a" and "m1", and the cell "x" without ranges. Both keys have the value 1.
fn home_and_spare(flags_of_spare: &str) -> (Cell, Cell) {
    let home = Cell::started("");
    let spare = Cell::started(flags_of_spare);
    home.ok("put a 1");
    home.ok("put m1 1");
    home.add_spare("x", &spare);
    (home, spare)
}

#[test]
fn keys_move_there_and_back_and_change_only_their_mod_revision() {
    let (home, cell) = home_and_spare("");
    let lease = home.grant(600);
    home.ok("put m1 2");
    home.ok(&format!("put m2 1 --lease={lease}"));
    for (line, layout, stored_in_cell) in [(MOVE, "home\nx prefix m\n", 2), (MOVE_BACK, "home\nx none\n", 0)] {
        let mut expected = home.moved_keys();
        let printed = cell.ok(line);
        assert!(printed.contains("Ctrl-C doesn't stop the move") && printed.contains("has the keys now"), "{printed}");
        assert_eq!(cell.layout(), layout);
        let moved = cell.moved_keys();
        for (old, new) in expected.iter_mut().zip(&moved) {
            assert!(new["mod_revision"].as_i64() > old["mod_revision"].as_i64(), "{old} became {new}");
            old["mod_revision"] = new["mod_revision"].clone();
        }
        assert_eq!(moved, expected);
        cell.stores(stored_in_cell);
        home.stores(3 - stored_in_cell);
        assert!(home.ok(line).starts_with("Nothing to do"));
        home.ok("put m1 3");
    }
    home.ok(MOVE);
    home.ok(&format!("lease revoke {lease}"));
    assert_eq!(home.all(), "a 1 m1 3");
}

#[test]
fn dry_runs_and_mistakes_change_nothing() {
    let (home, cell) = home_and_spare("");
    let new = Cell::started("");
    let plan = home.ok(&format!("{MOVE} --dry-run"));
    assert!(plan.starts_with("Move the keys that begin with m from the cell home to the cell x. Keys: 1,"), "{plan}");
    assert!(plan.contains("list them again") && plan.ends_with("Nothing was changed.\n"), "{plan}");
    let warned = home.begin("cells move --prefix=m* --to=x --dry-run").finish().unwrap();
    assert!(warned.contains("warning: \"m*\"") && warned.contains("has no keys"), "{warned}");
    for (line, cause) in [
        ("cells move --prefix=m --to=y", "the cells are home, x"),
        ("cells move --prefix=m", "--to"),
        ("cells move --to=x", "--prefix or --range"),
        ("cells move --range n m --to=x", "end after it"),
        ("cells move --prefix=m --cancel", "cannot be used with"),
        (&format!("cells add y --prefix=m --cell={}", new.url()), "tailwater cells move"),
    ] {
        home.refuses(line, cause);
    }
    for line in ["cells move --cancel", "cells move --accept-loss"] {
        assert!(home.ok(line).starts_with("Nothing to do"), "{line}");
    }
    assert_eq!(home.layout(), "home\nx none\n");
    assert!(home.ok("status").contains("format level 8"));
    cell.stores(0);
}

#[test]
fn one_command_moves_several_ranges_from_several_cells() {
    let (home, cell) = home_and_spare("");
    let other = Cell::started("");
    home.add("m2", &other);
    for key in ["m2", "m3", "z"] {
        home.ok(&format!("put {key} 1"));
    }
    let printed = home.ok("cells move --prefix=m --range y zz --to=x");
    let parts = printed.lines().filter(|line| line.starts_with("Move the keys"));
    assert_eq!([parts.count(), printed.matches("list them again").count()], [4, 1], "{printed}");
    assert_eq!(home.layout(), "home\nx prefix m\nx range y zz\nm2 none\n");
    assert_eq!(other.all(), "a 1 m1 1 m2 1 m3 1 z 1");
    cell.stores(4);
    // The commands that added the cells can still be repeated, and change nothing.
    home.add("m2", &other);
    home.add_spare("x", &cell);
    home.refuses(&format!("cells add m2 --prefix=q --cell={}", other.url()), "different key ranges");
    assert_eq!(home.layout(), "home\nx prefix m\nx range y zz\nm2 none\n");
}

#[test]
fn a_move_is_shown_and_outlasts_its_command_and_its_endpoint() {
    let (mut home, _cell) = home_and_spare("");
    let go_on = home.stall_moves();
    drop(home.begin(MOVE).after("copying"));
    home.says("cells show", "Move of m* from home to x: copying, 0 of 1 keys (delayed: ");
    home.says("status", "Move of m* from home to x: copying");
    let shown: Value = serde_json::from_str(&home.ok("cells show -w json")).unwrap();
    assert_eq!([&shown[1]["move"]["from"], &shown[1]["move"]["phase"]], ["home", "copying"]);
    assert!(get(home.port, "/status").body.contains(r#""has_no_ranges":true"#));
    let frame = Events::open(home.port).next().unwrap();
    assert!(frame["cells"][1]["move_summary"].as_str().unwrap().contains("from home to x: copying"), "{frame}");
    home.refuses("cells move --prefix=a --to=x", "keys are moving");

    let again = home.begin(MOVE).after("which is under way").after("copying");
    home.ok("put m2 1");
    home.kill();
    home.start();
    home.ok(&go_on);
    again.finish().unwrap();
    assert_eq!([home.all(), home.layout()], ["a 1 m1 1 m2 1", "home\nx prefix m\n"]);
    assert!(!home.ok("cells show").contains("Move of"));
}

#[test]
fn a_cancelled_move_fails_and_the_next_one_waits_for_its_end() {
    let (mut home, _cell) = home_and_spare("");
    let go_on = home.stall_moves();
    let first = home.begin(MOVE).after("copying");
    assert!(home.ok("cells move --cancel --dry-run").ends_with("Nothing was changed.\n"));
    home.says("cells show", "copying");
    let cancel = home.begin("cells move --cancel").after("cancelled");
    let first = first.after("cancelled");
    let next = home.begin("cells move --prefix=a --to=x").after("an earlier, cancelled move");
    home.ok(&go_on);
    assert_refused(first.finish(), "its keys stay where they were: `tailwater cells move --cancel` was run");
    cancel.finish().unwrap();
    next.finish().unwrap();
    assert_eq!([home.all(), home.layout()], ["a 1 m1 1", "home\nx prefix a\n"]);
}

#[test]
fn replacing_the_source_cancels_a_move_and_holds_its_sweep() {
    let (mut home, mut cell) = home_and_spare("");
    home.ok(MOVE);
    let restore = home.save("");
    let moving = home.lose_during(MOVE_BACK, &mut cell);
    cell.restore(&format!("{restore} --cell=x"));
    assert!(home.ok(&replace("x", &cell)).contains("is cancelled"));

    let remedy = "run `tailwater cells move --accept-loss`";
    assert_refused(moving.finish(), remedy);
    home.says("cells show", remedy);
    home.says("status --wait=0s", remedy);
    home.refuses(MOVE_BACK, "an earlier move must end first");
    assert!(home.ok(&format!("{MOVE_BACK} --dry-run")).contains("Keys in that copy: "));
    home.refuses(&format!("{MOVE_BACK} --accept-loss"), "cannot be used with");
    assert!(home.ok("cells move --accept-loss --dry-run").starts_with("Delete the copy"));
    home.says("cells show", remedy);
    assert!(!home.ok("cells move --accept-loss").lines().last().unwrap().contains("move"));
    assert_eq!([home.all(), home.layout()], ["a 1 m1 1", "home\nx prefix m\n"]);
}

#[test]
fn a_lost_target_is_removed_after_the_move_is_cancelled() {
    let (mut home, mut cell) = home_and_spare("");
    drop(home.lose_during(MOVE, &mut cell));
    let cancel = home.begin("cells move --cancel").after("`tailwater cells remove`");
    home.ok("cells remove x");
    cancel.finish().unwrap();
    assert_eq!([home.all(), home.layout()], ["a 1 m1 1", "home\n"]);
}

#[test]
fn a_cell_without_ranges_is_shown_and_restored_from_a_layout() {
    let (mut home, mut cell) = home_and_spare("");
    for line in ["cells show", "status"] {
        assert!(home.ok(line).lines().any(|row| row.starts_with("x ") && row.ends_with(" none")), "{line}");
    }
    std::fs::write(home.path("layout"), home.layout()).unwrap();
    let restore = format!("{} --layout={}", home.save(""), home.path("layout"));
    cell.kill();
    home.restore(&format!("{restore} --cell=home"));
    cell.restore(&format!("{restore} --cell=x"));
    assemble(&[&home, &cell]).unwrap();
    home.ok(MOVE);
    assert_eq!(cell.all(), "a 1 m1 1");
}
