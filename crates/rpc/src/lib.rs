//! Calls as bytes: etcd's methods and errors, the headers that nodes add for each other, and the JSON API.
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! Nothing here opens a socket or reads a store. Calls are read directly from gRPC's framing, without a codec, so that
//! limits and error messages match etcd's. `tailwater-service` runs them, and `tailwater-gateway` passes them on.
//!
//! Start at these three:
//!
//! * [`methods::Method`] lists the methods, and what each one needs.
//! * [`status::Fault`] maps every failure to etcd's code and message.
//! * [`sender`] lists our headers, and says which ones a node believes.
//!
//! | subject | modules |
//! |---|---|
//! | one call | [`call`], [`checks`], [`answers`], [`inflate`], [`verdict`] |
//! | who has sent it | [`identity`], [`origin`], [`forwarded`], [`token_use`] |
//! | what it must reflect | [`position`], [`term`], [`routing_header`], [`request_id`] |
//! | other extensions between nodes | [`batch`], [`call_notes`], [`marks`], [`node_header`] |
//! | plain HTTP | [`json`], [`cors`], [`plain`] |
//!
//! # Invariants
//! * A header that only a node may send is believed only after [`sender::Sender::read`] has checked its proof.
//! * A method's path is written once, and no property of a method has a default.
//! * The term in an endpoint's response headers never decreases.

pub mod answers;
pub mod batch;
pub mod call;
pub mod call_notes;
pub mod checks;
pub mod clean_path;
pub mod cors;
pub mod descriptors;
pub mod forwarded;
pub mod fuzzing;
pub mod headers;
pub mod identity;
pub mod inflate;
pub mod json;
pub mod lasting;
pub mod marks;
pub mod methods;
pub mod node_header;
pub mod open_watches;
pub mod origin;
pub mod plain;
pub mod polling;
pub mod position;
pub mod read_ahead;
pub mod request_id;
pub mod routing_header;
pub mod sender;
pub mod status;
pub mod term;
pub mod token_use;
pub mod verdict;
pub mod when_woken;
