//! Proposes commands with request IDs, and tells what became of them.

use std::future::ready;
use std::sync::atomic::Ordering;

use tailwater_api::write::RequestId;
use tailwater_model::{HistoryId, Position};
use tailwater_plane::settling::{KnownLog, Settled, Settler, takes_id};
use tailwater_plane::{Proposal, ProposeError, Reply};
use tailwater_state::Applied;

use super::Consensus;
use crate::replica::question::Question;

impl Settler for Consensus {
    fn known_log(&self) -> Option<KnownLog> {
        // An only member has no successor that could settle its writes.
        if self.shared.serves_alone.load(Ordering::Relaxed) {
            return None;
        }
        let history = HistoryId(self.shared.history.load(Ordering::Relaxed));
        let status = self.shared.status.lock();
        Some(KnownLog { history, term: status.term, position: Position(status.committed) })
    }

    fn propose_with_id<'a>(&'a self, id: RequestId, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        let is_own = id.leader == self.member_id().0 && id.history == self.shared.history.load(Ordering::Relaxed);
        if is_own && takes_id(&proposal.command) {
            // The driver checks the term and the position.
            self.submit_confirmed(Some(id), proposal)
        } else {
            Box::pin(ready(Err(ProposeError::NoLeader)))
        }
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        Box::pin(async move {
            // If only the sender's stream has broken, the command may be on its way through this leader's queue.
            for _ in 0..=self.shared.config.election_ticks / 2 {
                // A barrier passes only at a leader that has applied an entry of its term.
                self.barrier().await?;
                if let Some(settled) = self.ask_apply(|reply| Question::Settle(id, reply)).await? {
                    if matches!(settled, Settled::Applied(_)) {
                        // The write's own leader may not have told the other cells.
                        self.await_applied_noted().await?;
                    }
                    return Ok(settled);
                }
                tokio::time::sleep(self.shared.config.heartbeat_interval).await;
            }
            Ok(Settled::Unknown)
        })
    }
}
