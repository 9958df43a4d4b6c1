//! The raft replica: elections, replication, recovery and the read index. It keeps its log in `tailwater_raft_log`, and
//! applies committed entries to `tailwater_state`. Other layers reach it through [`Plane`](tailwater_plane::Plane).
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! This crate serves no watches or client lists, and none of its work grows with the number of watchers. Start at
//! [`Consensus`]. It runs four threads: *replica* (drives raft-rs), *log* (appends to and syncs the raft log), *apply*
//! (runs the state machine, writes the event log, publishes to the tail, sends responses) and *upkeep* (flushes, trims,
//! merges into the base). A simulation steps them through [`Parts`] instead.
//!
//! In a cell with several members, the program that hosts a member must:
//!
//! * deliver messages ([`PeerTransport`], [`Consensus::receive`], [`Consensus::report_unreachable`]), reject messages
//!   from removed members ([`Consensus::is_removed`], [`Consensus::confirms_removals`]), and report when a peer rejects
//!   this member as removed ([`Consensus::report_removed`]);
//! * have members check that their committed logs agree before they exchange anything else ([`Consensus::log_history`],
//!   [`Consensus::compare`]);
//! * reject members that don't support the cell's format level (see [`Consensus::status`]), and report the
//!   level that each member supports ([`PeerTransport::format_level`]);
//! * send commands and barriers to the leader, because other members return `NoLeader` and do nothing;
//! * watch [`Consensus::catch_up_wanted`]. If it yields a position, the leader has trimmed entries that this member
//!   needs. Copy the state of any member that has reached that position, and pass it to [`Consensus::install`];
//! * pass the claims of members with empty data directories to [`Consensus::admit`];
//! * for a cluster of several cells ([`Consensus::table`]), run the `Coordinator` of `tailwater_cells` beside it;
//! * exit when [`Consensus::stopped`] returns a reason: the member can't persist data, or was removed.

mod config;
mod error;
pub mod first_start;
mod handle;
mod history;
pub mod metrics;
mod parts;
mod peers;
mod reconfig_check;
mod recovery;
mod replica;
mod start;
mod status;

pub use config::{Chosen, ConsensusConfig};
pub use error::{InstallError, StartError};
pub use handle::{
    Claim, ClaimError, Consensus, MemberFreshness, Promotion, RejectReason, RejectedMember, UNCONFIRMED_PAUSE,
};
pub use history::{Difference, DivergedPeer, LogHistory, Rank};
pub use parts::Parts;
pub use peers::{NoPeers, PeerTransport};
pub use recovery::offline::{Salvaged, Unproved, salvage, start_recovering};
pub use recovery::restored::bootstrap_restored;
pub use replica::CatchUp;
pub use replica::cells::{CellsState, Dial, SharedOrder, order};
pub use replica::lease_ends::LeaseEnd;
pub use replica::turns::tick_after;
pub use start::{SourceReady, assemble};
pub use status::{MirrorView, UpstreamLag};
