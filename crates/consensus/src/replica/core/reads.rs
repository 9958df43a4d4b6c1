//! Reads that a follower confirms. [`tailwater_plane::reads`] has the proof.
//!
//! The follower's question never reaches raft. As the answer to a heartbeat, it would free a place among that member's
//! unacknowledged appends, and would confirm reads that arrived after it was sent.

use raft::StateRole;
use tailwater_plane::reads::{Commit, Witness};

use super::{BarrierWaiter, ReplicaCore};

impl ReplicaCore {
    /// Like [`ReplicaCore::barrier`], but without a round of heartbeats if `witness` proves this member's leadership.
    pub(crate) fn witnessed_barrier(&mut self, witness: Witness, waiter: BarrierWaiter) {
        if self.is_proved_by(witness) {
            self.spared_rounds.increment(1);
            self.barriers.add_confirmed(self.committed(), waiter, self.applied);
        } else {
            self.barrier(waiter);
        }
    }

    /// A witness counts exactly if its answer to a heartbeat would. A member whose history differs isn't heard at all.
    fn is_proved_by(&self, Witness { member, term }: Witness) -> bool {
        let raft = &self.node.raft;
        let is_heard = self.is_active(member) && !self.divergence.has_peer(member.0);
        let both = [raft.id, member.0].into_iter().collect();
        self.serves() && term.0 == raft.term && is_heard && raft.prs().has_quorum(&both)
    }

    /// Takes the leader's answer to this member's reads.
    pub(crate) fn learn_commit(&mut self, commit: Commit) {
        self.told_commit = Some(commit);
    }

    /// Commits the entry that the leader has named, once the log has it. A leader with queued commands tells of a commit
    /// only with its next batch, so the reads would otherwise wait for its disk.
    pub(super) fn commit_as_told(&mut self) {
        let Some(Commit { position, term }) = self.told_commit else { return };
        let raft = &mut self.node.raft;
        let is_current = raft.state == StateRole::Follower && raft.term == term.0;
        if !is_current || raft.raft_log.maybe_commit(position.0, term.0) || raft.raft_log.committed >= position.0 {
            self.told_commit = None;
        }
    }
}
