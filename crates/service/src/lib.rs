//! Answers etcd's v3 API on a member or fanout, on top of the write plane (the path to the leader) and the read plane
//! (a fanout).
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! [`server::ApiServer::call_here`] runs one call, after `tailwater-gateway` has decided that it stays on this node.
//! Writes and barriers go to the leader. Lists and watches go to the fanout, and are served from pre-encoded bytes,
//! without building `mvccpb` messages. The server also counts, logs and audits the call. Nothing here has state that
//! must survive a restart.
//!
//! Each module uses only those in the rows below it:
//!
//! | modules | what they do |
//! |---|---|
//! | [`methods`], [`http`] | run each gRPC method, and answer health checks and scrapes |
//! | [`server`] | holds the state that calls share, checks their rights, and waits for the two planes |
//! | [`queue`], [`snapshot`], [`compactor`] | locks and elections, snapshot files and automatic compaction, which need no server |
//! | [`config`], [`answer`], [`caller`] | the settings, the bodies of responses, and calls on a client's behalf |
//! | [`auth`], [`metrics`] | passwords and tokens, and the counters of calls |
//! | [`probe`], [`txn`], [`unready`], `turns` | small parts without IO |
//!
//! The server knows no other replica or cell. Where a method needs one, it asks its [`server::OwnNode`].
//!
//! # Invariants
//! * A node never serves a state older than the highest position that its clients have seen. This holds for reads,
//!   for the header of a watch's create response, and for watches that have no start revision.
//! * No request is read from a stream until there is room for its response.

pub mod answer;
pub mod auth;
pub mod caller;
pub mod compactor;
pub mod config;
pub mod fuzzing;
pub mod http;
pub mod methods;
pub mod metrics;
pub mod probe;
pub mod queue;
pub mod server;
pub mod snapshot;
mod turns;
pub mod txn;
pub mod unready;
