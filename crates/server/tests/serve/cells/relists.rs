//! Whatever changes keys without events makes even a quiet watcher list again. All watchers here are of the prefix "b".

use super::{Cell, assemble, replace, two_cells};

impl Cell {
    fn resumes(&self, start: i64) -> bool {
        self.server.as_ref().unwrap().resumes("b", start)
    }

    /// Returns the revision from which a client goes on after a list.
    fn cursor(&self) -> i64 {
        self.says("get b -w json", "header");
        self.server.as_ref().unwrap().revision_of("get b") + 1
    }

    /// Writes to `key` until the store is past `start`, and compacts there.
    fn compact_past(&self, start: i64, key: &str) {
        self.cursor();
        self.server.as_ref().unwrap().compact_past(start, key);
    }

    /// Checks that the watcher from `start` must list again, also after a later compaction, and that it is safe then.
    #[track_caller]
    fn relists_once(&self, start: i64) {
        let next = self.cursor();
        self.compact_past(next.max(start), "other");
        assert!(!self.resumes(start));
        assert!(self.resumes(next));
    }

    /// Checks that the watcher from `start` must list again, here and at a new fanout, and after a restart.
    #[track_caller]
    fn trusts_no_cursor(&mut self, start: i64, key: &str) {
        self.compact_past(start, key);
        assert!(!self.resumes(start));
        self.kill();
        self.flags.clear();
        self.start();
        let fanout = self.follower("--roles=fanout,gateway");
        let later = start.max(self.cursor()) + 1;
        fanout.compact_past(later, key);
        assert!([start, later].iter().all(|start| !self.resumes(*start) && !fanout.resumes(*start)));
    }
}

/// Returns a cell that has deleted the key "b", a command that restores the key, and the cursor after the delete.
fn after_a_delete() -> (Cell, String, i64) {
    let cell = Cell::started("");
    cell.ok("put b 1");
    let restore = cell.save("");
    cell.ok("del b");
    let start = cell.cursor();
    cell.compact_past(start, "other");
    assert!(cell.resumes(start));
    (cell, restore, start)
}

#[test]
fn a_restore_that_is_marked_compacted() {
    let (mut cell, restore, start) = after_a_delete();
    cell.restore(&format!("{restore} --bump-revision=auto"));
    cell.relists_once(start);
}

#[test]
fn a_restore_whose_bump_is_too_small() {
    let (mut cell, restore, start) = after_a_delete();
    cell.restore(&format!("{restore} --bump-revision=1 --mark-compacted"));
    cell.trusts_no_cursor(start + 1, "other");
}

#[test]
fn a_restore_without_a_bump() {
    let (mut cell, restore, start) = after_a_delete();
    cell.restore(&format!("{restore} --bump-revision=0"));
    cell.trusts_no_cursor(start, "other");
}

#[test]
fn a_restore_with_default_flags() {
    let (mut cell, restore, start) = after_a_delete();
    cell.restore(&restore);
    cell.trusts_no_cursor(start, "other");
}

#[test]
fn a_forced_new_cluster() {
    let (mut cell, _, start) = after_a_delete();
    cell.kill();
    cell.flags = "--force-new-cluster".into();
    cell.start();
    cell.trusts_no_cursor(start, "other");
}

#[test]
fn a_cell_that_is_added_with_its_keys() {
    let (home, cell) = (Cell::started(""), Cell::started(""));
    cell.ok("put b 1");
    home.ok("put a 1");
    home.ok("put a 2");
    let start = home.cursor();
    home.add("b", &cell);
    home.relists_once(start);
}

#[test]
fn a_cell_that_is_replaced() {
    let ((home, mut cell), new) = (two_cells(), Cell::started(""));
    let start = home.cursor();
    cell.kill();
    home.ok(&replace("b", &new));
    home.relists_once(start);
}

#[test]
fn a_cell_that_is_removed() {
    let (home, _cell) = two_cells();
    let start = home.cursor();
    home.ok("cells remove b --accept-loss");
    home.relists_once(start);
}

#[test]
fn cells_that_are_assembled() {
    let (mut home, mut cell) = two_cells();
    // Without a clock's revision, no quiet watch would resume for a day, whatever the command does.
    let restore = home.save("") + " --bump-revision=auto";
    home.ok("del b");
    let start = home.cursor();
    cell.kill();
    home.restore(&format!("{restore} --cell=home"));
    cell.restore(&format!("{restore} --cell=b"));
    assemble(&[&home, &cell]).unwrap();
    home.relists_once(start);
}

/// The cell has only a part of the cluster's keys, and will use revisions that the cluster has used too.
#[test]
fn a_cell_that_leaves() {
    let (home, mut cell) = two_cells();
    let start = home.cursor() + 200;
    home.compact_past(start, "other");
    home.ok("cells remove b --accept-loss");
    cell.ok("cells leave");
    cell.trusts_no_cursor(start, "other");
}
