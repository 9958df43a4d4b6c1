//! Linearizable reads. The leader confirms its leadership once for all waiting reads, and responds with the confirmed
//! position after applying it. A read only joins a confirmation that starts after the read arrived.

use raft::StateRole;
use tailwater_model::Position;

use super::{BarrierWaiter, ReplicaCore};

impl ReplicaCore {
    /// Queues a request for the position that a linearizable read must wait for.
    pub(crate) fn barrier(&mut self, waiter: BarrierWaiter) {
        self.barriers.push(waiter);
    }

    /// Starts a leadership confirmation for all waiting requests, unless one is already in flight.
    pub(super) fn start_confirmation(&mut self) {
        let asked = !self.barriers.is_empty() || !self.doubters.is_empty();
        if self.in_flight.is_none() && asked && self.serves() {
            let waiters = std::mem::take(&mut self.barriers);
            self.ask(waiters);
        }
    }

    fn ask(&mut self, waiters: Vec<BarrierWaiter>) {
        if self.node.raft.state != StateRole::Leader {
            // Raft would forward the request to the leader, with a sequence number that isn't that leader's. The driver
            // is about to notice the leader change, and will fail these waiters.
            self.barriers.extend(waiters);
            return;
        }
        self.barrier_seq += 1;
        self.doubters_in_flight.append(&mut self.doubters);
        self.in_flight = Some((self.barrier_seq, self.ticks, waiters));
        self.node.read_index(self.barrier_seq.to_be_bytes().to_vec());
    }

    /// Retries an unanswered confirmation, adding any new waiters. Raft silently drops reads around an election.
    pub(super) fn ask_again(&mut self) {
        let Some((_, _, mut waiters)) = self.in_flight.take() else { return };
        waiters.append(&mut self.barriers);
        waiters.retain(|waiter| !waiter.is_closed());
        if !waiters.is_empty() || !self.doubters.is_empty() || !self.doubters_in_flight.is_empty() {
            self.ask(waiters);
        }
    }

    /// Handles raft's leadership confirmation for the request identified by `context`.
    pub(super) fn on_read_index(&mut self, context: &[u8], index: u64) {
        let asked = self.in_flight.as_ref().is_some_and(|(seq, _, _)| seq.to_be_bytes() == context);
        if let Some((_, _, waiters)) = self.in_flight.take_if(|_| asked) {
            self.confirmed.push_back((index, waiters));
            self.answer_confirmed();
            let doubters = std::mem::take(&mut self.doubters_in_flight);
            self.answer_doubters(doubters);
        }
    }

    /// Responds to the confirmed reads whose position has been applied.
    pub(super) fn answer_confirmed(&mut self) {
        while self.confirmed.front().is_some_and(|(index, _)| *index <= self.applied.0) {
            let (index, waiters) = self.confirmed.pop_front().expect("just seen");
            for waiter in waiters {
                // The caller may have stopped waiting.
                let _ = waiter.send(Ok(Position(index)));
            }
        }
    }
}
