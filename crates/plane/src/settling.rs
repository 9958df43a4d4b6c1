//! Request IDs, by which a leader tells what became of a write.
//!
//! A member that has applied an entry of a later term has applied every entry of term T that will ever be committed. So
//! a command that can only be proposed in T is then either in that member's past, or has no effect. The leader of T
//! itself knows the same once it refuses the ID, and has applied all that it had taken.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tailwater_api::write::{RequestId, command::Command};
use tailwater_model::{HistoryId, MemberId, Position, Term};
use tailwater_state::Applied;

use crate::route::Next;

/// Counter, label outcome: writes whose answer was lost, by what this node has found out. See [`label_of`].
pub const SETTLED_WRITES: &str = "tailwater_write_settled_total";
/// All values of that label.
pub const OUTCOME_LABELS: [&str; 3] = ["applied", "no_effect", "unknown"];

/// A node that hasn't accepted a request ID gets none for this long, or until the next term.
const WITHOUT_IDS_FOR: Duration = Duration::from_secs(10);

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
    /// The leader of `term`, or 0 if it is unknown.
    pub leader: MemberId,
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

    /// Returns a new ID for an attempt, or `None` if the leader is unknown.
    pub fn next(&self, log: KnownLog) -> Option<RequestId> {
        (log.leader != MemberId(0)).then(|| RequestId {
            sender: self.sender,
            number: self.next.fetch_add(1, Ordering::Relaxed),
            leader: log.leader.0,
            term: log.term.0,
            history: log.history.0,
            position: log.position.0,
        })
    }
}

/// The last request ID that wasn't accepted. A mirror accepts none, and each ID would cost its writes a round trip.
#[derive(Clone, Copy, Debug)]
pub struct Unaccepted {
    /// The node to which the ID was sent.
    pub node: MemberId,
    /// The ID.
    pub id: RequestId,
    /// When the answer came.
    pub at: Instant,
}

impl Unaccepted {
    /// Whether a write to `node` should go without an ID that is made from `log`.
    #[must_use]
    pub fn covers(&self, node: MemberId, log: KnownLog, now: Instant) -> bool {
        let is_alike = (self.node, self.id.leader, self.id.term) == (node, log.leader.0, log.term.0);
        is_alike && now < self.at + WITHOUT_IDS_FOR
    }
}

/// Returns the label for what has followed a write's last [`Step::Settle`](crate::route::Step::Settle).
#[must_use]
pub fn label_of<T>(next: &Next<T>) -> &'static str {
    let [applied, no_effect, unknown] = OUTCOME_LABELS;
    match next {
        Next::Done(Ok(_)) => applied,
        Next::Done(Err(_)) | Next::Now => no_effect,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_tried_again_at_another_node_in_another_term_or_later() {
        let (node, at) = (MemberId(50), Instant::now());
        let log = KnownLog { leader: MemberId(1), term: Term(5), ..KnownLog::default() };
        let id = RequestIds::new(9).next(log).expect("the leader is known");
        let unaccepted = Unaccepted { node, id, at };
        assert!(unaccepted.covers(node, KnownLog { position: Position(7), ..log }, at));
        assert!(!unaccepted.covers(MemberId(51), log, at));
        assert!(!unaccepted.covers(node, KnownLog { term: Term(6), ..log }, at));
        assert!(!unaccepted.covers(node, log, at + WITHOUT_IDS_FOR));
    }
}
