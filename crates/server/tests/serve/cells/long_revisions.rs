//! A cluster whose revisions have 16 digits is further ahead of a new cell than one command may jump.

use super::{Cell, assemble, replace, two_cells};

const LONG: i64 = 1_800_000_000_000_000;

fn revision_of(cell: &Cell, line: &str) -> i64 {
    cell.says("get b -w json", "header");
    cell.server.as_ref().unwrap().revision_of(line)
}

#[test]
fn cells_are_added_and_replaced_after_a_large_bump() {
    let [mut home, mut cell, mut empty] = [(); 3].map(|()| Cell::started(""));
    home.ok("put a 1");
    home.restore(&format!("{} --bump-revision={LONG} --mark-compacted", home.save("")));
    let fanout = empty.follower("--roles=fanout");
    home.add("b", &cell);
    let added = revision_of(&cell, "put b 1");
    assert!((LONG..LONG + 1000).contains(&added), "{added}");

    cell.kill();
    home.ok(&replace("b", &empty));
    assert!(revision_of(&fanout, "put b 2") > added);
    empty.kill();
    empty.start();
    assert_eq!(fanout.all(), "a 1 b 2");
}

#[test]
fn a_backup_from_before_the_bump_replaces_a_cell_and_a_bumped_one_does_not_raise_a_running_cluster() {
    let (mut home, mut cell) = two_cells();
    let restore = home.save("");
    cell.restore(&format!("{restore} --cell=b --bump-revision=auto"));
    home.refuses(&replace("b", &cell), "restore the cell without --bump-revision");

    home.restore(&format!("{restore} --cell=home --bump-revision=auto"));
    assemble(&[&home, &cell]).unwrap();
    let assembled = revision_of(&home, "put b 2");
    assert!(assembled > 1 << 50, "cells outrun the slow clock");
    cell.restore(&format!("{restore} --cell=b"));
    home.ok(&replace("b", &cell));
    assert_eq!(home.all(), "a 1 b 1");
    assert!(revision_of(&cell, "put b 3") > assembled);
}
