//! Lets a member whose disk has stalled act as a gateway, so that its clients keep their connections and don't wait.
//!
//! The member's forwarder for its own cell usually knows only the local fanout. During a stall it also knows the other
//! replicas, and the local one counts as not ready. Each side raises the other's position, so no client sees the state
//! go back when the member switches.

use std::net::SocketAddr;

use axum::body::Body;
use http::Response;
use http::request::Parts;
use tailwater_model::KeyRange;

use super::{Forwarder, WeakCells};
use crate::Gateway;
use crate::wire::call::refusal;
use crate::wire::methods::Method;
use crate::wire::status::Fault;

impl Gateway {
    /// Returns the forwarder whose replicas must be kept up to date during a stall. It exists once
    /// [`Cells::beside`](crate::Cells::beside) has been called.
    #[doc(hidden)]
    #[must_use]
    pub fn stall_forwarder(&self) -> Option<Forwarder> {
        Some(self.cells().get().and_then(WeakCells::upgrade)?.own_forwarder().clone())
    }

    /// Forwards the clients' calls if the disk has stalled and another replica is ready, and serves them otherwise.
    /// Returns whether they are forwarded. Call it regularly during a stall.
    #[doc(hidden)]
    pub fn set_stalled(&self, is_stalled: bool) -> bool {
        let Some(forwarder) = self.stall_forwarder() else { return false };
        let forwards = is_stalled && forwarder.pick(&[KeyRange::all()], &[self.config().member_id]).is_some();
        self.stall().set(forwards);
        // Clients resume their watches on the same connections, and so get to the other side.
        if forwards {
            self.fanout().end_streams();
        } else {
            forwarder.shared.replicas.read().iter().for_each(|replica| replica.end_streams());
        }
        forwards
    }

    pub(crate) async fn forward_in_stall(
        &self,
        peer: SocketAddr,
        method: Method,
        head: Parts,
        body: Body,
    ) -> Response<Body> {
        match self.stall_forwarder() {
            Some(forwarder) => forwarder.serve(peer, method, head, body).await,
            None => refusal(&Fault::disk_stalls()),
        }
    }
}
