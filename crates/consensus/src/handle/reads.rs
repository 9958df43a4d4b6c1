//! Confirms linearizable reads: as the leader, and as a follower that is their witness.

use std::sync::atomic::Ordering;

use tailwater_model::{MemberId, Position, Term};
use tailwater_plane::ProposeError;
use tailwater_plane::reads::{Commit, Follower, Witness};
use tokio::sync::oneshot;

use super::Consensus;
use crate::replica::shared::{INBOX_ITEMS_MAX, Inbox};

/// Receives the driver's answer.
type Waiter<T> = oneshot::Sender<Result<T, ProposeError>>;

impl Consensus {
    /// Returns the position that a linearizable read must wait for, provided that the read arrived before this call.
    /// Concurrent calls share a leadership confirmation, but a call never joins a confirmation that is already in
    /// progress. This member has applied the position.
    ///
    /// # Errors
    /// Fails with `NoLeader` if this member isn't the leader, `Timeout` if leadership isn't confirmed in time,
    /// `LeaderChanged` if the leader changes meanwhile, `TooManyRequests` if the queue is full, or `Stopped` if this
    /// member is stopping.
    pub async fn barrier(&self) -> Result<Position, ProposeError> {
        // Load `serves_alone` before `shown`. The position then covers every write that had been acknowledged, or was
        // visible in the tail, when `serves_alone` was loaded.
        if self.shared.serves_alone.load(Ordering::SeqCst) && !self.shared.stopping() {
            return Ok(Position(self.shared.shown.load(Ordering::Acquire)));
        }
        self.confirm(|inbox| &mut inbox.barriers).await
    }

    /// Like [`Consensus::barrier`], for the reads that arrived before `witness` was made. If that member and this one
    /// are a quorum, they need no confirmation.
    pub(super) async fn witnessed_barrier(&self, witness: Witness) -> Result<Commit, ProposeError> {
        let (waiter, answer) = oneshot::channel();
        self.add_to_inbox(|inbox| &mut inbox.witnessed, (witness, waiter))?;
        self.shared.take_turn();
        let position = self.await_driver(answer).await?;
        Ok(Commit { position, term: self.log.term_at(position.0).unwrap_or_default() })
    }

    /// Waits in one of the inbox's lists for a leadership confirmation. Returns the same errors as
    /// [`Consensus::barrier`].
    pub(super) async fn confirm<T>(
        &self,
        list: impl FnOnce(&mut Inbox) -> &mut Vec<Waiter<T>>,
    ) -> Result<T, ProposeError> {
        let (waiter, answer) = oneshot::channel();
        let awaits_confirmation = self.add_to_inbox(list, waiter)?;
        if !awaits_confirmation {
            self.shared.take_turn();
        }
        self.await_driver(answer).await
    }

    /// Adds `item` to one of the inbox's lists, and returns [`Inbox::awaits_confirmation`].
    pub(super) fn add_to_inbox<T>(
        &self,
        list: impl FnOnce(&mut Inbox) -> &mut Vec<T>,
        item: T,
    ) -> Result<bool, ProposeError> {
        let mut inbox = self.shared.inbox.lock();
        if self.shared.stopping() {
            return Err(ProposeError::Stopped);
        }
        let list = list(&mut inbox);
        if list.len() >= INBOX_ITEMS_MAX {
            return Err(ProposeError::TooManyRequests);
        }
        list.push(item);
        Ok(inbox.awaits_confirmation)
    }

    async fn await_driver<T>(&self, answer: oneshot::Receiver<Result<T, ProposeError>>) -> Result<T, ProposeError> {
        match tokio::time::timeout(self.shared.config.request_timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(ProposeError::Stopped)),
            Err(_) if self.leader() == MemberId(0) => Err(ProposeError::NoLeader),
            Err(_) => Err(ProposeError::Timeout),
        }
    }
}

impl Follower for Consensus {
    fn witness(&self) -> Option<Witness> {
        let term = Term(self.shared.followed_term.load(Ordering::SeqCst));
        (term != Term(0) && !self.shared.stopping()).then(|| Witness { member: self.member_id(), term })
    }

    fn makes_quorum(&self) -> bool {
        let voters = &self.shared.cell.lock().conf_state.voters;
        voters.len() <= 3 && voters.contains(&self.member_id().0)
    }

    fn learn_commit(&self, commit: Commit) {
        if commit.term == Term(0) || commit.position.0 <= self.shared.committed.load(Ordering::Relaxed) {
            return;
        }
        {
            let mut inbox = self.shared.inbox.lock();
            inbox.commit = inbox.commit.max(Some(commit));
        }
        self.shared.take_turn();
    }
}
