//! Keeps the cell available when disks are slow.
//!
//! * Messages that don't depend on durable state are sent before pending writes are durable. So followers answer
//!   heartbeats however slow their disks are, and the leader keeps its role.
//! * The election timer pauses while a vote is being written. A new election would abort the current one.
//! * Nothing piles up behind a hung disk, because the log thread's queue is bounded and a full queue would block the
//!   replica thread. A jammed member drops the leader's appends, and responses that would have to wait. Raft repeats
//!   those requests.
//! * If the leader's disk lags behind a follower's for an election timeout, leadership moves to that follower. When all
//!   disks are slow, none lags for long, so the leader stays.
//! * If the leader applies nothing for an election timeout while a follower has applied more, leadership moves to that
//!   follower. This happens when reads of the leader's state hang, even if its log is still writable.

use std::collections::{BTreeMap, VecDeque};

use raft::StateRole;
use raft::eraftpb::{HardState, Message, MessageType};
use tailwater_model::MemberId;

use super::ReplicaCore;

/// A member is jammed once this many appends are pending. The log thread's queue holds twice as many.
pub(super) const WAITING_MAX: usize = 128;

/// Tracks how well this member's disk is keeping up.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The term and vote last sent to the log.
    promised: (u64, u64),
    /// The sequence number of the append that persists `promised`, and the tick at which that append was issued.
    promise: (u64, u64),
    /// Appends that aren't durable yet.
    pub(super) waiting: VecDeque<u64>,
    /// How many ticks it took to persist the latest term or vote.
    took: u64,
    /// An index that is durable on a follower but not on this leader, and the tick at which that was first seen.
    overtaken: Option<(u64, u64)>,
    /// The applied position that each follower has reported to this leader.
    applied: BTreeMap<u64, u64>,
    /// The position at which this leader is stuck while a follower has applied more, and the tick at which that was
    /// first seen.
    stuck: Option<(u64, u64)>,
}

/// Whether a message may be sent before the underlying state is durable. It is harmless if a power loss makes the
/// sender forget such a message, because elections and commits depend only on votes and acknowledged entries.
pub(super) fn promises_nothing(message: &Message) -> bool {
    matches!(
        message.msg_type(),
        MessageType::MsgHeartbeatResponse | MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
    )
}

impl ReplicaCore {
    /// Drops appends that have become durable from the pending list.
    pub(super) fn note_written(&mut self) {
        while self.pace.waiting.pop_front_if(|number| *number <= self.persisted).is_some() {}
    }

    /// Whether the disk is so far behind that only essential appends may be queued.
    pub(super) fn is_jammed(&self) -> bool {
        self.pace.waiting.len() >= WAITING_MAX
    }

    /// Records which append carries a new term or vote.
    pub(super) fn note_promise(&mut self, number: u64, state: &HardState) {
        if self.pace.promised != (state.term, state.vote) {
            self.pace.promised = (state.term, state.vote);
            self.pace.promise = (number, self.ticks);
        }
    }

    /// Whether this member has a term or vote that isn't durable yet.
    pub(super) fn is_promising(&mut self) -> bool {
        let (number, since) = self.pace.promise;
        let is_promising = number > self.persisted;
        if is_promising {
            self.pace.took = self.ticks - since;
        }
        is_promising
    }

    /// Extra ticks to allow for an election, because the other members' disks may be as slow as this member's.
    pub(super) fn patience(&self) -> usize {
        match self.node.raft.state {
            StateRole::Candidate => {
                usize::try_from(self.pace.took).unwrap_or(usize::MAX).min(self.config.election_ticks)
            }
            _ => 0,
        }
    }

    /// Adds the applied position to heartbeat responses, in a field that raft uses only for rejections. Earlier
    /// releases leave the field at 0 and ignore it.
    pub(super) fn tell_applied(&self, messages: &mut [Message]) {
        let answers = messages.iter_mut().filter(|message| message.msg_type() == MessageType::MsgHeartbeatResponse);
        for answer in answers {
            answer.reject_hint = self.applied.0;
        }
    }

    /// Records the applied position from a follower's heartbeat response.
    pub(super) fn note_applied(&mut self, message: &Message) {
        if message.msg_type() == MessageType::MsgHeartbeatResponse && self.node.raft.state == StateRole::Leader {
            self.pace.applied.insert(message.from, message.reject_hint);
        }
    }

    /// Returns the position that a member is known to have applied.
    pub(super) fn applied_at(&self, id: MemberId) -> u64 {
        if id == self.config.member_id { self.applied.0 } else { self.pace.applied.get(&id.0).copied().unwrap_or(0) }
    }

    /// Checks whether a follower should take over as leader. Called once per tick.
    pub(super) fn hand_over_if_slow(&mut self) {
        if self.node.raft.state != StateRole::Leader {
            self.pace.overtaken = None;
            self.pace.stuck = None;
            self.pace.applied.clear();
            return;
        }
        self.hand_over_if_behind();
        self.hand_over_if_stuck();
    }

    /// The followers that could take over as leader.
    fn candidates(&self) -> impl Iterator<Item = u64> {
        let own = self.config.member_id.0;
        let voters = &self.node.store().conf_state.voters;
        voters.iter().copied().filter(move |id| *id != own && self.is_active(MemberId(*id)))
    }

    fn hand_over_if_stuck(&mut self) {
        let own = self.applied.0;
        let applied = |id| (self.pace.applied.get(&id).copied().unwrap_or_default(), self.preference(id), id);
        let Some((.., follower)) = self.candidates().map(applied).max().filter(|(applied, ..)| *applied > own) else {
            self.pace.stuck = None;
            return;
        };
        let (_, since) = match self.pace.stuck {
            Some(stuck) if stuck.0 == own => stuck,
            _ => *self.pace.stuck.insert((own, self.ticks)),
        };
        if self.ticks - since >= self.config.election_ticks as u64 + self.grace() {
            tracing::warn!(
                to = format!("{follower:x}"),
                applied = own,
                "this leader has stopped applying entries; transferring leadership to a follower"
            );
            self.pace.stuck = None;
            self.move_leader(MemberId(follower));
        }
    }

    fn hand_over_if_behind(&mut self) {
        let raft = &self.node.raft;
        let persisted = raft.raft_log.persisted;
        let matched = |id| (raft.prs().get(id).map_or(0, |peer| peer.matched), self.preference(id), id);
        let ahead = self.candidates().map(matched).max();
        let Some((matched, _, follower)) = ahead.filter(|(matched, ..)| *matched > persisted) else {
            self.pace.overtaken = None;
            return;
        };
        let (_, since) = *match &mut self.pace.overtaken {
            Some(overtaken) if overtaken.0 > persisted => overtaken,
            overtaken => overtaken.insert((matched, self.ticks)),
        };
        if self.ticks - since >= self.config.election_ticks as u64 + self.grace() {
            tracing::warn!(
                to = format!("{follower:x}"),
                ticks = self.ticks - since,
                "this leader's disk is slower than a follower's; transferring leadership to that follower"
            );
            self.pace.overtaken = None;
            self.move_leader(MemberId(follower));
        }
    }
}
