//! Runs worlds of several cells behind one endpoint.

#![allow(clippy::unwrap_used)]

use tailwater_sim::{CellsBug, run_cells};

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
    let fresh = rand::random_range(1 << 20..1 << 40);
    let (mut writes, mut events, mut leased) = (0, 0, 0);
    for seed in (1..=15).chain(fresh..fresh + 5) {
        let report = run_cells(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim CELLS=1 SEED={seed}");
        (writes, events, leased) = (writes + report.writes, events + report.events, leased + report.leased);
    }
    assert!(writes > 1000 && events > 1000 && leased > 20, "the clients no longer get through");
}

#[test]
fn planted_bugs_are_found() {
    for bug in CellsBug::ALL {
        let found =
            (1..=SEEDS_OF_A_BUG).find_map(|seed| Some((seed, run_cells(seed, Some(bug), None).unwrap().violation?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("{bug:?} is not found in {SEEDS_OF_A_BUG} seeds"));
        eprintln!("{bug:?}: seed {seed}: {violation}");
    }
}
