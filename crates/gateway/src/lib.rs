//! Decides which node serves a call, and carries it there.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! A member or fanout has an [`Entry`]. [`Entry::serve`] handles one HTTP request: a gRPC call, or a JSON, health,
//! version or metrics request on the same port. Most calls stay on the node, and go to the API server of
//! `tailwater-service`, which the entry owns.
//!
//! A *gateway* is a node without a store. It has only a [`Forwarder`], and [`Forwarder::call`] passes each call on to
//! another node.
//!
//! In a multi-cell cluster, [`Cells`] sends each call to the cells that hold its keys, and merges their responses.
//! Nothing here has state that must survive a restart.
//!
//! A call passes four layers, each of which uses only the layers below it:
//!
//! | layer | what it does |
//! |---|---|
//! | `entry` | reads a call's sender once, and chooses who serves it |
//! | `route` | sends it to a replica, or to several cells |
//! | [`tailwater_service`] | serves it on this node |
//! | [`tailwater_rpc`] | methods, errors and formats; `sender` lists the headers, and which ones a node believes |
//!
//! `docs/internals/architecture.md` follows a put through these layers, function by function.
//!
//! # Invariants
//! * A node never serves a state older than the highest position that its clients have seen, whichever replica
//!   answers.
//! * A write is only resent to a replica if the earlier attempt is known to have had no effect.
//! * A call is forwarded at most once, and only on a connection that is known to end at a replica of its cell.
//! * The term in an endpoint's response headers never decreases.

mod entry;
mod metrics;
mod route;

pub use entry::Entry;
pub use route::headers::HEADERS_BYTES_MAX;
pub use route::{Cells, ExpectedCell, Forwarder, ReplicaInfo, fuzzing};
