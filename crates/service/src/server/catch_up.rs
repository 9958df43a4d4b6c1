//! Tells a revision that is in the future from one that is on its way to this node.
//!
//! A client may name a revision that it has seen at another endpoint, as in the pages of a serializable list.

use tailwater_model::{Position, Revision};
use tailwater_rpc::status::Fault;

use crate::server::ApiServer;

impl ApiServer {
    /// Waits until this node has the revision `named`, or has all that the leader has. If no leader answers, it returns
    /// within an election timeout. The read then refuses a revision that is still missing, as etcd does.
    ///
    /// # Errors
    /// Fails like a linearizable read if the leader has answered, but this node doesn't catch up.
    pub(crate) async fn catch_up(&self, named: Revision) -> Result<(), Fault> {
        let must_ask = {
            let snapshot = self.fanout().peek();
            snapshot.cursor.revision < named && snapshot.leader.is_some()
        };
        if !must_ask {
            return Ok(());
        }
        // Boxed, to keep the future small for calls that don't wait.
        Box::pin(async {
            tokio::select! {
                biased;
                arrived = self.await_revision(named) => arrived,
                reached = self.reach_leader() => reached,
            }
        })
        .await
    }

    async fn await_revision(&self, revision: Revision) -> Result<(), Fault> {
        loop {
            let cursor = self.fanout().peek().cursor;
            if cursor.revision >= revision {
                return Ok(());
            }
            self.fanout().reach(Position(cursor.position.0 + 1)).await?;
        }
    }

    async fn reach_leader(&self) -> Result<(), Fault> {
        match tokio::time::timeout(self.config().election_timeout(), self.confirmed()).await {
            Ok(Ok(position)) => self.reach(position).await,
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }
}
