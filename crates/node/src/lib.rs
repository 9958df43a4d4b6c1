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
mod gate;
pub mod host;
mod neighbors;
pub mod peers;
mod responses;
mod roles;
mod serve;
mod settings;
pub mod startup;
mod upstream;

pub use serve::serve;
