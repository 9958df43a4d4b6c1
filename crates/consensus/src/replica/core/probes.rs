//! Limits how often a leader repeats an append to a member whose log it is still probing.
//!
//! Raft repeats it for each answer to a heartbeat, and each linearizable read sends a heartbeat. A member that returns
//! answers hundreds at once. Building a megabyte of entries for each of them would silence the leader for seconds.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::ReplicaCore;

pub(super) const REPEATS_PER_TICK_MAX: usize = 4;

impl ReplicaCore {
    /// Passes a peer's message to raft.
    pub(super) fn step_raft(&mut self, message: Message) -> raft::Result<()> {
        if message.msg_type() == MessageType::MsgAppend {
            return self.step_append(message);
        }
        let from = message.from;
        if !self.is_one_repeat_too_many(&message) {
            return self.call_raft(|node| node.step(message));
        }
        // The answer must still confirm reads. Raft sends no append to a member that it believes to be getting a snapshot.
        self.set_state(from, ProgressState::Snapshot);
        let stepped = self.call_raft(|node| node.step(message));
        self.set_state(from, ProgressState::Probe);
        stepped
    }

    fn is_one_repeat_too_many(&mut self, message: &Message) -> bool {
        let raft = &self.node.raft;
        let repeats_probe = message.msg_type() == MessageType::MsgHeartbeatResponse
            && message.term == raft.term
            && raft.prs().get(message.from).is_some_and(|peer| peer.state == ProgressState::Probe && peer.paused);
        if !repeats_probe {
            return false;
        }
        let repeats = self.repeated_probes.entry(message.from).or_default();
        *repeats += 1;
        *repeats > REPEATS_PER_TICK_MAX
    }

    fn set_state(&mut self, member: u64, state: ProgressState) {
        if let Some(peer) = self.node.raft.mut_prs().get_mut(member) {
            peer.state = state;
            peer.pause();
        }
    }
}
