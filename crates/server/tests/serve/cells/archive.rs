//! One archive of several cells.

use tailwater_testkit::wait_until;

use super::{Cell, assemble, assert_refused, replace};
use crate::support::command;

const SHORT_CLOCK: &str = "--unsafe-archive-heartbeat=1s";

/// Makes a put, and returns its revision.
fn revision_of_put(home: &Cell, words: &str) -> i64 {
    let answer: serde_json::Value = serde_json::from_str(&home.ok(&format!("put {words} -w json"))).unwrap();
    answer["header"]["revision"].as_i64().unwrap()
}

/// Makes a put, and returns its time once the archive of its cell has it.
fn time_of_put(home: &Cell, archive: &str, key: &str, value: &str) -> String {
    let (revision, mut time) = (revision_of_put(home, &format!("{key} {value}")), None);
    wait_until("the archive has it", || {
        let line = command(&format!("archive history {key} --from={revision} {archive}")).unwrap_or_default();
        time = line.trim_start().strip_prefix(&format!("{revision} ")).map(|rest| rest.trim_start()[..24].to_owned());
        time.is_some()
    });
    time.unwrap()
}

/// Makes a put, and returns its revision once the archives of all cells have it.
fn put(home: &Cell, archive: &str, words: &str) -> i64 {
    let revision = revision_of_put(home, words);
    let reached = |listed: String| listed.split_once("All cells reach revision ")?.1.strip_suffix(".\n")?.parse().ok();
    wait_until("all archives have it", || {
        command(&format!("archive list {archive}")).ok().and_then(reached) >= Some(revision)
    });
    revision
}

/// Returns two cells of which the home was archived before `cells init`, and the flag that names the archive.
fn archived() -> (Cell, Cell, String) {
    let mut home = Cell::new();
    let archive = format!("--archive=file://{}", home.path("archive"));
    home.flags = format!("{archive} {SHORT_CLOCK}");
    home.start();
    home.ok("put a 1");
    wait_until("the archive begins", || command(&format!("archive check {archive}")).is_ok());
    home.ok("cells init");
    let mut cell = Cell::started("");
    let add = format!("cells add b --prefix=b --cell={}", cell.url());
    home.refuses(&add, &format!("with {archive}/cells/b"));
    cell.kill();
    cell.flags = format!("{archive}/cells/b {SHORT_CLOCK}");
    cell.start();
    home.says(&add, "all others");
    put(&home, &archive, "b 0");
    (home, cell, archive)
}

#[test]
fn all_cells_are_restored_at_one_revision() {
    let (mut home, mut cell, archive) = archived();
    let (run, lease) = (|words: &str| command(&format!("archive {words} {archive}")), home.grant(600));
    home.ok("quota set --prefix=b --keys=77");
    let first = put(&home, &archive, &format!("b 1 --lease={lease}"));
    let second = put(&home, &archive, "a 2");
    let third = put(&home, &archive, "b 3");
    assert!(run("check").unwrap().contains("All cells can be restored at"));
    assert!(run("history b --values").unwrap().ends_with("put  3\n"));
    assert_eq!(run(&format!("diff {first} {third}")).unwrap(), "~ a\n~ b\n");
    let mut one = Cell::new();
    for (point, keys) in [
        (format!("--revision={first}"), "a 1 b 1"),
        (format!("--revision={}", third - 1), "a 2 b 1"),
        ("--latest".into(), "a 2 b 3"),
    ] {
        one.restore(&format!("archive restore {point} {archive}"));
        assert_eq!(one.all(), keys, "{point}");
        assert!(one.ok("quota list").contains("77"));
    }
    let undo = format!("archive restore --revision={first} --prefix=b {archive}");
    home.refuses(&format!("{undo} --cell=home"), "without --cell");
    home.ok(&undo);
    assert_eq!(home.all(), "a 2 b 1");

    cell.lose();
    home.restore(&format!("archive restore --revision={second} --cell=home {archive}"));
    cell.restore(&format!("archive restore --revision={second} --cell=b {archive}"));
    assemble(&[&home, &cell]).unwrap();
    assert_eq!(home.all(), "a 2 b 1");
    home.ok(&format!("lease revoke {lease}"));
    let highest = put(&home, &archive, "c 4");
    one.restore(&format!("archive restore --latest {archive}"));
    assert_eq!(one.all(), "a 2 c 4");

    // No revision is used twice, even if the same point is restored again.
    cell.lose();
    home.restore(&format!("archive restore --revision={second} --cell=home {archive}"));
    cell.restore(&format!("archive restore --revision={second} --cell=b {archive}"));
    assemble(&[&home, &cell]).unwrap();
    home.refuses(&format!("get a --rev={highest}"), "compacted");
}

