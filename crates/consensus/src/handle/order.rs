//! Makes a write wait, before and after its apply, so that revisions follow real time across cells.
//! `replica/cells/order.rs` makes the decisions, and `tailwater_cells` exchanges the messages.

use tailwater_model::Revision;
use tailwater_plane::ProposeError;
use tokio::time::{Instant, timeout};

use super::Consensus;
use crate::replica::enqueue::Floor;

impl Consensus {
    /// Confirms that this member leads and has applied an entry of its term, and tells the core.
    ///
    /// # Errors
    /// See [`Consensus::barrier`].
    pub async fn confirm_term(&self) -> Result<(), ProposeError> {
        let term = self.led_term().ok_or(ProposeError::NoLeader)?;
        self.barrier().await?;
        if self.led_term() != Some(term) {
            return Err(ProposeError::NoLeader);
        }
        self.shared.cells.order.update(|core| core.lead(term, Instant::now()));
        Ok(())
    }

    /// Waits until a write with the floor `least` may be proposed, and returns its new floor. A write that fails here
    /// has had no effect.
    pub(super) async fn admit_write(&self, least: Revision) -> Result<Floor, ProposeError> {
        let order = &self.shared.cells.order;
        let admit = || {
            let Some(term) = self.led_term() else { return Some(Err(ProposeError::NoLeader)) };
            let revision = order.core.lock().admit(term, least, Instant::now())?;
            Some(Ok(Floor { revision, term: Some(term) }))
        };
        timeout(self.shared.config.request_timeout, order.wait_for(admit)).await.unwrap_or(Err(ProposeError::NoLeader))
    }

    /// Waits until a write that was proposed with `floor` and has got `revision` may be answered. No error claims that
    /// the write had no effect.
    pub(super) async fn finish_write(&self, floor: Floor, revision: Revision) -> Result<(), ProposeError> {
        if floor.term.is_some() {
            return self.await_noted(revision).await;
        }
        // The write began before the table asked for real-time order.
        Box::pin(self.await_applied_noted()).await.map_err(|_| ProposeError::LeaderChanged)
    }

    /// Waits until the other cells have noted `revision`, which is from a term up to the core's.
    async fn await_noted(&self, revision: Revision) -> Result<(), ProposeError> {
        let order = &self.shared.cells.order;
        let noted = order.wait_for(|| order.is_noted(revision).then_some(()));
        timeout(self.shared.config.request_timeout, noted).await.map_err(|_| ProposeError::Timeout)
    }

    /// Waits until the other cells have noted all that this cell has applied under any leader.
    ///
    /// # Errors
    /// See [`Consensus::barrier`].
    pub async fn await_applied_noted(&self) -> Result<(), ProposeError> {
        if !self.shared.cells.order.is_on() {
            return Ok(());
        }
        let revision = self.events.state().revision;
        self.confirm_term().await?;
        self.await_noted(revision).await
    }
}
