//! *Recovering* members: members whose log was truncated at startup, or whose leader knows that they have lost entries.
//! The discarded data was almost certainly never acknowledged, but the member can't be sure. If it did lose
//! acknowledged entries, its vote could elect a leader that lacks them. So it neither votes nor campaigns until one of
//! two conditions shows that nothing is missing:
//!
//! * *A leader has brought it up to date.* The member asks the leader, which confirms its leadership after the request
//!   arrives and responds with its last index. Everything that the member ever acknowledged, to this or an earlier
//!   leader, is at or below that index. Recovery ends once the member has all those entries and they are committed.
//! * *All voters have reported where their logs end.* This covers a cell whose majority lost power at the same time,
//!   and which otherwise couldn't elect a leader. A committed entry is in some voter's log unless every copy was lost,
//!   so a log that is at least as new as every voter's contains it. Members report their log ends on request, and when
//!   they ask for votes (raft's pre-vote). Neither is a promise. If this member knew of a committed entry beyond all
//!   those ends, every copy was lost. No leader is then elected until a member recovers the entry or an operator
//!   intervenes.

use std::collections::{BTreeMap, BTreeSet};

use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata};

use tailwater_model::{MemberId, Position};

use super::ReplicaCore;

/// The end of a log. Newer logs compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LogEnd {
    term: u64,
    index: u64,
}

/// The recovery progress of a member that may have lost acknowledged entries.
pub(super) struct Recovery {
    /// The log end that each voter has reported since this member started.
    ends: BTreeMap<u64, LogEnd>,
    /// The last commit index known to this member. The next leader must have that entry.
    lost_commit: u64,
    /// The leader's term, and the index that this member must reach according to that leader.
    wanted: Option<(u64, u64)>,
    asked: Option<u64>,
    /// The index and voters of the newest configuration that another member has applied. It is committed, and the
    /// members that committed it have all earlier entries. So there is no need to wait for voters that have since left.
    cell: (u64, Vec<u64>),
    /// Members that asked for this member's vote or for the end of its log. If every voter known to this member has
    /// left the cell, only these newer members can report the current voters.
    callers: BTreeSet<u64>,
}

impl Recovery {
    pub(super) fn new(lost_commit: u64) -> Self {
        let ends = BTreeMap::new();
        let callers = BTreeSet::new();
        Self { ends, lost_commit, wanted: None, asked: None, cell: (0, Vec::new()), callers }
    }
}

impl ReplicaCore {
    /// Records that this member has lost acknowledged entries, including the committed entry at `lost_commit`.
    pub(super) fn begin_recovery(&mut self, lost_commit: u64) {
        let recovery = self.recovery.get_or_insert_with(|| Recovery::new(0));
        if recovery.lost_commit < lost_commit {
            recovery.lost_commit = lost_commit;
            self.lost_commit = Some(lost_commit);
        }
    }

    /// If this member may have lost entries, returns the position that its log must reach, as far as that is known.
    pub(crate) fn missing(&self) -> Option<Position> {
        let recovery = self.recovery.as_ref()?;
        Some(Position(recovery.wanted.map_or(recovery.lost_commit, |(_, index)| index)))
    }

