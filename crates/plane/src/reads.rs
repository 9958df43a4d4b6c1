//! How a node finds the position that its linearizable reads must reach. This is synchronous code without IO.
//!
//! A read begins. Later a follower is in term T, and later again the leader leads T. Terms never fall, so neither was
//! above T when the read began. If the two are a quorum, no later term had a leader then, and the commit index of T's
//! leader covers every write that had been acknowledged.
//!
//! Invariant: a read relies only on a question that was put together after the read had arrived.

mod ways;

use tailwater_model::{MemberId, Position, Term};

use crate::ProposeError;
pub use ways::{SILENCE_MAX, Way, Ways};

/// Maximum number of reads that wait for the next question.
const WAITERS_MAX: usize = 1 << 16;

/// A follower's word that it was in no later term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness {
    /// The follower.
    pub member: MemberId,
    /// The term of the leader that it follows.
    pub term: Term,
}

/// An entry that is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Commit {
    /// The entry's position.
    pub position: Position,
    /// The entry's term, or 0 if that is unknown.
    pub term: Term,
}

/// What a member adds to the questions that its router sends to the leader.
pub trait Follower: Send + Sync {
    /// Returns this member's term, if it follows a leader. The result counts only for reads that have arrived by now.
    fn witness(&self) -> Option<Witness>;

    /// Whether this member and a leader are a quorum, as far as this member knows. The leader checks it again.
    fn makes_quorum(&self) -> bool;

    /// Takes the leader's answer. The leader may not tell of that commit again before its next sync has ended.
    fn learn_commit(&self, commit: Commit);
}

/// The reads that wait for a node's next question. A node has one question under way at a time.
#[derive(Debug)]
pub struct Gathering<W> {
    waiters: Vec<W>,
    is_asking: bool,
}

impl<W> Default for Gathering<W> {
    fn default() -> Self {
        Self { waiters: Vec::new(), is_asking: false }
    }
}

impl<W> Gathering<W> {
    /// Adds a read to the next question. Returns `true` if none is under way. The caller must then ask, until
    /// [`Gathering::take`] returns `None`.
    ///
    /// # Errors
    /// Fails with `TooManyRequests` if too many reads are waiting.
    pub fn join(&mut self, waiter: W) -> Result<bool, ProposeError> {
        if self.waiters.len() >= WAITERS_MAX {
            return Err(ProposeError::TooManyRequests);
        }
        self.waiters.push(waiter);
        Ok(!std::mem::replace(&mut self.is_asking, true))
    }

    /// Takes the reads for the next question, without those that no longer wait. Returns `None` if none is left.
    pub fn take(&mut self, still_waits: impl FnMut(&W) -> bool) -> Option<Vec<W>> {
        self.waiters.retain(still_waits);
        self.is_asking = !self.waiters.is_empty();
        self.is_asking.then(|| std::mem::take(&mut self.waiters))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_arrives_during_a_question_waits_for_the_next() {
        let mut gathering = Gathering::default();
        assert!(gathering.join("first").expect("room"));
        assert_eq!(gathering.take(|_| true), Some(vec!["first"]));
        assert!(!gathering.join("second").expect("room"));
        assert!(!gathering.join("cancelled").expect("room"));
        assert_eq!(gathering.take(|read| *read != "cancelled"), Some(vec!["second"]));
        assert_eq!(gathering.take(|_| true), None);
        assert!(gathering.join("third").expect("room"));
    }
}