#[test]
fn a_dead_cell_is_left_out_or_replaced_from_its_own_end() {
    let (home, mut cell, archive) = archived();
    cell.lose();
    home.ok("put a 2");
    let (restore, mut one) = (format!("archive restore --latest {archive}"), Cell::new());
    wait_until("the ends are apart", || command(&format!("archive check {archive}")).is_err());
    assert_refused(command(&format!("{restore} {}", one.member_flags())), "the archive of the cell b ends");
    one.restore(&format!("{restore} --without=b"));
    assert_eq!(one.all(), "a 2");
    command(&format!("{restore} --without=b --snapshot={}", one.path("part"))).unwrap();
    one.refuses(&format!("restore --prefix=b --snapshot={}", one.path("part")), "saved without the cell b");

    let mut new = Cell::started(&format!("{} --restore-from-archive --allow-unsafe=other-archive", cell.flags));
    home.ok(&replace("b", &new));
    put(&home, &archive, "bb 3");
    one.restore(&restore);
    assert_eq!(one.all(), "a 2 b 0 bb 3");
    new.kill();
    new.flags.clear();
    new.start();
    home.says("cells show", "not archived");
}

#[test]
fn a_cell_that_was_away_holds_no_time_back_and_keeps_its_last_revision_in_all_archives() {
    let (home, mut cell, archive) = archived();
    let run = |words: &str| command(&format!("archive {words} {archive}"));
    cell.kill();
    home.ok("put a 2");
    let (written, mut time) = (time_of_put(&home, &archive, "a", "3"), String::new());
    wait_until("the leader's clock moves on", || {
        time = time_of_put(&home, &archive, "c", "0");
        time > written
    });
    let point = format!("--time={time} {archive}");
    home.ok("del a");
    let all = format!("archive restore {point} --snapshot={}", home.path("all"));
    wait_until("the cell is named", || command(&all).unwrap_err().contains("cell b: "));
    run("base --cell=home").unwrap();
    run("prune --keep-latest").unwrap();
    assert!(run("list").unwrap().contains("All cells reach revision"));

    cell.start();
    home.says("put b 1", "OK");
    put(&home, &archive, "b 2");
    home.ok(&format!("restore {point} --prefix=a --prefix=b"));
    assert_eq!(home.all(), "a 3 b 0 c 0");
}

#[test]
fn a_removed_cell_is_restored_from_the_end_of_its_archive_and_keeps_its_history() {
    let (home, mut cell, archive) = archived();
    let run = |words: &str| command(&format!("archive {words} {archive}"));
    cell.kill();
    let revision = revision_of_put(&home, "a 2");
    // The second put comes after the first was archived, so its time is later than the end of the cell's archive.
    time_of_put(&home, &archive, "a", "3");
    let time = time_of_put(&home, &archive, "a", "4");
    home.ok("cells remove b --accept-loss");
    time_of_put(&home, &archive, "b", "1");
    let history = run("history b --values").unwrap();
    let changes: Vec<_> = history.lines().map(|line| line[40..].to_owned()).collect();
    assert_eq!(changes, ["put  0", "removed with the cell b", "put  1"]);
    home.refuses(&format!("restore --time={time} --prefix=b {archive}"), "or add --yes");
    home.ok(&format!("restore --time={time} --prefix=b --yes {archive}"));
    assert_eq!(home.all(), "a 4 b 0");
    home.ok(&format!("restore --revision={revision} --prefix=a --prefix=b --yes {archive}"));
    assert_eq!(home.all(), "a 2 b 0");
}
