//! Runs worlds in which a cell mirrors an etcd.
#![allow(clippy::unwrap_used)]

use tailwater_sim::{MirrorBug, run_mirror};

/// Each planted bug must be found within this many seeds.
const SEEDS_OF_A_BUG: u64 = 60;

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in [1, 3] {
        assert_eq!(run_mirror(seed, None, None).unwrap(), run_mirror(seed, None, None).unwrap(), "seed {seed}");
    }
}

#[test]
fn all_guarantees_hold() {
    let fresh = rand::random_range(1 << 20..1 << 40);
    let (mut moves, mut returns, mut attempts, mut copies_max) = (0, 0, 0, 0);
    for seed in (1..=6).chain(fresh..fresh + 3) {
        let report = run_mirror(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim MIRROR=1 SEED={seed}");
        (moves, returns, attempts) = (moves + report.moves, returns + report.returns, attempts + report.attempts);
        copies_max = report.copies.max(copies_max);
    }
    assert!(returns > 0 && attempts > moves + returns && copies_max > 1, "the worlds have become too calm");
}

#[test]
fn planted_bugs_are_found() {
    for bug in MirrorBug::ALL {
        let found =
            (1..=SEEDS_OF_A_BUG).find_map(|seed| Some((seed, run_mirror(seed, Some(bug), None).unwrap().violation?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("{bug:?} is not found in {SEEDS_OF_A_BUG} seeds"));
        eprintln!("{bug:?}: seed {seed}: {violation}");
    }
}
