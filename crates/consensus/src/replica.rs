//! One replica in a cell: raft-rs wrapped in a synchronous core, and the threads that drive it.
//!
//! * [`core`]: raft's decisions, without IO, clocks or threads.
//! * The threads: `turns` (the replica thread, which runs the `driver`), `log` (append and sync), `apply` (machine, event log, tail, responses)
//!   and `upkeep` (flush, trim, merge). They report progress through atomics and a wake token, so none of them ever
//!   waits for the replica thread.
//! * `queue` and `progress`: communication between the threads. `question`: client queries to the apply thread.
//! * `enqueue`: how a command gets to the replica thread. `shared`: the state shared by all threads.
//! * `quota`: the storage quota and its alarm. `garbage`: when disk space is freed. `merge_rate`: how fast.
//! * `bootstrap`: the first command of a history.
//! * `leader_report`: reports the leader's commit index to lagging members.
//! * `outcomes`: what became of the latest writes. `refusals`: the writes that this leader no longer takes.
//! * `wall_clock`: wall-clock time, for hints, term numbers and the first revision after a restore.
//! * `work`: how much work a command may cause.

pub(crate) mod apply;
mod apply_metrics;
pub(crate) mod bootstrap;
pub(crate) mod cells;
pub(crate) mod core;
pub(crate) mod driver;
pub(crate) mod enqueue;
pub(crate) mod garbage;
pub(crate) mod leader_report;
pub(crate) mod lease_ends;
pub(crate) mod lease_times;
pub(crate) mod level;
pub(crate) mod log;
pub(crate) mod merge_rate;
pub(crate) mod outcomes;
pub(crate) mod progress;
pub(crate) mod question;
pub(crate) mod queue;
pub(crate) mod quota;
pub(crate) mod refusals;
pub(crate) mod shared;
pub(crate) mod sweep_allowance;
mod timeline;
pub(crate) mod turns;
pub(crate) mod upkeep;
pub(crate) mod wall_clock;
pub(crate) mod work;

pub use self::core::CatchUp;

#[cfg(test)]
mod tests;
