//! The write plane: how a node reaches the leader, whether the leader is local or remote.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! There are two operations. [`Plane::propose`] changes the state through the log, and [`Plane::ask_leader`] sends a
//! request that only the leader can handle. A new feature adds a command or a [`Request`], not a method. If a
//! command's answer is lost, [`Plane::settle`] finds out what became of it.
//!
//! This crate holds the interface, in `route` the rules for retries, and in `reads` those for confirming reads. The
//! consensus, transport and mirror crates implement the interface. The API server and the archive use it, so they don't
//! depend on the raft replica.

mod error;
mod plane;
pub mod reads;
pub mod route;
pub mod route_health;
pub mod settling;
mod status;

pub use error::ProposeError;
pub use plane::{Plane, Proposal, Reply, Request, Response, flow_of, reply};
pub use status::{ConsensusStatus, LeaseInfo};

/// The granularity, in milliseconds, at which a cell's metadata journal records the leader's clock.
pub const CLOCK_STEP_MS: u64 = 100;
