//! A world's only source of randomness.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A seeded random number generator.
#[derive(Debug)]
pub(crate) struct Random {
    rng: StdRng,
}

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: StdRng::seed_from_u64(seed) }
    }

    /// Returns a nonzero number.
    pub(crate) fn any(&mut self) -> u64 {
        self.rng.random_range(1..=u64::MAX)
    }

    /// Returns a number from `low` to `high`, inclusive.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.rng.random_range(low..=high)
    }

    /// Returns a number below `count`, which must not be 0.
    pub(crate) fn index(&mut self, count: usize) -> usize {
        self.rng.random_range(0..count)
    }

    /// Returns true with a probability of `per_mille` in 1000.
    pub(crate) fn chance(&mut self, per_mille: u32) -> bool {
        self.rng.random_ratio(per_mille.min(1000), 1000)
    }
}
