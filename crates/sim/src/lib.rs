//! A deterministic simulator that runs the production logic of a whole cluster on one thread, from one seed.
//!
//! A *world* contains the members of a cell, their disks, the network, clients that write, read and watch, and an
//! oracle that checks every response. Nothing depends on real time. Every step of every thread comes from one queue,
//! ordered by virtual time, and every random choice comes from one generator. So a seed determines the whole history,
//! and running it again reproduces that history byte for byte.
//!
//! # What is real and what is not
//!
//! These parts run production code: raft-rs and the replica's core, the first-start logic, healing, the comparison of
//! members' log histories, the raft log (its format and recovery), the state machine, the event log with RocksDB, the
//! tail, the fanout (store, registry and delivery), the router's core and the write plane. Their threads are not
//! started. Instead, the world runs one *turn* of a thread at a time through [`tailwater_consensus::Parts`] and
//! [`tailwater_fanout::FanoutParts`]. Tokio timers use a clock that the world advances.
//!
//! These parts are simulated: the network ([`tailwater_consensus::PeerTransport`]), the raft log's disk (an in-memory
//! directory that loses or tears unsynced writes), OS scheduling, clocks, and the router's streams. A crash drops a
//! member without flushing. RocksDB runs without a write-ahead log, so its state reverts to the last flush.
//!
//! No world covers RocksDB's files (see the system suite `crash`), permissions, HTTP/2 or the tail's wire format. None
//! drops synced entries during a membership change, which is a known limit (see
//! `docs/internals/design/0004-recovering-members.md`).
//!
//! # Running it
//!
//! `make sim SEED=7` replays a seed with a readable trace, and `make sim SEEDS=1..1000` runs a range of seeds. The
//! library's entry point is [`run`]. [`Report::violation`] names the violated guarantee, if any. [`run_mirror`] runs
//! another kind of world, in which the cell mirrors an etcd (`MIRROR=1`). [`run_cells`] runs several cells behind one
//! endpoint (`CELLS=1`), and [`run_cell_moves`] moves key ranges between them (`CELLS=moves`). [`run_archive`] archives
//! a cell and restores it (`ARCHIVE=1`). [`run_space`] fills a storage quota and then frees up space (`SPACE=1`).
//! [`run_tenant`] simulates a tenant that tries to exceed its prefix quota (`TENANT=1`). [`run_failover`] settles the
//! writes of lost leaders, and cuts the fanouts' routes to the leader (`FAILOVER=1`).

mod archive;
mod cells;
mod executor;
mod failover;
mod link;
mod member;
mod mirror;
mod network;
mod node;
mod operation;
mod oracle;
mod plan;
mod processes;
mod random;
mod space;
mod stage;
mod tenant;
mod trace;
mod violation;
mod world;

pub use archive::{ArchiveReport, run_archive, run_archive_accidents};
pub use cells::{CellsBug, CellsReport, MovesBug, MovesReport, run_cell_accidents, run_cell_moves, run_cells};
pub use failover::{FailoverBug, FailoverReport, run_failover};
pub use mirror::{MirrorBug, MirrorReport, run_mirror};
pub use plan::{Bug, WorldConfig};
pub use space::{SpaceReport, run_space};
pub use tenant::{TenantBug, TenantReport, run_tenant};
pub use trace::Sink;
pub use violation::{Guarantee, Violation};
pub use world::Report;

/// Runs a world to completion. `sink` receives the lines of a readable trace.
///
/// A panic in the production code is reported as a violation.
///
/// # Errors
/// Fails if the temporary directory can't be created.
pub fn run(config: WorldConfig, sink: Option<Sink>) -> std::io::Result<Report> {
    let world = world::World::new(config, sink)?;
    let run = std::panic::AssertUnwindSafe(|| world.run());
    Ok(std::panic::catch_unwind(run).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic");
        let violation = Violation { guarantee: Guarantee::Sound, what: format!("panic: {text}") };
        Report { violation: Some(violation), ..Report::default() }
    }))
}
