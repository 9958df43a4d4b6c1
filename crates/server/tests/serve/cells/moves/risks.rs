//! What the plan of a move or a repair must name, and what it refuses until the operator accepts it.

use super::{Cell, MOVE, MOVE_BACK, assert_refused, home_and_spare, replace};
use crate::support::command;

#[test]
fn each_risk_must_be_accepted_by_its_name() {
    let folder = tempfile::tempdir().unwrap();
    let archive = format!("--archive=file://{}", folder.path().display());
    let mut home = Cell::new();
    home.flags = format!("{archive} --audit-log={}", home.path("audit"));
    home.start();
    let mut cell = Cell::started(&format!("{archive}/cells/x"));
    home.ok("cells init");
    home.says(&format!("cells add x --cell={}", cell.url()), "ready");
    cell.kill();
    cell.flags = "--max-request-bytes=50000 --max-txn-ops=10".into();
    cell.start();
    home.says(&format!("{MOVE} --dry-run"), "would no longer be archived");
    let plan = home.ok(&format!("{MOVE} --dry-run"));
    assert!(plan.contains("Warning: --max-request-bytes is") && plan.contains("Warning: --max-txn-ops is"), "{plan}");

    home.ok(&format!("put m1 {}", "v".repeat(60_000)));
    home.ok(&format!("put m/write/1798761600000000000 x --lease={}", home.grant(600)));
    home.refuses(MOVE, "--accept=archive,audit,limits,locks");
    home.refuses(&format!("{MOVE} --accept=archive,audit,locks"), "add --accept=limits");
    assert_eq!(home.layout(), "home\nx none\n");
    assert_eq!(home.ok(&format!("{MOVE} --accept=archive,audit,limits,locks")).matches("Accepted risk: ").count(), 4);
    home.refuses(MOVE_BACK, "add --accept=locks");
}

#[test]
fn a_mutex_gets_a_warning_and_a_new_read_write_lock_cancels_the_move() {
    let (mut home, _cell) = home_and_spare("");
    let lease = home.grant(600);
    home.ok(&format!("put m/{lease} x --lease={lease}"));
    let go_on = home.stall_moves();
    let moving = home.begin(MOVE).after("include locks or elections").after("copying");
    home.ok(&format!("put m/read/1798761600000000000 x --lease={lease}"));
    home.ok(&go_on);
    assert_refused(moving.finish(), "could get two holders");
    assert_eq!(home.layout(), "home\nx none\n");
}

#[test]
fn keys_move_out_of_a_cell_with_an_alarm_but_not_into_one() {
    let (home, cell) = (Cell::started(""), Cell::started("--quota-backend-bytes=100000"));
    home.add("x", &cell);
    home.ok("put x1 1");
    home.refuses(&format!("put x2 {}", "v".repeat(100_000)), "space exceeded");
    home.says(&format!("{MOVE} --dry-run"), "x is full or has the alarm NOSPACE; raise");
    assert!(home.ok("cells move --prefix=x --to=home").contains("compact after the move"));
}

#[test]
fn a_repair_that_empties_a_moved_range_names_it() {
    let (home, mut cell) = home_and_spare("");
    let without_the_keys = home.save("--without=home");
    home.ok(MOVE);
    std::fs::write(home.path("layout"), home.layout()).unwrap();
    cell.lose();
    let restore = format!("{without_the_keys} --cell=x --layout={}", home.path("layout"));
    assert_refused(command(&format!("{restore} {}", cell.member_flags())), "lacks the keys that begin with m");
    cell.restore(&format!("{restore} --accept-loss"));
    home.says(&format!("{} --dry-run", replace("x", &cell)), "it has none of the keys that begin with m");
}
