//! Restricts elections based on what other members report about their committed logs (their *pasts*) when they connect.
//!
//! *Entries known to be committed can't be outvoted.* A majority may lack entries because its disks were rolled back.
//! As long as one voter with the same past remembers the entries, no member without them is elected. With reliable
//! disks this rule excludes no candidate, because any member that can win has all committed entries.
//!
//! *A member stands aside* while its cell is outranked by a cell with a different past. The member keeps its data, but
//! neither leads nor votes.

use raft::StateRole;
use raft::eraftpb::Message;

use super::ReplicaCore;

/// An entry that another member knows to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    /// The ID of the member that reported the entry.
    pub(crate) from: u64,
    pub(crate) index: u64,
    pub(crate) term: u64,
}

impl Known {
    /// Orders entries as raft orders the ends of logs.
    fn end(&self) -> (u64, u64) {
        (self.term, self.index)
    }
}

impl ReplicaCore {
    /// Records a committed entry reported by a member whose log agrees with the local log. Reports from learners are
    /// ignored: a learner can't lead, so the cell would wait for it forever.
    pub(crate) fn learn_committed(&mut self, known: Known) {
        let is_voter = self.node.store().conf_state.voters.contains(&known.from);
        let is_newer = self.known.get(&known.from).is_none_or(|before| before.end() < known.end());
        if !is_voter || !is_newer || known.index <= self.committed() {
            return;
        }
        self.known.insert(known.from, known);
        if self.lacks_known() && self.node.raft.state != StateRole::Follower {
            tracing::warn!(
                member = format!("{:x}", known.from),
                position = known.index,
                "another member has committed entries that this one lacks: it doesn't lead without them"
            );
            self.give_way();
        }
    }

    /// Drops what `member` has reported, because its log turned out to have diverged. Such a log can look as if it were
    /// merely ahead. This member could never get its entries, so it would wait for them forever.
    pub(crate) fn forget_committed(&mut self, member: u64) {
        self.known.remove(&member);
    }

    /// Returns the newest entry that another member knows to be committed.
    fn newest_known(&self) -> Option<&Known> {
        self.known.values().max_by_key(|known| known.end())
    }

    /// Whether this member's log lacks an entry that another member knows to be committed.
    pub(super) fn lacks_known(&self) -> bool {
        let Some(known) = self.newest_known().filter(|known| known.index > self.committed()) else { return false };
        self.node.raft.raft_log.term(known.index).ok() != Some(known.term)
    }

    /// Whether a candidate lacks an entry that is known to be committed.
    pub(super) fn is_outdated(&self, request: &Message) -> bool {
        self.newest_known().is_some_and(|known| request.index < known.index || request.log_term < known.term)
    }

    /// Sets whether this member must stop leading and voting because a cell with a diverged log outranks its own cell.
    pub(crate) fn stand_aside(&mut self, stands_aside: bool) {
        let before = std::mem::replace(&mut self.stands_aside, stands_aside);
        if stands_aside && !before {
            self.give_way();
        }
    }

    fn give_way(&mut self) {
        if self.node.raft.state != StateRole::Follower {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}
