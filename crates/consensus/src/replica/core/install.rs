//! Updates raft after a copied state has been installed. The log is reset to the state's position, and peers are
//! informed only once the reset is durable.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType, Snapshot, SnapshotMetadata};

use super::ReplicaCore;
use crate::machine::Cell;

/// A state that this member has switched to.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Install {
    /// The applied index, and the term of the entry there.
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) cell: Cell,
}

impl ReplicaCore {
    /// Records that the apply thread has switched to this state.
    pub(crate) fn install(&mut self, install: Install) {
        self.install = Some(install);
    }

    /// Passes a newly installed state to raft, if one is pending. The state's index is always committed, but raft
    /// accepts a commit index only from a leader. The state therefore stays pending until there is a leader whose term
    /// is at least the state's term.
    pub(super) fn take_over(&mut self) {
        let raft = &self.node.raft;
        let Some(Install { index, term, .. }) = self.install else { return };
        let is_behind = raft.raft_log.committed < index;
        let has_leader = raft.state == StateRole::Follower && raft.leader_id != raft::INVALID_ID && raft.term >= term;
        if is_behind && !has_leader {
            return;
        }
        let Some(Install { cell, .. }) = self.install.take() else { return };
        if is_behind {
            let metadata = SnapshotMetadata { conf_state: Some(cell.conf_state.clone()), index, term };
            let snapshot = Snapshot { metadata: Some(metadata), ..Default::default() };
            let mut message = Message { to: raft.id, from: raft.leader_id, term: raft.term, ..Default::default() };
            message.set_msg_type(MessageType::MsgSnapshot);
            message.set_snapshot(snapshot);
            if let Err(error) = self.node.step(message) {
                tracing::warn!(%error, "a copied state was not taken over");
            }
        }
        self.installing = Some(index);
        // The leader may have asked for a later position in the meantime, yet still have the entries from here on. If
        // not, it asks again.
        self.catch_up = None;
        self.reconfigure(index, cell);
        self.advance_raft();
    }

    /// Returns `true` once per install, when the log has durably reached the installed state's index.
    pub(super) fn is_installed(&mut self) -> bool {
        let log = &self.node.raft.raft_log;
        let reached = log.committed.min(log.persisted);
        self.installing.take_if(|index| *index <= reached).is_some()
    }

    /// Advances raft's applied index, but not beyond its log. An installed state is briefly ahead of the log.
    pub(super) fn advance_raft(&mut self) {
        let log = &self.node.raft.raft_log;
        let reached = self.applied.0.min(log.committed).min(log.persisted);
        if reached > log.applied {
            self.node.advance_apply_to(reached);
        }
    }
}
