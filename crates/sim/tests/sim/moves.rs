//! Runs worlds in which key ranges move between cells.

use tailwater_sim::{MovesBug, run_cell_moves};
use tailwater_testkit::{scaled, seed};

use crate::planted::assert_found;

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
    let first = seed();
    let mut reports = Vec::new();
    for seed in (1..=12).chain(first..first + scaled(3, 1000)) {
        let report = run_cell_moves(seed, None, None).unwrap();
        assert_eq!(report.cells.violation, None, "make sim CELLS=moves SEED={seed}");
        reports.push(report);
    }
    assert!(reports.iter().map(|it| it.switches).sum::<u64>() > 20, "the moves no longer get through");
    assert!(reports.iter().any(|it| it.thaws > 0), "no move was thawed");
    assert!(reports.iter().any(|it| it.cancels > 0), "no move was cancelled");
    assert!(reports.iter().any(|it| it.repairs != [0; 4]), "no cell was repaired during a move");
    assert!(reports.iter().any(|it| it.partial_frames > 0), "no replica caught up from the log");
}

/// A cell that hadn't heard of a switch gave its table to the emptied target, which was then refused for its ranges.
#[test]
fn an_emptied_cell_is_accepted_after_a_contact_with_an_old_table() {
    assert_eq!(run_cell_moves(700_050, None, None).unwrap().cells.violation, None);
}

/// The home state raised a rolled-back cell to the revision of a list that was under way, before the cell detached.
#[test]
fn a_rolled_back_cell_serves_no_part_of_a_list() {
    assert_eq!(run_cell_moves(500_430, None, None).unwrap().cells.violation, None);
}

/// Events that were 3 ms from their watcher when the world ended were taken for lost.
#[test]
fn the_last_events_get_time_to_arrive() {
    assert_eq!(run_cell_moves(27_040_106, None, None).unwrap().cells.violation, None);
}

/// Returns a seed that finds `bug`.
fn stored_seed(bug: MovesBug) -> u64 {
    match bug {
        MovesBug::NoFloor => 35,
        MovesBug::CountOnly => 16,
        MovesBug::LowSeal => 20,
        MovesBug::LowBoundary => 2,
        MovesBug::EarlyDigest => 11,
        MovesBug::NoSince => 2,
        MovesBug::EarlyEnd => 1,
        MovesBug::LateTable => 26,
        MovesBug::CountOfCells => 100,
        MovesBug::LostSwitch => 24,
        MovesBug::NoAllowance => 8,
    }
}

#[test]
fn planted_bugs_are_found() {
    assert_found(&MovesBug::ALL, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cell_moves(seed, Some(bug), None).unwrap().cells.violation
    });
}
