//! Begins a pre-vote as soon as the leader's streams have ended, without waiting for the election timeout.
//!
//! This only makes a timer fire early. Reads and renewals are confirmed by a quorum each time, so nothing trusts a leader
//! for a span of time. Members that still hear the leader ignore the pre-vote, so one broken link deposes nobody. Any
//! append or heartbeat from the leader ends the suspicion.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use tailwater_model::MemberId;

use super::ReplicaCore;

/// A member suspects a leader at most once in this many election timeouts.
const TIMEOUTS_APART: u64 = 10;

/// This member's last suspicion.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspicion {
    term: u64,
    since: u64,
}

impl ReplicaCore {
    /// Reports that all streams from `member` have ended, and that it hasn't come back.
    pub(crate) fn report_disconnected(&mut self, member: MemberId) {
        let timeout = self.config.election_ticks;
        let is_too_soon = self.suspicion.is_some_and(|last| self.ticks - last.since < TIMEOUTS_APART * timeout as u64);
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower || raft.leader_id != member.0 || !raft.promotable() || is_too_soon {
            return;
        }
        tracing::info!(leader = format!("{:x}", member.0), "the leader has disconnected; asking for an election");
        self.suspicion = Some(Suspicion { term: raft.term, since: self.ticks });
        // Until this timeout has passed, raft ignores the pre-votes of the others.
        raft.election_elapsed = raft.election_elapsed.max(timeout);
        self.begin_pre_vote();
    }

    /// Whether `message` is a pre-vote that this member rejects for its own, longer log.
    pub(super) fn is_outdated_pre_vote(&self, message: &Message) -> bool {
        message.msg_type() == MessageType::MsgRequestPreVote
            && !self.node.raft.raft_log.is_up_to_date(message.index, message.log_term)
    }

    /// Asks again during a suspicion. The others ignore the first request if they haven't noticed anything yet.
    pub(super) fn repeat_pre_vote(&mut self) {
        let raft = &self.node.raft;
        let is_open = |it: Suspicion| it.term == raft.term && self.ticks - it.since < self.config.election_ticks as u64;
        if raft.state == StateRole::PreCandidate && self.suspicion.is_some_and(is_open) {
            self.begin_pre_vote();
        }
    }

    fn begin_pre_vote(&mut self) {
        let may_campaign = self.can_campaign() && self.recovery.is_none() && self.node.raft.promotable();
        if may_campaign
            && !self.is_promising()
            && let Err(error) = self.campaign()
        {
            tracing::debug!(%error, "can't begin a pre-vote");
        }
    }
}
