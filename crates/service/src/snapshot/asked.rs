//! Decides which state a snapshot is taken from.
//!
//! A client that specifies a member gets that member's store, as with etcd. Any other client gets every write that was
//! acknowledged before its call, unless it explicitly accepts an older state.

use http::HeaderMap;
use tailwater_api::grpc::SNAPSHOT;
use tailwater_rpc::status::{Code, Fault};

/// The state that a snapshot call requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// A state with every write that was acknowledged before the call.
    Current,
    /// The store of the member that is furthest ahead.
    Stale,
    /// The keys in this fanout's memory.
    Memory,
    /// The data of a detached cell.
    Detached,
}

impl Asked {
    /// Reads the call's choice from its headers, and fails on an unknown one.
    pub fn of(headers: &HeaderMap) -> Result<Self, Fault> {
        match headers.get(SNAPSHOT).map(http::HeaderValue::as_bytes) {
            None => Ok(Self::Current),
            Some(b"stale") => Ok(Self::Stale),
            Some(b"memory") => Ok(Self::Memory),
            Some(b"detached") => Ok(Self::Detached),
            Some(_) => {
                let text = format!("tailwater: {SNAPSHOT} must be stale, memory or detached");
                Err(Fault::Other(Code::InvalidArgument, text))
            }
        }
    }

    /// Whether a node still serves the call after it has lost its upstreams.
    pub(crate) fn is_served_unready(self) -> bool {
        matches!(self, Self::Stale | Self::Memory)
    }
}

/// Returns the error for a snapshot that might lack acknowledged writes.
#[must_use]
pub fn unconfirmed(reason: &str) -> Fault {
    let text = format!(
        "tailwater: a snapshot might lack acknowledged writes ({reason}). `tailwater snapshot save --allow-stale` saves a \
         member's store as it is, and --from-memory saves a fanout's keys"
    );
    Fault::Other(Code::Unavailable, text)
}

/// Returns the error for a snapshot that this node can't take.
pub fn refused(reason: &str) -> Fault {
    Fault::Other(Code::FailedPrecondition, format!("tailwater: {reason}"))
}
