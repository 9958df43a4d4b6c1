//! What a member's own disk says about other members.

use raft::eraftpb::EntryType;

use super::Consensus;
use crate::StartError;
use crate::error::raft_log_error;

/// Maximum total size of the entries in one read, in bytes.
const BATCH_BYTES_MAX: u64 = 4 << 20;

impl Consensus {
    /// Whether the cell has other members, or the log has a change of members that isn't applied yet. Call it before
    /// the threads start.
    ///
    /// # Errors
    /// Fails if the log can't be read.
    pub fn has_other_members(&self) -> Result<bool, StartError> {
        if self.shared.cell.lock().members.len() > 1 {
            return Ok(true);
        }
        let end = self.log.last_index() + 1;
        let mut next = self.log.first_index().max(self.events.state().applied.0 + 1);
        while next < end {
            let entries = self.log.entries(next, end, Some(BATCH_BYTES_MAX)).map_err(raft_log_error)?;
            if entries.iter().any(|entry| entry.entry_type() != EntryType::EntryNormal) {
                return Ok(true);
            }
            next += entries.len() as u64;
        }
        Ok(false)
    }

    /// Whether any member has been removed from the cell, or left behind.
    #[must_use]
    pub fn has_removed_members(&self) -> bool {
        !self.shared.cell.lock().removed.is_empty()
    }
}
