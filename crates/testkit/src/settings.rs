//! Reads the size and the seed of a run from the environment.

use std::time::Duration;

use crate::PATIENCE;

/// The seed of every short run. It is large so that it differs from the seeds of tests that count up from zero.
const FIXED_SEED: u64 = 1 << 20;

/// Whether this is a full run (`ACCEPTANCE=1`).
#[must_use]
pub fn acceptance() -> bool {
    std::env::var("ACCEPTANCE").is_ok_and(|value| value == "1")
}

/// Returns `full` in a full run, and `short` otherwise.
pub fn scaled<T>(short: T, full: T) -> T {
    if acceptance() { full } else { short }
}

/// Returns an upper limit on time. A short run may be on a slow or busy machine, so it gets [`PATIENCE`] on top, and
/// only notices a hang. Don't use this for a lower limit, which holds on any machine.
#[must_use]
pub fn time_limit(full: Duration) -> Duration {
    scaled(full + PATIENCE, full)
}

/// Returns the number in an environment variable, if it is set.
///
/// # Panics
/// When the variable holds something else.
#[must_use]
pub fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text:?} is not a number")))
}

/// Returns `SEED` if it is set. Otherwise a full run gets a fresh seed, and a short run always gets the same one, so
/// that it only fails when the code has changed. The seed is printed with the output of a failing test.
#[must_use]
pub fn seed() -> u64 {
    let seed = number("SEED").unwrap_or_else(|| scaled(FIXED_SEED, rand::random_range(FIXED_SEED..1 << 32)));
    eprintln!("SEED={seed}");
    seed
}
