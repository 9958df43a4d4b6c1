//! Checks that the oracles notice planted bugs.

use std::fmt::{Debug, Display};

/// Runs each bug with its stored seed, which must find it. `run` returns the violation of a world.
///
/// A change of the cores or the simulator can give a seed another history. The failure then names the first seed up to
/// `seeds_max` that finds the bug now.
pub(crate) fn assert_found<B: Copy + Debug, V: Display>(
    bugs: &[B],
    stored_seed: fn(B) -> u64,
    seeds_max: u64,
    run: impl Fn(B, u64) -> Option<V>,
) {
    let mut missed = Vec::new();
    for &bug in bugs {
        match run(bug, stored_seed(bug)) {
            Some(violation) => eprintln!("{bug:?}: {violation}"),
            None => missed.push(match (1..=seeds_max).find(|seed| run(bug, *seed).is_some()) {
                Some(seed) => format!("{bug:?} is now found by seed {seed}: put that into `stored_seed`"),
                None => format!("{bug:?} is not found in {seeds_max} seeds"),
            }),
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}
