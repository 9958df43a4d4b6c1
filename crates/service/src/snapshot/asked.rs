//! Decides which state a snapshot is taken from.
//!
//! A client that specifies a member gets that member's store, as with etcd. Any other client gets every write that was
//! acknowledged before its call, unless it explicitly accepts an older state.

use http::HeaderMap;
use tailwater_api::grpc::SNAPSHOT;
use tailwater_rpc::origin::Via;
use tailwater_rpc::status::{Code, Fault};

use super::{SnapshotPieces, memory};
use crate::server::ApiServer;
use crate::server::cell::detached;

/// The state that a snapshot call requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asked {
    Current,
    /// The store of the member that is furthest ahead.
    Stale,
    /// The keys in this fanout's memory.
    Memory,
    /// The data of a detached cell.
    Detached,
}

impl Asked {
    pub(crate) fn of(headers: &HeaderMap) -> Result<Self, Fault> {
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

impl ApiServer {
    /// `Maintenance.Snapshot`. Uses the local store if there is one, and a member's store otherwise.
    pub(crate) async fn snapshot(&self, asked: Asked, via: Via) -> Result<SnapshotPieces, Fault> {
        if asked != Asked::Detached && detached(&self.fanout().peek()).is_some() {
            return Err(refused(
                "this cell is detached, so it doesn't have the cluster's keys; to save the cell's own data, run \
                 `tailwater snapshot save --detached`",
            ));
        }
        match (self.snapshots(), asked) {
            (Some(_), Asked::Memory) => Err(refused("--from-memory requires a fanout, but this node is a member")),
            (None, Asked::Memory) => memory::open(self.fanout(), self.config().cluster_id),
            (Some(snapshots), _) => {
                // Another node chose this member for the client, so make sure that it has every acknowledged write.
                if asked == Asked::Current && via != Via::Direct {
                    self.settle(false).await.map_err(|fault| unconfirmed(fault.status().1))?;
                }
                snapshots.open(None)
            }
            (None, _) => {
                let unserved = || Fault::unserved("etcdserverpb.Maintenance", "Snapshot");
                self.members().snapshot(asked == Asked::Stale).ok_or_else(unserved)?.await
            }
        }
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

pub(crate) fn refused(reason: &str) -> Fault {
    Fault::Other(Code::FailedPrecondition, format!("tailwater: {reason}"))
}
