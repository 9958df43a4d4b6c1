//! Serves a call on this node, using its fanout and the write plane.
//!
//! [`rpc`] runs a call's method, and most other modules each implement one service. [`api_server`] holds their shared
//! state.

pub(crate) mod admin;
pub(crate) mod api_server;
pub(crate) mod auth;
pub(crate) mod body;
pub(crate) mod caller;
mod catch_up;
pub(crate) mod cell;
pub(crate) mod compactor;
pub(crate) mod current_config;
mod election;
pub(crate) mod http;
mod kv;
mod leaderless;
mod lease;
mod lock;
pub(crate) mod maintenance;
pub(crate) mod member_tasks;
mod members;
pub(crate) mod probe;
pub(crate) mod queue;
pub(crate) mod range;
mod request_ids;
mod rpc;
pub(crate) mod snapshot;
pub(crate) mod stall;
pub(crate) mod tenants;
pub(crate) mod txn;
pub(crate) mod unready;
pub(crate) mod watch;
pub(crate) mod write_lists;
