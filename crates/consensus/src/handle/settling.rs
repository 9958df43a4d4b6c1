//! Checks request IDs, and tells what became of their commands.

use std::sync::atomic::Ordering;

use tailwater_api::write::{RequestId, command::Command};
use tailwater_model::Position;
use tailwater_plane::ProposeError;
use tailwater_plane::settling::{Settled, takes_id};
use tokio::sync::oneshot;

use super::Consensus;
use crate::replica::enqueue::timeout_ticks;
use crate::replica::question::Question;

impl Consensus {
    /// Whether this member may propose `command` with `id`. The driver checks the term and the position.
    pub(super) fn accepts_id(&self, id: &RequestId, command: &Command) -> bool {
        let is_own = id.leader == self.member_id().0 && id.history == self.shared.history.load(Ordering::Relaxed);
        is_own && takes_id(command)
    }

    /// Finds out what became of the command with this ID.
    pub(super) async fn find_outcome(&self, id: RequestId) -> Result<Settled, ProposeError> {
        // If this leader has taken the command, it is applied or withdrawn within that time.
        for _ in 0..=timeout_ticks(&self.shared.config) {
            let latest = self.refuse(id).await?;
            // A barrier passes only at a leader that has applied an entry of its term.
            self.barrier().await?;
            if let Some(settled) = self.ask_apply(|reply| Question::Settle(id, latest, reply)).await? {
                if matches!(settled, Settled::Applied(_)) {
                    // The write's own leader may not have told the other cells.
                    self.await_applied_noted().await?;
                }
                return Ok(settled);
            }
            tokio::time::sleep(self.shared.config.heartbeat_interval).await;
        }
        Ok(Settled::Unknown)
    }

    /// Makes this member refuse the ID. Returns the last position that its command can have, if that is known by now.
    async fn refuse(&self, id: RequestId) -> Result<Option<Position>, ProposeError> {
        let (waiter, answer) = oneshot::channel();
        self.add_to_inbox(|inbox| &mut inbox.refusals, (id, waiter))?;
        // The driver looks through all waiting commands, so it should get a lost relay's IDs in one turn.
        self.shared.wake();
        answer.await.map_err(|_| ProposeError::Stopped)
    }
}
