//! Runs three members, fanouts and relays as separate processes on localhost, and tests them through public clients.
//! Links between nodes go through the same proxies as in `tests/system/cluster`.
//!
//! * `ACCEPTANCE=1` selects the full run. Use a release build (`TAILWATER=target/release/tailwater`), and pass
//!   `--nocapture` to see the measurements.
//! * `TIER_ROUNDS`, `TIER_KEYS` and `TIER_REVISIONS` set the size of the tests in `kills`, `start` and `behind`.
//! * `TIER=members` replaces the fanouts with members. `TIER=etcd` uses etcd members throughout (`ETCD`, or `etcd` on
//!   PATH). The same checks apply, but tests of fanout-only features are skipped.
//! * `SEED=n` repeats the random choices, such as the order of faults, but not the timing.
//!
//! The timed tests in `region`, `start` and `behind` don't run alongside other tests of this suite. Even so, a missed
//! time limit means little if the machine is busy with other work.

mod behind;
pub(crate) mod client;
mod consensus;
mod exact;
mod experiments;
mod kills;
pub(crate) mod load;
mod named_revisions;
mod region;
mod run;
mod scope;
mod start;
mod watchers;
