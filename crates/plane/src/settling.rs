//! Request IDs, by which a later leader tells what became of a write.
//!
//! A member that has applied an entry of a later term has applied every entry of term T that will ever be committed. So
//! a command that can only be proposed in T is then either in that member's past, or has no effect.

use std::sync::atomic::{AtomicU64, Ordering};

use tailwater_api::write::{RequestId, command::Command};
use tailwater_model::{HistoryId, MemberId, Position, Term};
use tailwater_state::Applied;

use crate::route::Next;

/// Counter, label outcome: writes whose answer was lost, by what this node has found out. See [`label_of`].
pub const SETTLED_WRITES: &str = "tailwater_write_settled_total";
/// All values of that label.
pub const OUTCOME_LABELS: [&str; 3] = ["applied", "no_effect", "unknown"];

/// What became of a command.
#[derive(Debug)]
pub enum Settled {
    /// It was applied, with this answer.
    Applied(Applied),
    /// It has changed nothing and never will, so it may be sent again.
    NoEffect,
    /// It may have been applied.
    Unknown,
}

/// What a node knows of the raft log before it sends a write. The leader checks it, so it may be wrong.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownLog {
    /// The log's history.
    pub history: HistoryId,
    /// The newest known term.
    pub term: Term,
    /// A position that is committed.
    pub position: Position,
}

/// Makes one sender's request IDs.
#[derive(Debug)]
pub struct RequestIds {
    sender: u64,
    next: AtomicU64,
}

impl RequestIds {
    /// `sender` must be random.
    #[must_use]
    pub fn new(sender: u64) -> Self {
        Self { sender, next: AtomicU64::new(1) }
    }

    /// Returns a new ID for an attempt at `leader`.
    pub fn next(&self, leader: MemberId, log: KnownLog) -> RequestId {
        RequestId {
            sender: self.sender,
            number: self.next.fetch_add(1, Ordering::Relaxed),
            leader: leader.0,
            term: log.term.0,
            history: log.history.0,
            position: log.position.0,
        }
    }
}

/// Returns the label for what has followed a write's last [`Step::Settle`](crate::route::Step::Settle).
#[must_use]
pub fn label_of<T>(next: &Next<T>) -> &'static str {
    let [applied, no_effect, unknown] = OUTCOME_LABELS;
    match next {
        Next::Done(_) => applied,
        Next::Now => no_effect,
        Next::Later | Next::Unknown => unknown,
    }
}

/// Whether commands of this kind get request IDs.
#[must_use]
pub fn takes_id(command: &Command) -> bool {
    matches!(
        command,
        Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) | Command::LeaseGrant(_) | Command::LeaseRevoke(_)
    )
}
