//! A running node (a member, a fanout or a gateway), assembled from the lower-level crates.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client` or `tailwater-api`.
//!
//! Start at `serve.rs`. `flags` and `etcd_name` read our command line and etcd's, and `config` validates the result
//! once. `startup` founds or joins a cluster, and `node` has a file for each kind of node. `clients` and `peers` serve
//! the two kinds of port. `settings` passes the members' settings on to fanouts and gateways. `health` has the node's
//! conditions. The other modules report on the node: in logs, metrics, `/status` and `/ui`.
//!
//! To follow a put from its connection to the raft log, use the tables in `crates/gateway/src/lib.rs`.
#![allow(missing_docs, reason = "the public items are only for the program")]

mod clients;
pub mod cluster_status;
mod gate;
mod health;
pub mod host;
mod metrics;
mod neighbors;
pub mod peers;
mod rejected;
mod responses;
mod roles;
mod rounds;
mod runbook;
mod serve;
mod settings;
pub mod startup;
pub mod status;
pub mod telemetry;
mod ui;
mod upstream;

pub use self::health::service_manager::{STATUS_OF_LEARNER, STATUS_OF_SUCCESSOR};
pub use serve::serve;
