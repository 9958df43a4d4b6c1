//! Lets a member whose disk has stalled act as a gateway, so that its clients keep their connections and don't wait.
//!
//! The member's forwarder for its own cell usually knows only the local fanout. During a stall it also knows the other
//! replicas, and the local one counts as not ready. Each side raises the other's position, so no client sees the state
//! go back when the member switches.
//!
//! A short stall ends no stream. Open watches wait for the disk, and those that are opened meanwhile stay at the other
//! replica. A long stall ends the local watches, and its end the forwarded ones. Their clients resume on the same
//! connections, and so get to the other side.

use super::Entry;
use crate::route::Forwarder;

impl Entry {
    /// Returns the forwarder whose replicas must be kept up to date during a stall.
    #[must_use]
    pub fn stall_forwarder(&self) -> &Forwarder {
        self.cells().own_forwarder()
    }

    /// Forwards the clients' calls if the disk has stalled and another replica is ready, and serves them otherwise.
    /// Returns whether they are forwarded. Call it regularly during a stall.
    pub fn set_stalled(&self, is_stalled: bool) -> bool {
        let (server, forwarder) = (self.server(), self.stall_forwarder());
        let forwards = is_stalled && forwarder.has_replica_besides(server.config().member_id);
        if forwards {
            server.stall().begin();
        } else {
            let was_long = server.stall().end();
            forwarder.bring_back_streams(was_long);
        }
        forwards
    }

    /// Ends the local watches, if calls are forwarded. Call it regularly during a long stall.
    pub fn move_watches(&self) {
        let server = self.server();
        if server.stall().is_on() {
            server.stall().mark_as_long();
            server.fanout().end_streams();
        }
    }
}
