//! Checks that the oracles notice planted bugs.

use std::fmt::{Debug, Display};
use std::fs::OpenOptions;
use std::io::Write as _;

/// Runs each bug with its stored seed, which should find it. `run` returns the violation of a world.
///
/// A change of the cores or the simulator can give a seed another history. Then one of the seeds up to `seeds_max` must
/// find the bug. That search is slow, so a note names the seed to store.
pub(crate) fn assert_found<B: Copy + Debug, V: Display>(
    bugs: &[B],
    stored_seed: fn(B) -> u64,
    seeds_max: u64,
    run: impl Fn(B, u64) -> Option<V>,
) {
    let mut missed = Vec::new();
    for &bug in bugs {
        let stored = stored_seed(bug);
        let mut seeds = std::iter::once(stored).chain((1..=seeds_max).filter(|seed| *seed != stored));
        let Some((seed, violation)) = seeds.find_map(|seed| Some((seed, run(bug, seed)?))) else {
            missed.push(bug);
            continue;
        };
        eprintln!("{bug:?}: {violation}");
        if seed != stored {
            note(&format!("NOTE: seed {seed} now finds the planted bug {bug:?}: put that into `stored_seed`\n"));
        }
    }
    assert!(missed.is_empty(), "{missed:?} can't be found in {seeds_max} seeds");
}

/// Adds a line to the summary of `make test`, because test runners hide what a passing test prints.
fn note(line: &str) {
    match std::env::var_os("TEST_REPORT") {
        Some(report) => OpenOptions::new().append(true).open(report).unwrap().write_all(line.as_bytes()).unwrap(),
        None => std::io::stderr().write_all(line.as_bytes()).unwrap(),
    }
}

#[test]
#[should_panic(expected = "[\"hidden\"] can't be found in 3 seeds")]
fn a_bug_that_no_seed_finds_fails_the_test() {
    assert_found(&["plain", "hidden"], |_| 1, 3, |bug, _| (bug == "plain").then_some("a violation"));
}
