//! Runs worlds in which key ranges move between cells.

use tailwater_sim::{MovesBug, MovesReport, run_cell_moves};

use crate::fresh_seeds;
use crate::planted::{assert_found, search};

/// Each planted bug must be found within this many seeds.
const SEEDS_OF_A_BUG: u64 = 500;

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in [2, 3] {
        assert_eq!(run_cell_moves(seed, None, None).unwrap(), run_cell_moves(seed, None, None).unwrap(), "seed {seed}");
    }
}

#[test]
fn moves_keep_all_guarantees() {
    let mut reports = Vec::new();
    for seed in (1..=12).chain(fresh_seeds(3, 1000)) {
        let report = run_cell_moves(seed, None, None).unwrap();
        assert_eq!(report.cells.violation, None, "make sim CELLS=moves SEED={seed}");
        reports.push(report);
    }
    assert!(reports.iter().map(|it| it.switches).sum::<u64>() > 20, "the moves no longer get through");
    assert!(reports.iter().map(|it| it.cells.ordered).sum::<u64>() > 100, "the order across cells isn't checked");
    assert!(reports.iter().any(|it| it.cancels > 0), "no move was cancelled");
    assert!(reports.iter().any(|it| it.repairs != [0; 4]), "no cell was repaired during a move");
    assert!(reports.iter().any(|it| it.partial_frames > 0), "no replica caught up from the log");
}

/// Only about one world in twelve has a thaw.
#[test]
fn a_thawed_move_keeps_all_guarantees() {
    let found = search("a thaw", 16, 1..=SEEDS_OF_A_BUG, |seed| {
        let report = run_cell_moves(seed, None, None).unwrap();
        assert_eq!(report.cells.violation, None, "make sim CELLS=moves SEED={seed}");
        (report.thaws > 0).then_some(())
    });
    assert!(found.is_some(), "no move was thawed");
}

/// A cell that hadn't heard of a switch gave its table to the emptied target, which was then refused for its ranges.
#[test]
fn an_emptied_cell_is_accepted_after_a_contact_with_an_old_table() {
    assert_passes_case("an outdated table", 120, |report| report.outdated_tables);
}

/// The home state raised a rolled-back cell to the revision of a list that was under way, before the cell detached.
#[test]
fn a_rolled_back_cell_serves_no_part_of_a_list() {
    assert_passes_case("an early home state", 132, |report| report.early_home_states);
}

/// Runs a world with a repair, which must reach the case that `count` counts and keep all guarantees.
fn assert_passes_case(case: &str, stored: u64, count: fn(&MovesReport) -> u64) {
    let with_repairs = (1..=SEEDS_OF_A_BUG).map(|number| 3 * number);
    let found = search(case, stored, with_repairs, |seed| {
        let report = run_cell_moves(seed, None, None).unwrap();
        assert_eq!(report.cells.violation, None, "make sim CELLS=moves SEED={seed}");
        (count(&report) > 0).then_some(())
    });
    assert!(found.is_some(), "no seed reaches {case}");
}

/// Returns a seed that finds `bug`.
fn stored_seed(bug: MovesBug) -> u64 {
    match bug {
        MovesBug::NoFloor => 62,
        MovesBug::CountOnly => 13,
        MovesBug::LowSeal => 2,
        MovesBug::LowBoundary => 2,
        MovesBug::EarlyDigest => 2,
        MovesBug::NoSince => 2,
        MovesBug::EarlyEnd => 1,
        MovesBug::LateTable => 136,
        MovesBug::CountOfCells => 14,
        MovesBug::LostSwitch => 312,
        MovesBug::NoAllowance => 8,
    }
}

#[test]
fn planted_bugs_are_found() {
    assert_found(&MovesBug::ALL, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cell_moves(seed, Some(bug), None).unwrap().cells.violation
    });
}
