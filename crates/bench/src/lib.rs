//! A load generator for any etcd v3 endpoint, and benchmarks that compare two servers in one run.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client` or `tailwater-api`.
//!
//! The `workload` module implements `tailwater bench`. It sends requests in a closed or open loop (`drive`), reports
//! the measurements (`report`), and checks the responses (`validate`). It also records and replays a store's changes;
//! `history` describes the file format.
//!
//! The `tailwater-bench` program also starts the servers. `suite` alternates between Tailwater and etcd (A B A B …)
//! with fresh directories, running the server on one CPU and this process on another. It runs the workloads, divides
//! Tailwater's results by etcd's, and compares these ratios with targets. CPU time is read from /proc for the server
//! process and its threads (`meter`), so it does not depend on how busy the machine is. `stalled`, `lagging` and `tier`
//! are experiments with several phases; `tier` also starts fanout processes.
#![cfg_attr(not(feature = "suite"), allow(dead_code, reason = "the suite uses more of the workloads"))]

mod connection;
mod drive;
#[cfg(feature = "suite")]
mod echo;
mod history;
#[cfg(feature = "suite")]
mod lagging;
mod lists;
mod load;
mod messages;
mod meter;
#[cfg(feature = "suite")]
mod program;
mod report;
mod server;
#[cfg(feature = "suite")]
mod stalled;
#[cfg(feature = "suite")]
mod suite;
#[cfg(feature = "suite")]
mod tier;
mod validate;
mod workload;

#[cfg(feature = "suite")]
pub use crate::program::main;
pub use crate::workload::{Arguments as LoadArguments, run as run_load};
