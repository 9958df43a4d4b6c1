//! Runs worlds of several cells behind one endpoint.

use tailwater_sim::{CellsBug, run_cell_accidents, run_cells};
use tailwater_testkit::scaled;

use crate::fresh_seeds;
use crate::planted::assert_found;

/// Each planted bug must be found within this many seeds.
const SEEDS_OF_A_BUG: u64 = 100;

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in 1..=scaled(1, 3) {
        assert_eq!(run_cells(seed, None, None).unwrap(), run_cells(seed, None, None).unwrap(), "seed {seed}");
    }
}

#[test]
fn all_guarantees_hold() {
    let (mut writes, mut events, mut leased) = (0, 0, 0);
    let (mut batched, mut swaps, mut follow_ups) = (0, 0, 0);
    let (mut ordered, mut excused) = (0, 0);
    for seed in (1..=15).chain(fresh_seeds(5, 200)) {
        let report = run_cells(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim CELLS=1 SEED={seed}");
        (writes, events, leased) = (writes + report.writes, events + report.events, leased + report.leased);
        batched += report.batched;
        swaps += report.swaps;
        follow_ups += report.follow_ups;
        ordered += report.ordered;
        excused += report.excused;
    }
    assert!(ordered > 1000 && ordered > 2 * excused, "only {ordered} checks of order, and {excused} were excused");
    assert!(follow_ups > 10, "only {follow_ups} follow-ups were checked");
    assert!(writes > 1000 && events > 1000 && leased > 20, "the clients no longer get through");
    assert!(batched > 500 && swaps > 100, "only {batched} calls in batches, and {swaps} swaps");
}

/// Returns a seed that finds `bug`.
fn stored_seed(bug: CellsBug) -> u64 {
    match bug {
        CellsBug::Floor => 1,
        CellsBug::Early => 2,
        CellsBug::Slots => 1,
        CellsBug::Split => 2,
        CellsBug::Limit => 1,
        CellsBug::Page => 4,
        CellsBug::Create => 4,
        CellsBug::All => 1,
        CellsBug::Idle => 1,
        CellsBug::HomeState => 4,
        CellsBug::Grant => 2,
        CellsBug::Gateways => 1,
        CellsBug::NoBound => 1,
        CellsBug::NoPoint => 5,
        CellsBug::HomeStateAfterRollback => 6,
        CellsBug::NoClaim => 2,
        CellsBug::LeasesForgotten => 3,
        CellsBug::UsersForgotten => 3,
        CellsBug::SentTwice => 4,
        CellsBug::QuietForgotten => 1,
        CellsBug::SwapNeedsToken => 3,
        CellsBug::PollingUntold => 1,
        CellsBug::RepeatedWithoutProof => 6,
        CellsBug::NeverTakenBack => 1,
    }
}

#[test]
fn planted_bugs_are_found() {
    assert_found(&CellsBug::ALL, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cells(seed, Some(bug), None).unwrap().violation
    });
}

#[test]
fn planted_bugs_of_gateways_are_found() {
    assert_found(&CellsBug::OF_GATEWAYS, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cells(seed, Some(bug), None).unwrap().violation
    });
}

#[test]
fn planted_bugs_of_the_order_are_found() {
    assert_found(&CellsBug::OF_ORDER, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cells(seed, Some(bug), None).unwrap().violation
    });
}

#[test]
fn lost_cells_are_repaired_and_the_others_lose_nothing() {
    assert_eq!(run_cell_accidents(1, None, None).unwrap(), run_cell_accidents(1, None, None).unwrap());
    for seed in (2..=scaled(4, 8)).chain(fresh_seeds(2, 200)) {
        let report = run_cell_accidents(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim CELLS=accidents SEED={seed}");
        assert!(report.writes > 50 && report.lists > 10 && report.events > 10, "{report:?}");
    }
}

#[test]
fn planted_bugs_are_found_after_accidents() {
    assert_found(&CellsBug::OF_ACCIDENTS, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cell_accidents(seed, Some(bug), None).unwrap().violation
    });
}
