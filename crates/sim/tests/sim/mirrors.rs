//! Runs worlds in which a cell mirrors an etcd.

use tailwater_sim::{MirrorBug, run_mirror};

use crate::fresh_seeds;
use crate::planted::assert_found;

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
    let (mut moves, mut returns, mut attempts, mut copies_max) = (0, 0, 0, 0);
    for seed in (1..=6).chain(fresh_seeds(3, 200)) {
        let report = run_mirror(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim MIRROR=1 SEED={seed}");
        (moves, returns, attempts) = (moves + report.moves, returns + report.returns, attempts + report.attempts);
        copies_max = report.copies.max(copies_max);
    }
    assert!(returns > 0 && attempts > moves + returns && copies_max > 1, "the worlds have become too calm");
}

/// Returns a seed that finds `bug`.
fn stored_seed(bug: MirrorBug) -> u64 {
    match bug {
        MirrorBug::NoFence => 1,
        MirrorBug::PartialFence => 1,
        MirrorBug::EarlyRevision => 31,
        MirrorBug::RepeatedWrite => 3,
        MirrorBug::StuckFence => 4,
        MirrorBug::LostRenewal => 2,
    }
}

#[test]
fn planted_bugs_are_found() {
    assert_found(&MirrorBug::ALL, stored_seed, SEEDS_OF_A_BUG, |bug, seed| {
        run_mirror(seed, Some(bug), None).unwrap().violation
    });
}
