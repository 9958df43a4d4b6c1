//! Decides whether a new leader may use revisions again, because disks were rolled back while their members were down.
//!
//! A member that has just started can't know whether its disk is the one that it left. It becomes a *witness* once it
//! has caught up with a leader that has decided. Every committed entry was on a majority, so none is lost if each
//! majority includes a witness whose log the new leader continues. Otherwise the leader proposes an entry that suspends
//! quiet watches.
//!
//! Members use fields that raft reads only in other messages. Members of 0.6.0 leave them at 0, and so count as
//! witnesses, and as leaders that have decided.
//!
//! | message | `priority` | `log_term` |
//! |---|---|---|
//! | heartbeat | [`UNKNOWN`] until the leader has decided | |
//! | answer to a heartbeat or a vote request | the sender's last index before this term; [`UNKNOWN`] unless it was a witness | that entry's term |

use std::collections::BTreeMap;

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tailwater_api::write::{self, command::Command};

use super::proposals::entry_data;
use super::{Pending, ReplicaCore};

const UNKNOWN: i64 = -1;

/// What this member knows about its own log, and as a leader about the others'.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    /// This member is a witness once it has committed this index.
    witness_at: u64,
    /// The index and term at which the log ended before the current term, if this member was a witness then.
    end: Option<(i64, u64)>,
    /// The term of each member's last answer, and whether it is a witness whose log this member continues.
    answers: BTreeMap<u64, (u64, bool)>,
    /// The last term in which this member has waited for answers, and the tick at which that wait ends.
    waiting: (u64, u64),
    /// The last term in which this member has decided, and its last index after that.
    decided: (u64, u64),
}

impl Witnesses {
    /// A new member has nothing that it could have lost.
    pub(super) fn new(is_new: bool) -> Self {
        Self { witness_at: if is_new { 0 } else { u64::MAX }, ..Self::default() }
    }
}

fn is_answer(message: &Message) -> bool {
    matches!(message.msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgRequestVoteResponse)
}

impl ReplicaCore {
    fn is_witness(&self) -> bool {
        self.committed() >= self.witnesses.witness_at
    }

    /// Fills in the fields of outgoing messages.
    pub(super) fn tell_witnessed(&self, messages: &mut [Message]) {
        let (term, index) = self.witnesses.decided;
        let has_decided = !self.config.expects_rollbacks || term == self.node.raft.term && self.committed() >= index;
        for message in messages {
            if is_answer(message) {
                (message.priority, message.log_term) = self.witnesses.end.unwrap_or((UNKNOWN, 0));
            } else if message.msg_type() == MessageType::MsgHeartbeat && !has_decided {
                message.priority = UNKNOWN;
            }
        }
    }

    /// Reads the fields of a message. Must be called before raft gets it.
    pub(super) fn note_witnessed(&mut self, message: &Message) {
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        if message.term > raft.term {
            self.witnesses.end = self.is_witness().then(|| (log.last_index().cast_signed(), log.last_term()));
        }
        if message.msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term && message.priority != UNKNOWN {
            // `index` is the leader's commit index.
            self.witnesses.witness_at = self.witnesses.witness_at.min(message.index);
        }
        if is_answer(message) && message.term == raft.term && self.witnesses.decided.0 != raft.term {
            let has_entry = |index| index < log.first_index() || log.match_term(index, message.log_term);
            let is_continued = u64::try_from(message.priority).is_ok_and(has_entry);
            self.witnesses.answers.insert(message.from, (message.term, is_continued));
        }
    }

    /// Decides once in each term that this member leads. It waits up to an election timeout for answers that matter.
    pub(super) fn look_for_rollback(&mut self) {
        let term = self.node.raft.term;
        if !self.config.expects_rollbacks || self.witnesses.decided.0 == term || !self.serves() {
            return;
        }
        if self.witnesses.waiting.0 != term {
            self.witnesses.waiting = (term, self.ticks + self.config.election_ticks as u64);
        }
        self.witnesses.answers.insert(self.config.member_id.0, (term, self.is_witness()));
        let voters = &self.node.store().conf_state.voters;
        let count = |answer| voters.iter().filter(|id| self.witnesses.answers.get(id) == Some(&(term, answer))).count();
        let needed = voters.len().div_ceil(2);
        if count(true) < needed {
            let may_be_enough = voters.len() - count(false) >= needed && self.ticks < self.witnesses.waiting.1;
            if may_be_enough || self.append_reuse().is_err() {
                return;
            }
            tracing::info!(
                "too many members have restarted to rule out a rollback; suspending quiet watches for a day"
            );
        }
        self.witnesses.decided = (term, self.last_index());
        self.witnesses.witness_at = self.witnesses.witness_at.min(self.last_index());
    }

    /// Proposes the entry that suspends quiet watches, ahead of all queued commands.
    fn append_reuse(&mut self) -> raft::Result<()> {
        let command = Some(Command::LeaseExpire(write::LeaseExpire { ids: Vec::new(), may_reuse_revisions: true }));
        let command = write::Command { command, ..Default::default() }.encode_to_vec().into();
        self.node.propose(Vec::new(), entry_data(&[Pending { command, ..Pending::default() }]))
    }
}
