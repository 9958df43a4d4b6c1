//! Runs each kind of simulated world, as it is and with planted bugs.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod archives;
mod cells;
mod each_world;
mod failover;
mod locks;
mod mirrors;
mod moves;
mod planted;
mod space;
mod tenant;
mod worlds;

use tailwater_testkit::{scaled, seed};

/// Returns the seeds that a world runs after its fixed ones: `full` fresh ones in a full run, and otherwise `short`
/// that never change.
fn fresh_seeds(short: u64, full: u64) -> std::ops::Range<u64> {
    let first = seed();
    first..first + scaled(short, full)
}
