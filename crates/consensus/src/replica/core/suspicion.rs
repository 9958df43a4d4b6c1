//! Begins a pre-vote as soon as the leader's streams have ended, without waiting for the election timeout.
//!
//! This only makes a timer fire early. Reads and renewals are confirmed by a quorum each time, so nothing trusts a leader
//! for a span of time. Members that still hear the leader ignore the pre-vote, so one broken link deposes nobody. Any
//! append or heartbeat from the leader ends the suspicion.
//!
//! A member with a [longer timeout](super::preference) only votes. It campaigns if it has to refuse a shorter log.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use tailwater_model::MemberId;

use super::ReplicaCore;

/// A member asks for an election at most once in this many election timeouts.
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
        let only_votes = self.has_preferred_successor(member);
        let raft = &mut self.node.raft;
        let follows = raft.state == StateRole::Follower && raft.leader_id == member.0 && raft.promotable();
        if !follows || is_too_soon && !only_votes {
            return;
        }
        self.suspicion = Some(Suspicion { term: raft.term, since: self.ticks });
        let leader = format!("{:x}", member.0);
        if only_votes {
            tracing::info!(leader, "the leader has disconnected; waiting for a member with a shorter election timeout");
            // Raft ignores pre-votes while it has a leader. Answer those now, or their senders would wait for a tick.
            raft.leader_id = raft::INVALID_ID;
            for request in std::mem::take(&mut self.pre_votes).into_values() {
                self.step(request);
            }
        } else {
            tracing::info!(leader, "the leader has disconnected; asking for an election");
            // Until this timeout has passed, raft ignores the pre-votes of the others.
            raft.election_elapsed = raft.election_elapsed.max(timeout);
            self.begin_pre_vote();
        }
    }

    /// Keeps the pre-votes of members that may have noticed the leader's end before this one.
    pub(super) fn note_pre_vote(&mut self, message: &Message) {
        match message.msg_type() {
            MessageType::MsgRequestPreVote => drop(self.pre_votes.insert(message.from, message.clone())),
            MessageType::MsgAppend | MessageType::MsgHeartbeat => self.pre_votes.clear(),
            _ => {}
        }
    }

    /// Whether `message` is a pre-vote that this member rejects for its own, longer log.
    pub(super) fn is_outdated_pre_vote(&self, message: &Message) -> bool {
        message.msg_type() == MessageType::MsgRequestPreVote
            && !self.node.raft.raft_log.is_up_to_date(message.index, message.log_term)
    }

    /// Asks again during a suspicion. The others ignore the first request if they haven't noticed anything yet.
    pub(super) fn repeat_pre_vote(&mut self) {
        if self.node.raft.state == StateRole::PreCandidate {
            self.pre_vote_if_suspecting();
        }
    }

    pub(super) fn pre_vote_if_suspecting(&mut self) {
        let raft = &self.node.raft;
        let is_open = |it: Suspicion| it.term == raft.term && self.ticks - it.since < self.config.election_ticks as u64;
        if raft.leader_id == raft::INVALID_ID && self.suspicion.is_some_and(is_open) {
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
