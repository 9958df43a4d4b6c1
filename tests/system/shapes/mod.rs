//! Behind fanouts and gateways, a cluster is still one etcd.
//!
//! One table, [`rows`], has a row for every method of the client port. Auth is on, and only the members have the
//! settings in [`nodes`]. Each row runs in four shapes: at a follower, a fanout, a fanout below a relay, and a gateway.
//!
//! * [`answers`] compares each shape's answers with the leader's.
//! * [`losses`] does so while a node behind the client's own is stopped, killed or frozen.
//! * [`exceptions`] lists what may fail then.
//! * [`tokens`] changes the members' key and the nodes' clocks.
//!
//! `COPY_FLAGS=1` gives the members' settings to all nodes, for a release that doesn't inherit them.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod answers;
mod exceptions;
mod losses;
mod nodes;
mod rows;
mod run;
mod tokens;
mod transcript;

#[track_caller]
fn assert_none(differences: &[String]) {
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}
