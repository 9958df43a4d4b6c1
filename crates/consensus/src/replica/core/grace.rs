//! Extends the election timeout while the cell handles a huge entry.
//!
//! Raft copies an entry several times on the thread that sends and answers heartbeats. With tens of megabytes, that can
//! take longer than an election timeout. So the leader announces a *grace period* in its heartbeats before it proposes
//! such an entry, and every timeout that would replace the leader is extended by that many ticks. A leader that really
//! fails is still replaced, just later. Safety never depends on these timeouts.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::ReplicaCore;

/// The command size, in bytes, that adds one election timeout to the grace period. Larger commands add proportionally
/// more.
const BYTES_PER_TIMEOUT: usize = 16 << 20;
/// A grace period stays in effect for this multiple of its length, to cover sending, syncing and applying the entry.
const STAGES: u64 = 3;

/// Extra ticks before a silent or slow member is considered to have failed.
#[derive(Debug, Default)]
pub(super) struct Grace {
    ticks: u64,
    /// The term in which the grace period applies.
    term: u64,
    /// The tick at which the leader ends the grace period. Followers find out from a heartbeat.
    until: u64,
}

impl ReplicaCore {
    /// Returns the current grace period in ticks, which is usually 0.
    pub(super) fn grace(&self) -> u64 {
        let raft = &self.node.raft;
        let holds = match raft.state {
            StateRole::Leader => self.ticks < self.grace.until,
            _ => raft.leader_id != raft::INVALID_ID,
        };
        if holds && raft.term == self.grace.term { self.grace.ticks } else { 0 }
    }

    /// Starts or renews the grace period for a command of this size. Returns `true` if the command must wait for the
    /// core's next round of outputs, so that the heartbeats that announce the grace period are sent first.
    pub(super) fn announce_grace(&mut self, bytes: usize) -> bool {
        let needed = (bytes / BYTES_PER_TIMEOUT * self.config.election_ticks) as u64;
        if needed == 0 {
            return false;
        }
        let announced = self.grace();
        let until = self.grace.until.max(self.ticks + STAGES * needed);
        self.grace = Grace { ticks: needed.max(announced), term: self.node.raft.term, until };
        if needed > announced {
            self.node.ping();
        }
        // A leader without peers has no heartbeats to wait for.
        needed > announced && !self.node.raft.msgs.is_empty()
    }

    /// Adds the grace period to heartbeats, in a field that raft uses only for rejections.
    pub(super) fn tell_grace(&self, messages: &mut [Message]) {
        let heartbeats = messages.iter_mut().filter(|message| message.msg_type() == MessageType::MsgHeartbeat);
        for heartbeat in heartbeats {
            heartbeat.reject_hint = self.grace();
        }
    }

    /// Adopts the grace period from a leader's heartbeat.
    pub(super) fn note_grace(&mut self, heartbeat: &Message) {
        if heartbeat.term >= self.node.raft.term {
            self.grace = Grace { ticks: heartbeat.reject_hint, term: heartbeat.term, until: 0 };
        }
    }

    /// Whether this follower must keep waiting for its leader, even if its usual timeout has expired.
    pub(super) fn waits_for_leader(&self) -> bool {
        let raft = &self.node.raft;
        let grace = self.grace();
        let overdue = raft.election_elapsed.saturating_sub(raft.randomized_election_timeout());
        (overdue as u64) < grace
    }

    /// Makes raft's quorum check count the followers that responded within the grace period.
    pub(super) fn excuse_followers(&mut self) {
        let grace = self.grace();
        for (id, _) in self.heard.iter().filter(|(_, at)| self.ticks - **at < grace) {
            if let Some(peer) = self.node.raft.mut_prs().get_mut(*id) {
                peer.recent_active = true;
            }
        }
    }
}
