//! The request IDs that this leader refuses, because their senders have asked what became of them.
//!
//! While the leader stays, a write that it hasn't applied may still be on its way, queued or uncommitted. The refusal
//! stops the first kind, and the leader waits for the others. A later term needs no refusals: it takes no older ID.
//!
//! Invariant: once an ID is refused, it stays refused for the rest of its term.

use std::collections::BTreeSet;

use tailwater_api::write::{self, RequestId, command::Command};
use tailwater_model::{Position, Term};
use tokio::sync::oneshot;

use super::core::Standing;
use super::driver::Driver;

/// As many as one node can have under way, in about 3 MB.
const REFUSALS_MAX: usize = 1 << 16;

/// Receives a position after which the refused command can't be in the log. `None` if it is still under way, or if this
/// member doesn't lead the ID's term.
pub(crate) type RefusalWaiter = oneshot::Sender<Option<Position>>;

/// What tells the request IDs of one term apart. The oldest position sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Attempt {
    pub(super) position: Position,
    sender: u64,
    number: u64,
}

pub(crate) struct Refusals {
    term: Term,
    attempts: BTreeSet<Attempt>,
    /// All IDs at or below this position are refused, because one of them was forgotten.
    floor: Option<Position>,
    pub(crate) count_max: usize,
}

impl Attempt {
    pub(super) fn of(id: RequestId) -> Self {
        Self { position: Position(id.position), sender: id.sender, number: id.number }
    }
}

impl Default for Refusals {
    fn default() -> Self {
        Self { term: Term(0), attempts: BTreeSet::new(), floor: None, count_max: REFUSALS_MAX }
    }
}

impl Refusals {
    pub(super) fn has(&self, term: Term, attempt: Attempt) -> bool {
        term == self.term && (Some(attempt.position) <= self.floor || self.attempts.contains(&attempt))
    }

    fn add(&mut self, term: Term, attempt: Attempt) {
        if term != self.term {
            *self = Self { term, count_max: self.count_max, ..Self::default() };
        }
        if !self.has(term, attempt) {
            self.attempts.insert(attempt);
        }
        if self.attempts.len() > self.count_max {
            self.floor = self.floor.max(self.attempts.pop_first().map(|oldest| oldest.position));
        }
    }
}

impl Driver {
    /// Refuses those IDs that name this leader, and tells their waiters how far it must apply.
    pub(super) fn refuse(&mut self, asked: Vec<(RequestId, RefusalWaiter)>) {
        if asked.is_empty() {
            return;
        }
        let Standing { is_leader, term, .. } = self.standing;
        let last = Position(self.core.last_index());
        // An ID from beyond the log would raise the floor above all fresh ones.
        let is_own = |id: &RequestId| is_leader && id.term == term.0 && id.position <= last.0;
        for (id, _) in asked.iter().filter(|(id, _)| is_own(id)) {
            self.refusals.add(term, Attempt::of(*id));
        }
        if is_leader && self.refusals.term == term && self.refusals.floor.is_some_and(|floor| floor.0 >= last.0) {
            // A fresh ID needs a later position, and no write could bring one.
            self.queue_own(Command::LeaseExpire(write::LeaseExpire::default()));
        }
        // A command without a waiter has been withdrawn, or is in the log.
        let under_way: BTreeSet<Attempt> = {
            let waiters = self.shared.waiters.lock();
            let taken = waiters.values().filter(|waiter| waiter.is_taken).filter_map(|waiter| waiter.attempt);
            taken.filter(|attempt| self.refusals.has(term, *attempt)).collect()
        };
        for (id, waiter) in asked {
            let is_over = is_own(&id) && !under_way.contains(&Attempt::of(id));
            // The caller may have stopped waiting.
            let _ = waiter.send(is_over.then_some(last));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(position: u64, number: u64) -> Attempt {
        Attempt { position: Position(position), sender: 9, number }
    }

    #[test]
    fn a_forgotten_refusal_takes_all_ids_up_to_its_position_with_it() {
        let mut refusals = Refusals { count_max: 2, ..Refusals::default() };
        refusals.add(Term(5), attempt(20, 1));
        refusals.add(Term(5), attempt(10, 2));
        assert!(!refusals.has(Term(5), attempt(10, 3)));
        refusals.add(Term(5), attempt(30, 4));
        for refused in [attempt(20, 1), attempt(10, 2), attempt(10, 3), attempt(9, 3), attempt(30, 4)] {
            assert!(refusals.has(Term(5), refused), "{refused:?}");
        }
        assert!(!refusals.has(Term(5), attempt(11, 5)));
        assert!(!refusals.has(Term(6), attempt(10, 2)));
    }
}