    /// Filters an incoming message. While this member's log may lack acknowledged entries, unsafe messages are dropped
    /// or adjusted.
    pub(super) fn filter_while_recovering(&mut self, mut message: Message) -> Option<Message> {
        if self.recovery.is_none() {
            return Some(message);
        }
        match message.msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let end = LogEnd { term: message.log_term, index: message.index };
                let is_voter = self.newest_voters().contains(&message.from);
                let recovery = self.recovery.as_mut()?;
                recovery.callers.insert(message.from);
                if is_voter {
                    recovery.ends.insert(message.from, end);
                }
                self.is_newest(end).then_some(message)
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                let own = self.log_end();
                self.is_newest(own).then_some(message)
            }
            MessageType::MsgTimeoutNow => None,
            MessageType::MsgHeartbeat => {
                // The leader assumes that this member still has the entries it acknowledged, but they may be lost. So
                // accept the heartbeat's commit index only if the local entry at that index is from this leader's term.
                // Ignoring the commit index altogether would make recovery last until the next write.
                if !self.node.raft.raft_log.match_term(message.commit, message.term) {
                    message.commit = message.commit.min(self.committed());
                }
                Some(message)
            }
            _ => Some(message),
        }
    }

    fn log_end(&self) -> LogEnd {
        let log = &self.node.raft.raft_log;
        LogEnd { term: log.last_term(), index: log.last_index() }
    }

    /// Whether all voters have reported where their logs end, and neither those logs nor any known committed entry go
    /// beyond `end`.
    fn is_newest(&self, end: LogEnd) -> bool {
        let own = self.config.member_id.0;
        let own_end = self.log_end();
        let Some(recovery) = &self.recovery else { return true };
        if end.index < recovery.lost_commit {
            return false;
        }
        self.newest_voters().iter().all(|voter| {
            let told = if *voter == own { Some(&own_end) } else { recovery.ends.get(voter) };
            told.is_some_and(|told| *told <= end)
        })
    }

    /// The voters of the newest configuration that this member knows of.
    fn newest_voters(&self) -> Vec<u64> {
        let store = self.node.store();
        match &self.recovery {
            Some(Recovery { cell: (index, voters), .. }) if *index > store.applied => voters.clone(),
            _ => store.conf_state.voters.clone(),
        }
    }

    /// Periodically asks the leader which index this member must reach. Without a leader, asks all voters where their
    /// logs end.
    pub(super) fn ask_leader(&mut self) {
        let leader = self.node.raft.leader_id;
        let term = self.node.raft.term;
        let own = self.config.member_id.0;
        let ticks = self.ticks;
        let voters = self.newest_voters();
        let Some(recovery) = &mut self.recovery else { return };
        let due = recovery.asked.is_none_or(|asked| ticks - asked >= self.config.election_ticks as u64);
        if leader == own || !due {
            return;
        }
        recovery.asked = Some(ticks);
        let asked = match leader {
            raft::INVALID_ID => voters.into_iter().chain(recovery.callers.iter().copied()).collect(),
            leader => BTreeSet::from([leader]),
        };
        for to in asked.into_iter().filter(|to| *to != own) {
            let entries = vec![Entry { data: self.config.run_id.to_be_bytes().to_vec(), ..Default::default() }];
            let message = Message { to, from: own, term, entries, ..Default::default() };
            self.own_messages.push(with_type(message, MessageType::MsgReadIndex));
        }
    }

    /// Asks the voters whether this member was removed. A voter that knows of the removal rejects the request and gives
    /// the removal as the reason.
    ///
    /// A member that already knows of its removal asks on every tick, because the cell may need it until another voter
    /// has durably recorded the removal. A member that has had no contact with a leader for an election timeout asks
    /// periodically, because a learner would otherwise send nothing.
    pub(super) fn ask_whether_removed(&mut self) {
        let raft = &self.node.raft;
        let is_time = self.ticks.is_multiple_of(self.config.election_ticks as u64);
        let leads = raft.state == StateRole::Leader;
        let lost = is_time && !leads && !self.is_active(MemberId(raft.leader_id));
        if !self.removed && !lost {
            return;
        }
        let own = self.config.member_id.0;
        let term = raft.term;
        let known = &self.node.store().conf_state.voters;
        let voters = if known.is_empty() { &self.config.initial_voters } else { known };
        for to in voters.iter().copied().filter(|to| *to != own) {
            let message = Message { to, from: own, term, ..Default::default() };
            self.own_messages.push(with_type(message, MessageType::MsgReadIndex));
        }
    }

    /// Handles a request from a member that may have lost entries. The leader responds after its next leadership
    /// confirmation. Any other member reports where its log ends. Vote requests also report that, but they aren't
    /// enough, because a member never sends one until it knows that it is a voter.
    pub(super) fn on_recovery_request(&mut self, question: Message) {
        if question.entries.is_empty() {
            // An empty request asks whether the sender was removed. The transport answers such requests.
            return;
        }
        if self.node.raft.state == StateRole::Leader {
            if self.node.raft.prs().get(question.from).is_some() {
                self.barriers.add_recovering(question);
            }
            return;
        }
        if let Some(recovery) = &mut self.recovery {
            recovery.callers.insert(question.from);
        }
        let end = self.log_end();
        let store = self.node.store();
        let metadata =
            SnapshotMetadata { index: store.applied, conf_state: Some(store.conf_state.clone()), ..Default::default() };
        let answer = Message {
            snapshot: Some(Snapshot { metadata: Some(metadata), ..Default::default() }),
            to: question.from,
            from: self.config.member_id.0,
            term: self.node.raft.term,
            log_term: end.term,
            index: end.index,
            reject: true,
            entries: question.entries,
            ..Default::default()
        };
        self.own_messages.push(with_type(answer, MessageType::MsgReadIndexResp));
    }

    /// Responds to requests from members that may have lost entries, now that leadership is confirmed.
    pub(super) fn answer_recovering(&mut self, confirmed: Vec<Message>) {
        let term = self.node.raft.term;
        let index = self.node.raft.raft_log.last_index();
        for question in confirmed {
            let answer = Message {
                to: question.from,
                from: self.config.member_id.0,
                term,
                index,
                entries: question.entries,
                ..Default::default()
            };
            self.own_messages.push(with_type(answer, MessageType::MsgReadIndexResp));
        }
    }

    /// Handles a response from the leader or another member. Ignores responses to an earlier run's requests.
    pub(super) fn on_recovery_answer(&mut self, answer: &Message) {
        let run_id = self.config.run_id.to_be_bytes();
        let to_this_run = answer.entries.first().is_some_and(|entry| entry.data.as_slice() == run_id.as_slice());
        let raft = &self.node.raft;
        if answer.reject {
            if let Some(recovery) = self.recovery.as_mut().filter(|_| to_this_run) {
                recovery.ends.insert(answer.from, LogEnd { term: answer.log_term, index: answer.index });
                let SnapshotMetadata { index, conf_state, .. } = answer.get_snapshot().get_metadata().clone();
                if index > recovery.cell.0 {
                    recovery.cell = (index, conf_state.unwrap_or_default().voters);
                }
            }
            return;
        }
        if to_this_run && answer.term == raft.term && answer.from == raft.leader_id {
            let wanted = Some((answer.term, answer.index));
            if let Some(recovery) = &mut self.recovery {
                recovery.wanted = wanted;
            }
        }
    }

    /// Clears `recovery` once the log is known to contain every acknowledged entry. Returns `true` only if this call
    /// cleared it.
    pub(super) fn settle(&mut self) -> bool {
        let Some(recovery) = &self.recovery else { return false };
        let raft = &self.node.raft;
        let held = raft.raft_log.committed.min(raft.raft_log.persisted);
        let has_all = recovery.wanted.is_some_and(|(term, index)| term == raft.term && index <= held);
        // If this member is the leader, it was elected because no voter has a newer log.
        let settled = has_all || raft.state == StateRole::Leader;
        if settled {
            tracing::info!("this member has everything that it had acknowledged, and votes again");
            self.recovery = None;
        }
        settled
    }
}

fn with_type(mut message: Message, message_type: MessageType) -> Message {
    message.set_msg_type(message_type);
    message
}
