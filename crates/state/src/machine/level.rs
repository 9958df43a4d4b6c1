//! The format level: a number in the replicated state that indicates which formats every member of the cell can read.
//! New commands and rows are used only after the cell reaches the level that introduced them.
//!
//! | level | introduced |
//! |---|---|
//! | 1 | the formats of the first release |
//! | 2 | the command that raises the level, the table of terms, the revision at which a password was set, the refusal of reads below revision -1 in txns that write, and more than one learner |
//! | 3 | the state and the steps of a mirror |
//! | 4 | the table of cells, floors, and revisions that jump |
//! | 5 | the command that replaces a member, the successors that wait for their promotion, the leader's clock, and the metadata journal |
//! | 6 | auth in a mirror: the step that replaces users and roles, and copies, token secrets and returns with auth enabled |
//! | 7 | quotas, and the owners of leases |
//! | 8 | cells that detach and are replaced or removed, the TTLs of their leases, and the table of cells in the metadata journal |
//! | 9 | ceilings for the exceptions of quotas, and limits on history for all puts |
//! | 10 | moves of key ranges between cells: their steps, and their fields in the table of cells |
//! | 11 | the order in the table of cells, and the step that changes it |
//! | 12 | restores from other clusters, writes that pass quotas, quotas that move between cells, and the reserve for keys with short leases |
//!
//! The leader raises the level once every member supports the next one (`replica/level.rs`), up to [`USUAL_LEVEL`], or
//! to level 9 if the cell has quotas, or to the level at which they were set. A mirror starts at level 3, and a restored or forced cluster at level 4. A cell
//! moves to a higher level when it first uses a feature that requires it.
//! The level never decreases, and a binary refuses to open a state whose level it doesn't
//! support.
//!
//! The table of terms starts at the position where the level became 2. At any given position, it is the same on all
//! members.

use bytes::Bytes;
use tailwater_api::write;
use tailwater_model::StorageError;
use tailwater_model::TermTable;

use super::{Machine, MachineError, encode};
use crate::Answer;

/// The highest format level that this build supports.
pub const FORMAT_LEVEL: u32 = 12;
/// The level that introduced what it takes to restore, move and limit one of many tenants.
pub const TENANTS_LEVEL: u32 = 12;
/// The level that introduced the choice of a weaker order between cells.
pub const ORDER_LEVEL: u32 = 11;
/// The level that introduced moves of key ranges between cells.
pub const MOVES_LEVEL: u32 = 10;
/// From this level onwards, no put can take a prefix past the hard limits (ceilings) of its quota.
pub(super) const CEILINGS_LEVEL: u32 = 9;
/// The level that introduced repairs and archives for multi-cell clusters.
pub const REPAIRS_LEVEL: u32 = 8;
/// The level that introduced quotas.
pub const QUOTAS_LEVEL: u32 = 7;
/// The level that introduced mirrors with auth.
pub const MIRROR_AUTH_LEVEL: u32 = 6;
/// The level that introduced healing, in which a member replaces itself.
pub const HEALING_LEVEL: u32 = 5;
/// The level that introduced the metadata journal, which an archive needs.
pub const JOURNAL_LEVEL: u32 = 5;
/// The level that introduced multi-cell clusters.
pub const CELLS_LEVEL: u32 = 4;

/// The highest level that a cell reaches unless it uses a feature that needs a higher one. As long as the cell stays at
/// this level, it can be rolled back to an older release.
pub const USUAL_LEVEL: u32 = 2;

/// The level that introduced mirrors.
pub(super) const MIRROR_LEVEL: u32 = 3;

/// The level that introduced the table of terms.
const TERMS_LEVEL: u32 = 2;

/// From this level onwards, a txn that writes can't read at a revision below -1. This needs a level because all members
/// must apply a txn in the same way.
pub(super) const NEGATIVE_LEVEL: u32 = 2;

/// From this level onwards, a cell may have more than one learner.
pub(super) const LEARNERS_LEVEL: u32 = 2;

/// The level that introduced the per-user `password_revision`.
pub(super) const PASSWORDS_LEVEL: u32 = 2;

/// Checks the format level of a stored state before any other row is decoded.
///
/// # Errors
/// Fails if a newer release wrote the state at an unsupported level. The message gives the level and the remedy.
pub(super) fn check_supported(rows: &[(Bytes, Bytes)]) -> Result<(), StorageError> {
    let row = rows.iter().find(|(key, _)| key == encode::LEVEL);
    // Skip the format byte.
    let level = row.and_then(|(_, value)| value.get(1..5)?.try_into().ok()).map(u32::from_be_bytes);
    match level {
        Some(level) if level > FORMAT_LEVEL => Err(StorageError::Inconsistent(format!(
            "the data has format level {level}, and this program supports levels up to {FORMAT_LEVEL}: start the newest \
             release that has run in this cluster"
        ))),
        _ => Ok(()),
    }
}

impl Machine {
    /// The cell's format level.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// The level that the cell reaches automatically, once all members support it.
    pub fn due_level(&self) -> u32 {
        if self.tenants.is_empty() { USUAL_LEVEL } else { self.tenants.level.clamp(CEILINGS_LEVEL, FORMAT_LEVEL) }
    }

    /// Raises the level by one. A duplicate proposal changes nothing.
    pub(super) fn raise_level(&mut self, request: &write::RaiseLevel) -> Result<Answer, MachineError> {
        if request.level > FORMAT_LEVEL {
            return Err(MachineError::Unknown);
        }
        if request.level == self.level + 1 {
            self.level = request.level;
            self.store(encode::LEVEL.to_vec(), Some(encode::level(self.level)));
            if self.level == TERMS_LEVEL {
                self.note_term();
            }
            if self.level == CEILINGS_LEVEL {
                // Reset the history counters. The old ones omitted the per-put overhead, and may be far above the new
                // ceilings.
                self.restart_history_up_to(self.state.revision);
            }
            self.store_layout();
        }
        Ok(Answer::Done)
    }

    /// Adds a row to the table of terms, starting at the last applied entry.
    pub(super) fn note_term(&mut self) {
        if self.level < TERMS_LEVEL {
            return;
        }
        let first = self.state.applied;
        let term = self.state.applied_term;
        self.store(encode::term_key(first), Some(encode::number(term.0)));
        if let Some(oldest) = self.terms.begin(first, term) {
            self.store(encode::term_key(oldest), None);
        }
    }

    /// The terms of applied entries; empty before format level 2.
    pub fn terms(&self) -> &TermTable {
        &self.terms
    }
}
