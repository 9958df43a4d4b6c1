//! The wire format of calls: methods, errors, headers, JSON, and the extensions that nodes use with each other.
//!
//! Nothing here depends on the store or on a replica. Start at [`methods`], [`status`] and [`sender`].

pub(crate) mod answers;
pub(crate) mod batch;
pub(crate) mod call;
pub(crate) mod call_notes;
pub(crate) mod checks;
pub(crate) mod clean_path;
pub(crate) mod cors;
pub(crate) mod descriptors;
pub(crate) mod forwarded;
pub(crate) mod headers;
pub(crate) mod identity;
pub(crate) mod inflate;
pub(crate) mod json;
pub(crate) mod lasting;
pub(crate) mod marks;
pub(crate) mod methods;
pub(crate) mod node_header;
pub(crate) mod open_watches;
pub(crate) mod origin;
pub(crate) mod polling;
pub(crate) mod position;
pub(crate) mod read_ahead;
pub(crate) mod request_id;
pub(crate) mod routing_header;
pub(crate) mod sender;
pub(crate) mod status;
pub(crate) mod term;
pub(crate) mod token_use;
pub(crate) mod verdict;
pub(crate) mod when_woken;
