//! How long a call that requires a leader goes without one.
//!
//! etcd's client doesn't resume a watch after "no leader", and watches reconnect just when a leader has died. So a new
//! call waits out a short election, as an open watch does.

use std::time::Duration;

use tailwater_rpc::status::Fault;

use crate::server::ApiServer;

/// The patience, in election timeouts. etcd ends an open watch after two to three.
const LEADERLESS_TIMEOUTS_MAX: f32 = 2.5;

impl ApiServer {
    /// Returns what is left of the patience, which counts from when this node lost its leader.
    pub(crate) fn leaderless_patience(&self) -> Duration {
        let patience = self.config().election_timeout().mul_f32(LEADERLESS_TIMEOUTS_MAX);
        patience.saturating_sub(self.fanout().since_leader_lost().unwrap_or(patience))
    }

    /// Waits until this node knows of a leader.
    pub(crate) async fn await_leader(&self) -> Result<(), Fault> {
        let mut changes = self.fanout().changes();
        let elected = changes.wait_for(|()| self.fanout().peek().leader.is_some());
        match tokio::time::timeout(self.leaderless_patience(), elected).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Fault::NoLeader),
        }
    }
}
