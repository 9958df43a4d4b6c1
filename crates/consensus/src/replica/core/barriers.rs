//! Linearizable reads. The leader confirms its leadership once for all waiting reads, and responds with the confirmed
//! position after applying it. A read only joins a confirmation that starts after the read arrived.
//!
//! Lease renewals share the same confirmations, but don't wait for the apply thread.

use std::collections::VecDeque;

use raft::eraftpb::Message;
use raft::{RawNode, ReadState, StateRole};
use tailwater_model::{LeaseId, Position};
use tailwater_plane::ProposeError;
use tokio::sync::oneshot;

use super::BarrierWaiter;
use super::costs::Costs;
use super::store::RaftStore;
use crate::metrics::READ_ROUNDS;

/// Receives the leases whose revocation may have been committed but hasn't been applied yet. Other nodes may already
/// show them as revoked.
pub(crate) type RenewalWaiter = oneshot::Sender<Result<Vec<LeaseId>, ProposeError>>;

/// All requests that are waiting for a leadership confirmation. At most one confirmation is in flight.
#[derive(Default)]
pub(super) struct Barriers {
    waiting: Batch,
    /// The batch that is being confirmed, and the tick at which the request was passed to raft.
    in_flight: Option<(Batch, u64)>,
    /// The sequence number of the newest confirmation.
    sequence: u64,
    /// Confirmed reads, grouped by the index that must be applied before they are answered.
    confirmed: VecDeque<(u64, Vec<BarrierWaiter>)>,
}

#[derive(Default)]
struct Batch {
    reads: Vec<BarrierWaiter>,
    renewals: Vec<RenewalWaiter>,
    /// Requests from members that may have lost entries.
    recovering: Vec<Message>,
}

impl Barriers {
    pub(super) fn add_read(&mut self, waiter: BarrierWaiter) {
        self.waiting.reads.push(waiter);
    }

    /// Adds a read that needs no confirmation, and is answered once `index` is applied.
    pub(super) fn add_confirmed(&mut self, index: u64, waiter: BarrierWaiter, applied: Position) {
        self.confirmed.push_back((index, vec![waiter]));
        self.answer(applied);
    }

    pub(super) fn add_renewal(&mut self, waiter: RenewalWaiter) {
        self.waiting.renewals.push(waiter);
    }

    /// Queues a recovering member's request, replacing any earlier request from that member.
    pub(super) fn add_recovering(&mut self, request: Message) {
        self.waiting.recovering.retain(|waiting| waiting.from != request.from);
        self.waiting.recovering.push(request);
    }

    /// Whether a confirmation should start.
    pub(super) fn is_due(&self) -> bool {
        let Batch { reads, renewals, recovering } = &self.waiting;
        self.in_flight.is_none() && !(reads.is_empty() && renewals.is_empty() && recovering.is_empty())
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(super) fn awaits_applied(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Starts a confirmation for all waiting requests. This member must be the leader.
    pub(super) fn confirm(&mut self, node: &mut RawNode<RaftStore>, ticks: u64) {
        metrics::counter!(READ_ROUNDS).increment(1);
        self.sequence += 1;
        self.in_flight = Some((std::mem::take(&mut self.waiting), ticks));
        node.read_index(self.sequence.to_be_bytes().to_vec());
    }

    /// Repeats an overdue confirmation, adding any new waiters. Raft silently drops reads around an election.
    pub(super) fn retry(&mut self, node: &mut RawNode<RaftStore>, ticks: u64, retry_ticks: u64) {
        let Some((overdue, _)) = self.in_flight.take_if(|(_, asked)| ticks - *asked >= retry_ticks) else { return };
        self.waiting.reads.splice(..0, overdue.reads);
        self.waiting.renewals.splice(..0, overdue.renewals);
        self.waiting.recovering.splice(..0, overdue.recovering);
        self.waiting.reads.retain(|waiter| !waiter.is_closed());
        self.waiting.renewals.retain(|waiter| !waiter.is_closed());
        // A follower would forward the request to the leader with a sequence number that the leader didn't issue. The
        // driver is about to notice the leader change, and will fail these waiters.
        if self.is_due() && node.raft.state == StateRole::Leader {
            self.confirm(node, ticks);
        }
    }

    /// Handles raft's confirmation. Returns the requests of recovering members that can now be answered.
    pub(super) fn on_read_index(&mut self, state: &ReadState, applied: Position, costs: &Costs) -> Vec<Message> {
        let is_newest = state.request_ctx == self.sequence.to_be_bytes();
        let Some((batch, _)) = self.in_flight.take_if(|_| is_newest) else { return Vec::new() };
        if !batch.renewals.is_empty() {
            let revoked = costs.revoked_leases();
            send_all(batch.renewals, || Ok(revoked.clone()));
        }
        self.confirmed.push_back((state.index, batch.reads));
        self.answer(applied);
        batch.recovering
    }

    /// Responds to the confirmed reads whose position has been applied.
    pub(super) fn answer(&mut self, applied: Position) {
        while let Some((index, reads)) = self.confirmed.pop_front_if(|(index, _)| *index <= applied.0) {
            send_all(reads, || Ok(Position(index)));
        }
    }

    /// Fails the confirmed reads, so that they ask the next leader.
    pub(super) fn abandon_confirmed(&mut self) {
        for (_, reads) in self.confirmed.drain(..) {
            send_all(reads, || Err(ProposeError::LeaderChanged));
        }
    }

    /// Fails all unconfirmed reads.
    pub(super) fn abandon(&mut self) {
        let (in_flight, _) = self.in_flight.take().unwrap_or_default();
        send_all(in_flight.reads, || Err(ProposeError::LeaderChanged));
        send_all(in_flight.renewals, || Err(ProposeError::LeaderChanged));
        let waiting = std::mem::take(&mut self.waiting);
        send_all(waiting.reads, || Err(ProposeError::NoLeader));
        send_all(waiting.renewals, || Err(ProposeError::NoLeader));
    }
}

fn send_all<T>(waiters: Vec<oneshot::Sender<T>>, result: impl Fn() -> T) {
    for waiter in waiters {
        // The caller may have stopped waiting.
        let _ = waiter.send(result());
    }
}
