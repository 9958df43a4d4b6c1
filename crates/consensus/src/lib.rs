//! The write plane: the raft replica, the deterministic apply machine, the raft log and the read index.
//!
//! This crate serves no watches or client lists, and none of its work grows with the number of watchers. Start at
//! [`Consensus`]. It runs four threads: *replica* (drives raft-rs), *log* (appends to and syncs the raft log), *apply*
//! (runs the machine, writes the event log, publishes to the tail, sends responses) and *upkeep* (flushes, trims,
//! folds). A simulation steps them through [`Parts`] instead.
//!
//! In a cell with several members, the program that hosts a member must:
//!
//! * deliver messages ([`PeerTransport`], [`Consensus::receive`], [`Consensus::report_unreachable`]), reject messages
//!   from removed members ([`Consensus::is_removed`], [`Consensus::confirms_removals`]), and report when a peer rejects
//!   this member as removed ([`Consensus::report_removed`]);
//! * have members check that their committed logs agree before they exchange anything else ([`Consensus::past`],
//!   [`Consensus::compare`]);
//! * reject members that don't support the cell's format level ([`ConsensusStatus::format_level`]), and report the
//!   level that each member supports ([`PeerTransport::format_level`]);
//! * send commands and barriers to the leader, because other members return `NoLeader` and do nothing;
//! * watch [`Consensus::catch_up_wanted`]. If it yields a position, the leader has trimmed entries that this member
//!   needs. Copy the state of any member that has reached that position, and pass it to [`Consensus::install`];
//! * pass the claims of members with empty data directories to [`Consensus::admit`];
//! * in a cluster of several cells ([`Consensus::table`]), connect the member to the home ([`Consensus::set_home`]) and
//!   run [`Consensus::listen_to_home`];
//! * exit when [`Consensus::stopped`] returns a reason: the member can't persist data, or was removed.

mod alone;
mod answer;
mod auth;
mod config;
pub mod first_start;
mod handle;
mod limits;
mod log_end;
mod machine;
pub mod metrics;
mod offline;
mod parts;
mod past;
mod peers;
#[doc(hidden)]
pub mod raft_log;
mod reach;
mod replica;
mod start;
mod stored;
mod term_table;
mod turned_away;
mod write_plane;

pub use answer::{Answer, Applied, ApplyError, ProposeError};
pub use auth::{Auth, AuthError, LeaseKeys, LoginMark, ROOT, Right, Shown, Vouched};
pub use config::ConsensusConfig;
pub use handle::{
    Claim, ClaimError, Consensus, ConsensusStatus, InstallError, LeaseInfo, MemberFreshness, MirrorView, StartError,
};
pub use limits::{
    AUTH_BYTES_MAX, LimitError, MEMBER_URL_BYTES_MAX, NAME_BYTES_MAX, REQUEST_BYTES_MAX, TXN_LEVELS_MAX, check_limits,
};
pub use machine::{CELLS_LEVEL, FORMAT_LEVEL, refuse_for_alarms};
#[doc(hidden)]
pub use machine::{fuzzing, measuring};
pub use offline::{Salvaged, Unproved, salvage};
pub use parts::Parts;
pub use past::{Difference, Past, Rank, Stranger};
pub use peers::{NoPeers, PeerTransport};
pub use replica::CatchUp;
pub use replica::core::CLOCK_STEP_MS;
pub use replica::leader_report::UpstreamLag;
pub use start::{Chosen, SourceReady, assemble, assemble_at};
pub use stored::{RestoredState, StoredLease, StoredRow, StoredState};
pub use turned_away::{Misfit, TurnedAway};
pub use write_plane::{Reply, WritePlane};
