//! Starts, wires and stops a node: a member, a fanout or a gateway.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! Start at [`serve()`]. It takes the settings that `tailwater-config` has checked, and builds the node from the lower
//! crates. What the node tells its operator is in `tailwater-report`, and its files are in `tailwater-data-dir`.
//!
//! Each module uses only those in the rows below it:
//!
//! | module | its job |
//! |---|---|
//! | `roles` | builds, runs and drains each kind of node, and checks its conditions |
//! | [`startup`] | founds or joins a cluster |
//! | [`peers`] | serves the peer port, and calls other nodes |
//! | [`host`] | what every role needs of its process: runtimes, listeners, signals and limits |
//! | `clients` | serves the client ports |
//! | `settings` | passes the members' settings on to fanouts and gateways |
//! | `gate`, `neighbors`, `upstream` | which clients may connect, which nodes could take them over, and which cluster this node follows |
//! | `responses` | the responses that a node gives by itself |
//!
//! To follow a put from its connection to the raft log, use the tables in `crates/gateway/src/lib.rs`.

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

pub use self::serve::serve;
