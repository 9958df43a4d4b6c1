//! Keeps reads and renewals from changing what a leader replicates.
//!
//! For each answer to a heartbeat, raft frees a place among that member's unacknowledged appends, and sends another
//! one. That repairs lost messages, and is meant to happen once per tick. But each confirmation of reads is a heartbeat
//! too, and a member that returns answers hundreds at once. So only a member's first answer in a tick has that effect.

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState};

use super::ReplicaCore;

impl ReplicaCore {
    /// Passes a peer's message to raft.
    pub(super) fn step_raft(&mut self, message: Message) -> raft::Result<()> {
        match message.msg_type() {
            MessageType::MsgAppend => self.step_append(message),
            MessageType::MsgHeartbeatResponse if self.has_answered(&message) => self.step_confirmation(message),
            _ => self.call_raft(|node| node.step(message)),
        }
    }

    /// Whether the sender has answered a heartbeat in this tick already. Records that it has now.
    fn has_answered(&mut self, answer: &Message) -> bool {
        answer.term == self.node.raft.term && !self.answered.insert(answer.from)
    }

    /// Lets an answer confirm reads, and nothing else.
    fn step_confirmation(&mut self, answer: Message) -> raft::Result<()> {
        let from = answer.from;
        let Some(peer) = self.progress_of(from) else { return Ok(()) };
        let before = (peer.state, peer.paused);
        // Raft sends nothing to a member that it believes to be getting a snapshot.
        peer.state = ProgressState::Snapshot;
        let stepped = self.call_raft(|node| node.step(answer));
        if let Some(peer) = self.progress_of(from) {
            (peer.state, peer.paused) = before;
        }
        stepped
    }

    fn progress_of(&mut self, member: u64) -> Option<&mut Progress> {
        self.node.raft.mut_prs().get_mut(member)
    }
}
