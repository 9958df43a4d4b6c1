//! Transfers leadership without failing a write.
//!
//! A leader that steps down can't tell the outcome of the entries that it hasn't applied. So it first stops proposing,
//! and waits for those. Commands that arrive meanwhile stay queued, and have had no effect when the leader changes.

use tailwater_model::MemberId;

use super::ReplicaCore;

/// A transfer that waits for the last entry to be applied.
#[derive(Debug)]
pub(super) struct Handover {
    candidates: Vec<MemberId>,
    term: u64,
    /// The tick at which the transfer begins anyway.
    until: u64,
}

impl ReplicaCore {
    /// Transfers leadership to one of `candidates`, after at most half an election timeout.
    pub(crate) fn hand_over(&mut self, candidates: Vec<MemberId>) {
        let soon = self.ticks + self.config.election_ticks as u64 / 2;
        let until = self.handover.as_ref().map_or(soon, |earlier| earlier.until);
        self.handover = Some(Handover { candidates, term: self.node.raft.term, until });
    }

    /// Whether this leader's first entry directly follows the entry with this index and term.
    pub(crate) fn leads_directly_after(&self, index: u64, term: u64) -> bool {
        let raft = &self.node.raft;
        let has = |index, term| term > 0 && raft.raft_log.match_term(index, term);
        term < raft.term && has(index, term) && has(index + 1, raft.term)
    }

    pub(super) fn is_handing_over(&self) -> bool {
        self.handover.is_some() || self.node.raft.lead_transferee.is_some()
    }

    pub(super) fn hand_over_if_due(&mut self) {
        let Some(Handover { candidates, term, until }) = &self.handover else { return };
        let raft = &self.node.raft;
        let leads = self.standing().is_leader && raft.term == *term;
        if leads && self.applied.0 < raft.raft_log.last_index() && self.ticks < *until {
            return;
        }
        let rank =
            |id: &MemberId| (self.is_active(*id), raft.prs().get(id.0).map(|peer| peer.matched), self.preference(id.0));
        let successor = candidates.iter().copied().rev().max_by_key(rank);
        self.handover = None;
        if let Some(successor) = successor.filter(|_| leads) {
            self.move_leader(successor);
        }
    }
}
