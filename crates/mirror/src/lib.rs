//! Lets a cell mirror an existing etcd, take over its writes, and hand them back.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! The cell's leader watches every key of the *source* and proposes each revision, so the event log has etcd's own
//! revisions. Fanouts and gateways follow the cell as usual, and are unaware of both the mirror and the move. The rules
//! that decide which side accepts writes are in the state machine. This crate does the IO around them.
//!
//! Start at [`Mirror`]. It replaces raft as the member's write plane, and passes writes, leases and barriers on
//! to the source. [`Mirror::run`] does the leader's work, in concurrent loops:
//!
//! * `source` copies the source, follows it, and after a move keeps it fenced;
//! * `auth` keeps the cell's users and roles in sync with the source's;
//! * `standby` replicates the cell's revisions to a second etcd, so that a move can be undone;
//! * `job` runs the jobs that an operator requests: plan, move, undo and finish.
//!
//! Each loop starts from the replicated state, so a new leader picks up where the old one left off. [`OnlineCopy`] also
//! works without a cell. All calls to an etcd go through [`Dialer`], which is replaced in simulations.
//!
//! Invariants:
//! * A client's write is retried only if it is known to have had no effect.
//! * A write is acknowledged only after the cell has applied its revision.
//! * The source is fenced before its last revision is read, and a fence is lifted only after its attempt has been
//!   abandoned.
//! * The cell takes over only if its fence is the only one in the source. While another mirror's fence is raised, the
//!   cell doesn't serve its data as current.
//! * An etcd with a different cluster ID is copied only at an operator's request.
//! * A connection to an etcd is used only after the two sides have been compared at their newest common revision.

mod auth;
mod compare;
mod etcd;
mod fence;
mod job;
pub mod metrics;
mod mirror;
mod online;
mod plane;
mod report;
mod source;
mod standby;
mod trouble;

pub use etcd::grpc::GrpcDialer;
pub use etcd::login::{Login, Password};
pub use etcd::{CallError, Connection, Dialer, Etcd, Responses};
pub use mirror::{Mirror, MirrorConfig};
pub use online::OnlineCopy;
pub use trouble::Trouble;
