//! `Maintenance.Snapshot`: chooses the store or the memory that a snapshot is taken from.

use tailwater_rpc::origin::Via;
use tailwater_rpc::status::Fault;

use crate::server::ApiServer;
use crate::server::cell::detached;
use crate::snapshot::{Asked, SnapshotChunks, memory, refused, unconfirmed};

impl ApiServer {
    /// `Maintenance.Snapshot`. Uses the local store if there is one, and a member's store otherwise.
    pub(crate) async fn snapshot(&self, asked: Asked, via: Via) -> Result<SnapshotChunks, Fault> {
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
