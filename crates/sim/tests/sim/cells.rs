//! Runs worlds of several cells behind one endpoint.

use tailwater_sim::{CellsBug, run_cells};
use tailwater_testkit::seed;

use crate::planted::assert_found;

/// Each planted bug must be found within this many seeds.
const SEEDS_OF_A_BUG: u64 = 100;

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in 1..=3 {
        assert_eq!(run_cells(seed, None, None).unwrap(), run_cells(seed, None, None).unwrap(), "seed {seed}");
    }
}

#[test]
fn all_guarantees_hold() {
    let first = seed();
    let (mut writes, mut events, mut leased) = (0, 0, 0);
    for seed in (1..=15).chain(first..first + 5) {
        let report = run_cells(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim CELLS=1 SEED={seed}");
        (writes, events, leased) = (writes + report.writes, events + report.events, leased + report.leased);
    }
    assert!(writes > 1000 && events > 1000 && leased > 20, "the clients no longer get through");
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
        CellsBug::Create => 8,
        CellsBug::All => 1,
        CellsBug::Idle => 1,
        CellsBug::Word => 3,
        CellsBug::Grant => 1,
        CellsBug::Gateways => 1,
    }
}

#[test]
fn planted_bugs_are_found() {
    assert_found(&CellsBug::ALL, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_cells(seed, Some(bug), None).unwrap().violation
    });
}
