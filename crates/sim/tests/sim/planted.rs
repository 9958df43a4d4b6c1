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
        match search(&format!("the planted bug {bug:?}"), stored_seed(bug), 1..=seeds_max, |seed| run(bug, seed)) {
            Some(violation) => eprintln!("{bug:?}: {violation}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "{missed:?} can't be found in {seeds_max} seeds");
}

/// Returns what `run` finds with the stored seed, or else with one of the others.
pub(crate) fn search<T>(
    what: &str,
    stored: u64,
    others: impl Iterator<Item = u64>,
    run: impl Fn(u64) -> Option<T>,
) -> Option<T> {
    let mut seeds = std::iter::once(stored).chain(others.filter(|seed| *seed != stored));
    let (seed, found) = seeds.find_map(|seed| Some((seed, run(seed)?)))?;
    if seed != stored {
        note(&format!("NOTE: seed {seed} now finds {what}: store it in place of {stored}\n"));
    }
    Some(found)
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
