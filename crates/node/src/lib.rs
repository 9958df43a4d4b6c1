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
//!
//! Every item is hidden from the docs, because only the `tailwater` binary uses this crate.
#![allow(missing_docs, reason = "the public items are only for the program")]

mod clients;
#[doc(hidden)]
pub mod cluster_status;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod data_dir;
#[doc(hidden)]
pub mod etcd_name;
#[doc(hidden)]
pub mod flags;
mod gate;
mod health;
pub mod host;
mod metrics;
mod neighbors;
#[doc(hidden)]
pub mod peers;
mod rejected;
mod responses;
mod roles;
mod rounds;
mod runbook;
mod serve;
mod settings;
#[doc(hidden)]
pub mod startup;
#[doc(hidden)]
pub mod status;
#[doc(hidden)]
pub mod telemetry;
mod ui;
mod upstream;

#[doc(hidden)]
pub use self::health::service_manager::{STATUS_OF_LEARNER, STATUS_OF_SUCCESSOR};
#[doc(hidden)]
pub use serve::serve;
