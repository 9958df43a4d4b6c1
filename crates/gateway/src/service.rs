//! Serves a call on this node, from its fanout and through the write plane.
//!
//! [`rpc`] runs a call's method, and most other modules hold the methods of one service. [`gateway`] has the state that
//! they share.

mod admin;
pub(crate) mod auth;
pub(crate) mod body;
mod caller;
pub(crate) mod cell;
pub(crate) mod compactor;
mod election;
pub(crate) mod gateway;
pub(crate) mod http;
mod kv;
mod lease;
mod lock;
pub(crate) mod maintenance;
pub(crate) mod member_tasks;
mod members;
pub(crate) mod range;
mod rpc;
pub(crate) mod snapshot;
pub(crate) mod tenants;
pub(crate) mod txn;
pub(crate) mod watch;
pub(crate) mod write_lists;
