//! Shortcuts for the steady state, in which one leader replicates to followers that keep up.

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};

use super::ReplicaCore;

impl ReplicaCore {
    /// Whether all entries that this member still has to send or apply are in memory.
    pub(crate) fn is_steady(&self, applied: u64) -> bool {
        let keeps_up = self.node.raft.state == StateRole::Follower || self.has_sent_all();
        keeps_up && !self.held_back && self.node.store().view.is_cached_above(applied)
    }

    /// Whether this member is serving as leader, and has sent its whole log to all other members.
    fn has_sent_all(&self) -> bool {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        self.serves() && raft.prs().iter().all(|(id, peer)| *id == raft.id || peer.next_idx > last)
    }

    /// Whether a steady member can handle `message` without reading older entries.
    pub(crate) fn is_routine(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        match message.msg_type() {
            _ if message.term != raft.term => false,
            MessageType::MsgAppend | MessageType::MsgHeartbeat => message.from == raft.leader_id,
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                let peer = raft.prs().get(message.from);
                !message.reject && peer.is_some_and(|peer| peer.state == ProgressState::Replicate)
            }
            _ => false,
        }
    }

    /// Passes an append to raft. One that only brings a new commit index gets no answer, if that would just repeat the
    /// last acknowledgement.
    ///
    /// If that acknowledgement was lost, the leader sends an empty append after its next heartbeat. That one brings no
    /// new commit index, so it is answered.
    pub(super) fn step_append(&mut self, append: Message) -> raft::Result<()> {
        let is_empty = append.entries.is_empty();
        let committed = self.committed();
        let earlier_messages = self.node.raft.msgs.len();
        self.node.step(append)?;
        let only_commits = is_empty && self.committed() > committed;
        let messages = &mut self.node.raft.msgs;
        if let [answer] = &messages[earlier_messages..]
            && answer.msg_type() == MessageType::MsgAppendResponse
            && !answer.reject
        {
            let acknowledged = (answer.term, answer.index);
            if std::mem::replace(&mut self.acknowledged, acknowledged) == acknowledged && only_commits {
                messages.pop();
            }
        }
        Ok(())
    }
}
