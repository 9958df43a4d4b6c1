//! Persists the commit index. A member must remember it across restarts, or it could accept conflicting entries from a
//! leader that lacks the committed ones.
//!
//! The commit index is written with every batch of entries, in the same record and therefore the same sync. If the log
//! is idle, the next tick writes the index without an extra sync.

use raft::eraftpb::{Entry, EntryType};

use super::{Append, ReplicaCore};

impl ReplicaCore {
    /// Whether the commit index covers everything that earlier leaders have committed.
    pub(crate) fn knows_all_commits(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    /// Returns an append that records the commit index, if the log is idle and the recorded commit index is out of
    /// date. Returns at most one append per tick.
    pub(super) fn commit_note(&mut self) -> Option<Append> {
        let is_idle = self.persisted >= self.appended && !self.node.has_ready();
        if !is_idle || !std::mem::take(&mut self.note_due) || self.committed() <= self.noted {
            return None;
        }
        self.noted = self.committed();
        Some(Append {
            // Reuse the last sequence number, so that this append reports no new progress.
            number: self.appended,
            reset: None,
            entries: Vec::new(),
            hard_state: Some(self.node.raft.hard_state()),
            sync: false,
            messages: Vec::new(),
        })
    }

    /// Releases committed entries to be applied, up to the first membership change. That entry and all later ones wait
    /// until their commit index is durable. Otherwise, after a member's removal, all remaining members could restart
    /// without knowing that the removal was committed, and the removed member would no longer be there to tell them.
    pub(super) fn hold_changes(&mut self, number: u64, mut committed: Vec<Entry>, free: &mut Vec<Entry>) {
        if self.committed.is_empty() {
            let held = committed.iter().position(changes_cell).unwrap_or(committed.len());
            free.extend(committed.drain(..held));
        }
        if !committed.is_empty() {
            self.committed.push_back((number, committed));
        }
    }

    /// Takes the entries that `hold_changes` delayed and whose commit index is now durable.
    pub(super) fn durably_committed(&mut self) -> Vec<Entry> {
        let mut committed = Vec::new();
        while let Some((_, entries)) = self.committed.pop_front_if(|(number, _)| *number <= self.persisted) {
            committed.extend(entries);
        }
        committed
    }
}

/// Whether an entry changes the cell's configuration.
pub(super) fn changes_cell(entry: &Entry) -> bool {
    entry.entry_type() != EntryType::EntryNormal
}
