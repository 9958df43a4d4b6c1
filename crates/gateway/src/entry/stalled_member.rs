//! Lets a member whose disk has stalled act as a gateway, so that its clients keep their connections and don't wait.
//!
//! The member's forwarder for its own cell usually knows only the local fanout. During a stall it also knows the other
//! replicas, and the local one counts as not ready. Each side raises the other's position, so no client sees the state
//! go back when the member switches.
//!
//! A short stall ends no stream. Open watches wait for the disk, and those that are opened meanwhile stay at the other
//! replica. A long stall ends the local watches, and its end the forwarded ones. Their clients resume on the same
//! connections, and so get to the other side.

use tailwater_model::KeyRange;
use tailwater_service::server::ApiServer;

use super::{Forwarder, Replica, WeakCells};

impl ApiServer {
    /// Returns the forwarder whose replicas must be kept up to date during a stall. It exists once
    /// [`Cells::beside`](crate::Cells::beside) has been called.
    #[must_use]
    pub fn stall_forwarder(&self) -> Option<Forwarder> {
        Some(self.cells().get().and_then(WeakCells::upgrade)?.own_forwarder().clone())
    }

    /// Forwards the clients' calls if the disk has stalled and another replica is ready, and serves them otherwise.
    /// Returns whether they are forwarded. Call it regularly during a stall.
    pub fn set_stalled(&self, is_stalled: bool) -> bool {
        let Some(forwarder) = self.stall_forwarder() else { return false };
        let forwards = is_stalled && forwarder.pick(&[KeyRange::all()], &[self.config().member_id]).is_some();
        if forwards {
            self.stall().begin();
        } else {
            let bring_back = if self.stall().end() { Replica::end_streams } else { Replica::move_renewals };
            forwarder.shared.replicas.read().iter().for_each(|replica| bring_back(replica));
        }
        forwards
    }

    /// Ends the local watches, if calls are forwarded. Call it regularly during a long stall.
    pub fn move_watches(&self) {
        if self.stall().is_on() {
            self.stall().mark_as_long();
            self.fanout().end_streams();
        }
    }
}
