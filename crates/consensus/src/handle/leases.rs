//! Lease operations, served by the leader's lease timers and the state machine.

use std::sync::atomic::Ordering;

use tailwater_api::write::{Caller, command::Command};
use tailwater_model::LeaseId;
use tailwater_plane::{LeaseInfo, Proposal, ProposeError};
use tailwater_state::Right;
use tailwater_state::lessor::Renewal;
use tokio::sync::oneshot;

use super::Consensus;
use crate::replica::apply::ApplyJob;
use crate::replica::driver::checkpoint_request;
use crate::replica::enqueue::timeout_ticks;
use crate::replica::question::Question;
use crate::replica::shared::{INBOX_ITEMS_MAX, Shared};

impl Consensus {
    /// Renews a lease; see [`Consensus::lease_keep_alive_all`].
    ///
    /// # Errors
    /// See [`Consensus::lease_keep_alive_all`].
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, ProposeError> {
        let renewed = self.lease_keep_alive_all(vec![id]).await?;
        Ok(renewed.into_iter().flatten().next())
    }

    /// Renews leases in the leader's memory, after a single leadership confirmation for all of them. Writes no raft
    /// entry unless a lease went unrenewed long enough to be checkpointed. Returns the granted TTLs in seconds, in
    /// request order, with `None` for leases that don't exist. The call doesn't wait for the apply thread if all the
    /// leases exist and none is being revoked.
    ///
    /// # Errors
    /// See [`Consensus::barrier`].
    pub async fn lease_keep_alive_all(&self, ids: Vec<LeaseId>) -> Result<Vec<Option<i64>>, ProposeError> {
        let announced = Announced::new(&self.shared, ids);
        let is_alone = self.shared.serves_alone.load(Ordering::SeqCst) && !self.shared.stopping();
        let revoked = if is_alone { Vec::new() } else { self.confirm(|inbox| &mut inbox.renewals).await? };
        let mut renewals = announced.renew();
        // Another member may already have applied a grant or a revocation, and shown it to clients. So if a lease is
        // unknown or is being revoked, catch up and try again.
        let may_be_stale = |(id, renewal)| revoked.contains(id) || matches!(renewal, &Renewal::Unknown);
        if !is_alone && announced.ids.iter().zip(&renewals).any(may_be_stale) {
            self.barrier().await?;
            renewals = announced.renew();
        }
        let is_checkpointed = |renewal: &Renewal| matches!(renewal, Renewal::Renewed { checkpointed: true, .. });
        let renewed = announced.ids.iter().zip(&renewals).filter(|(_, renewal)| is_checkpointed(renewal));
        let checkpointed: Vec<(LeaseId, i64)> = renewed.map(|(id, _)| (*id, 0)).collect();
        drop(announced);
        if !checkpointed.is_empty() {
            self.execute(Proposal::internal(Command::LeaseCheckpoint(checkpoint_request(checkpointed)))).await?;
        }
        let mut ttls = Vec::with_capacity(renewals.len());
        for renewal in renewals {
            ttls.push(match renewal {
                Renewal::Renewed { ttl, .. } => Some(ttl),
                Renewal::Unknown => None,
                Renewal::NotLeader => return Err(ProposeError::LeaderChanged),
                Renewal::Expiring(gone) => {
                    self.await_end(gone).await?;
                    None
                }
            });
        }
        Ok(ttls)
    }

    /// Waits until an expired lease is revoked.
    async fn await_end(&self, gone: oneshot::Receiver<()>) -> Result<(), ProposeError> {
        match tokio::time::timeout(self.shared.config.request_timeout, gone).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) if self.shared.stopping() => Err(ProposeError::Stopped),
            Ok(Err(_)) => Err(ProposeError::LeaderChanged),
            Err(_) => Err(ProposeError::Timeout),
        }
    }

    /// Returns a lease's TTL information from the leader.
    ///
    /// # Errors
    /// See [`Consensus::barrier`].
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, ProposeError> {
        self.barrier().await?;
        // A local copy of one of the home cell's leases has keys, but no timer.
        let times = if self.is_home() { self.shared.lessor.lock().time_to_live(id) } else { Some((0, 0)) };
        let Some((granted_ttl, remaining_ttl)) = times else { return Ok(None) };
        let mut info = LeaseInfo { id, granted_ttl, remaining_ttl, keys: Vec::new() };
        if keys {
            match self.ask_apply(|reply| Question::LeaseKeys(id, reply)).await?? {
                Some(keys) => info.keys = keys,
                None => return Ok(None),
            }
        }
        Ok(Some(info))
    }

    /// Checks that a client may read or write the keys attached to a lease, or to all leases (`None`). Uses this
    /// member's current applied state. Checking a single lease doesn't wait for the apply thread.
    ///
    /// # Errors
    /// Fails with `Refused` and the reason if access is denied, `TooManyRequests` if the queue is full, or `Stopped` if
    /// this member is stopping.
    pub async fn check_lease(&self, caller: Caller, right: Right, id: Option<LeaseId>) -> Result<(), ProposeError> {
        if id.is_none() || self.shared.stopping() {
            return Ok(self.ask_apply(|reply| Question::CheckLeases(caller, right, reply)).await??);
        }
        let (auth, keys) = self.shared.lease_rights.lock().clone();
        Ok(keys.check(&auth, &caller, right, id)?)
    }

    /// Queries the apply thread. All pending queries share one job, so they can't crowd entries out of the queue.
    pub(super) async fn ask_apply<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<T>) -> Question,
    ) -> Result<T, ProposeError> {
        let (reply, answer) = oneshot::channel();
        let is_first = {
            let mut questions = self.shared.questions.lock();
            if self.shared.stopping() {
                return Err(ProposeError::Stopped);
            }
            if questions.len() >= INBOX_ITEMS_MAX {
                return Err(ProposeError::TooManyRequests);
            }
            questions.push(question(reply));
            questions.len() == 1
        };
        if is_first && let Some(apply) = &*self.apply.lock() {
            // If the queue is full, the thread is busy and will answer the queries after its current round anyway.
            let _ = apply.try_send(ApplyJob::Questions);
        }
        answer.await.map_err(|_| ProposeError::Stopped)
    }

    /// Returns the leases known to this member, in order of expiry. This is a local read.
    #[must_use]
    pub fn leases(&self) -> Vec<LeaseId> {
        self.shared.lessor.lock().ids()
    }
}

/// In-flight keepalives. Their leases don't expire while the keepalives can still succeed.
struct Announced<'a> {
    shared: &'a Shared,
    ids: Vec<LeaseId>,
}

impl<'a> Announced<'a> {
    fn new(shared: &'a Shared, ids: Vec<LeaseId>) -> Self {
        let ticks_max = timeout_ticks(&shared.config);
        let mut lessor = shared.lessor.lock();
        for id in &ids {
            lessor.announce(*id, ticks_max);
        }
        drop(lessor);
        Self { shared, ids }
    }

    fn renew(&self) -> Vec<Renewal> {
        let mut lessor = self.shared.lessor.lock();
        self.ids.iter().map(|id| lessor.renew(*id)).collect()
    }
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        let mut lessor = self.shared.lessor.lock();
        for id in &self.ids {
            lessor.give_up(*id);
        }
    }
}
