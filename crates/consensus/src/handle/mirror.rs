//! Replica operations used by the leader of a mirror.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tailwater_api::mirror::{Lease, Phase};
use tailwater_model::Revision;
use tailwater_plane::ProposeError;
use tailwater_state::Auth;
use tailwater_state::machine::MIRROR_AUTH_LEVEL;
use tokio::sync::watch;

use super::Consensus;
use crate::UpstreamLag;
use crate::replica::question::Question;
use crate::status::MirrorView;

impl Consensus {
    /// Returns a watch channel for the mirror's state. The value changes before a command's response is sent, and
    /// before any barrier covering the command completes.
    #[must_use]
    pub fn mirror(&self) -> watch::Receiver<MirrorView> {
        self.shared.mirror.subscribe()
    }

    /// Returns a mirror's users and roles. They are at least as new as [`Consensus::mirror`].
    #[must_use]
    pub fn mirror_auth(&self) -> Arc<Auth> {
        self.shared.mirror_auth.lock().1.clone()
    }

    /// Asks this leader to raise the format level to the one required to mirror users and roles.
    ///
    /// # Errors
    /// Fails until the level is reached. The error names the members that aren't known to support it.
    pub fn want_mirror_auth(&self) -> Result<(), Vec<String>> {
        self.want_level(MIRROR_AUTH_LEVEL, None)
    }

    /// Whether clients' permissions come from the source etcd, where they can change without this cell's knowledge.
    pub(super) fn has_mirrored_rights(&self) -> bool {
        let phase = self.shared.mirror.borrow().state.phase();
        matches!(phase, Phase::Copying | Phase::Following | Phase::Closing) && self.mirror_auth().is_enabled()
    }

    /// Sets the lag that this member reports while it is the leader. A mirror must keep it up to date.
    pub fn set_upstream_lag(&self, lag: UpstreamLag) {
        *self.shared.upstream_lag.lock() = lag;
    }

    /// Whether this member has applied the entry that founded its cell. Until then it can't tell if the cell is a
    /// mirror.
    #[must_use]
    pub fn is_founded(&self) -> bool {
        self.shared.bootstrapped.load(Ordering::Acquire)
    }

    /// Returns this member's revision, and the leases that exist at that revision.
    ///
    /// # Errors
    /// Fails with `TooManyRequests` if the queue is full, or `Stopped` if this member is stopping.
    pub async fn lease_table(&self) -> Result<(Revision, Vec<Lease>), ProposeError> {
        self.ask_apply(Question::LeaseTable).await
    }
}
