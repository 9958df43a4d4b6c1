//! Runs each kind of simulated world, as it is and with planted bugs.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod archives;
mod cells;
mod failover;
mod mirrors;
mod moves;
mod planted;
mod space;
mod tenant;
mod worlds;
