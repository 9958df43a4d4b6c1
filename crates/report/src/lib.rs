//! What a node tells its operator. It starts and wires no part of a node: `tailwater-node` passes in what it knows.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! Start at [`health::Health`], the list of a node's conditions, and at [`status::Status`], a node's description.
//!
//! | module | what the operator sees |
//! |---|---|
//! | [`health`] | the probes, and the status line of systemd |
//! | [`status`], [`rejected`] | `/status`: one node, and the nodes that it excludes |
//! | [`cluster_status`], [`ui`] | `tailwater status` and `/ui`: all nodes that can be found |
//! | [`mod@metrics`] | `/metrics` |
//! | [`telemetry`] | the log, the audit log and traces |
//! | [`runbook`] | the section that says what to do about a condition |
//!
//! [`rounds`] makes the periodic tasks of a process wake together.
//!
//! # Invariants
//! - Every view of a node's health reads the same list of conditions, so no two views disagree.
//! - Each condition has one row in the table of conditions, which names its section of the runbook.

pub mod cluster_status;
pub mod health;
pub mod metrics;
pub mod rejected;
pub mod rounds;
pub mod runbook;
pub mod status;
pub mod telemetry;
pub mod ui;
