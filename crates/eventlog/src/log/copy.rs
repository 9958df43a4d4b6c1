//! Copies all data at or above the compacted revision, in its stored form, to a member that has fallen too far behind.
//!
//! A copy has three parts, read in this order: `base` at the merge point p, which stays fixed while `base` is read; the
//! `log` above p, which keeps growing; and the state machine's own state and counters as of one applied position. The
//! receiver ([`super::Staging`]) drops the events above that position's revision. Rows are identical on all members, so
//! an interrupted copy of the log can resume from another source. So can a copy of `base`, if that source has the same
//! merge point.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use tailwater_model::{HistoryId, Revision};

use super::engine::Family;
use super::{EventLog, Generation, LogState, MergeHold, StorageError, format};

/// Identifies the version of the `base` column family that a copy is made from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyPoint {
    /// The source's history ID.
    pub history: HistoryId,
    /// The `base` column family holds the versions that are live at this revision, though it may lack some (see
    /// `compacted`). The log starts above this revision.
    pub merge_point: Revision,
    /// The `base` column family may lack versions that were superseded at or below this revision. So a copy that uses
    /// these `base` rows must be compacted to at least this revision when it is finished.
    pub compacted: Revision,
}

impl CopyPoint {
    /// Whether both points have the same history and merge point.
    pub(super) fn is_at(self, other: Self) -> bool {
        (self.history, self.merge_point) == (other.history, other.merge_point)
    }
}

/// A chunk of log rows for a copy.
#[derive(Clone, Debug, Default)]
pub struct LogCopy {
    /// Rows in (revision, sub) order, starting right after the requested (revision, sub), with no gaps.
    pub rows: Vec<Bytes>,
    /// Once these rows are added, all records up to this revision are complete.
    pub complete: Revision,
    /// Whether the chunk reaches the current end of the log.
    pub is_end: bool,
}

/// A row of the state machine's own state in stored form, including the value's checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateRow {
    /// The key in the column family.
    pub key: Bytes,
    /// The stored value.
    pub value: Bytes,
}

/// Why a source can't continue a copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// Rows that the copy still needs were merged into the base, or the history has changed. Restart the copy from this
    /// point.
    #[error("the copy must restart: the source has compacted data that the copy still needs, or its history has changed \
         (now compacted to revision {}, history ID {:x})", .0.merge_point, .0.history.0)]
    Moved(CopyPoint),
    /// A storage error occurred.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl EventLog {
    /// Starts a copy and returns a guard that keeps the merge point from moving. Merging into the base pauses for
    /// `lifetime`, which [`MergeHold::renew`] can extend.
    #[must_use]
    pub fn copy_begin(&self, lifetime: Duration) -> MergeHold {
        let current = self.current();
        // Wait for a running merge step to finish.
        let _no_fold = current.merging.lock();
        let state = current.state();
        MergeHold::new(&self.home.holds, point_of(&state), lifetime)
    }

    /// Returns about `bytes_max` bytes of `base` rows, starting after the key `after`. Returns no rows at the end.
    ///
    /// # Errors
    /// [`CopyError::Moved`] if the `base` column family is no longer the version that `point` identifies.
    pub fn copy_base(
        &self,
        point: CopyPoint,
        after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, CopyError> {
        let current = self.current();
        // The smallest key that is greater than `after`.
        let start = after.map(|key| [key.as_ref(), &[0]].concat()).unwrap_or_default();
        let mut scan = current.engine.rows(Family::Base, &start, None);
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some((key, row)) = scan.next_row()?
        {
            format::read_base_row(&key, row.clone())?;
            bytes += row.len();
            rows.push(row);
        }
        // After reading the rows, check that the merge point hasn't moved, and that no rows were removed that must
        // still be readable at the copy's compacted revision.
        let now = stored_point(&current)?;
        if now.is_at(point) && current.cleared() <= point.compacted { Ok(rows) } else { Err(CopyError::Moved(now)) }
    }

    /// Returns about `bytes_max` bytes of the log rows that follow `after`. A sub-revision of `u32::MAX` skips that
    /// whole record.
    ///
    /// # Errors
    /// [`CopyError::Moved`] if the next row was merged into the base or the history ID differs.
    pub fn copy_log(&self, history: HistoryId, after: (Revision, u32), bytes_max: usize) -> Result<LogCopy, CopyError> {
        let current = self.current();
        // Read the revision first, so that the scan sees every record up to it.
        let reached = current.state().revision;
        let start = after.1.checked_add(1).map_or((after.0.next(), 0), |sub| (after.0, sub));
        let mut scan = current.scan(start, Revision(i64::MAX - 1));
        let mut copy = LogCopy { is_end: true, ..LogCopy::default() };
        let mut bytes = 0;
        let mut last = after;
        while copy.is_end
            && let Some((place, row)) = scan.next_row()?
        {
            if !format::follows(last, place, &row) {
                return Err(CopyError::Moved(point_of(&current.state())));
            }
            format::read_log_row(place.0, place.1, row.clone())?;
            bytes += row.len();
            copy.rows.push(row);
            last = place;
            copy.is_end = bytes < bytes_max;
        }
        // Batches are atomic, so the log always ends with a complete record. A chunk that stops earlier may end
        // mid-record.
        copy.complete = if copy.is_end { last.0.max(reached) } else { Revision(last.0.0 - 1) };
        let now = stored_point(&current)?;
        let is_there = now.merge_point < start.0;
        if now.history == history && is_there { Ok(copy) } else { Err(CopyError::Moved(now)) }
    }

    /// Passes the state machine's own state, as of one applied position, to `each` in chunks of about `bytes_max`
    /// bytes. Each chunk comes with the counters at that position. Calls `each` at least once, and stops if it returns
    /// `Break`.
    ///
    /// # Errors
    /// Fails if a storage error occurs or a value is corrupt.
    pub fn copy_state(
        &self,
        bytes_max: usize,
        mut each: impl FnMut(&LogState, Vec<StateRow>) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let current = self.current();
        // The iterator sees one snapshot of this column family, which also holds the counters.
        let mut scan = current.engine.rows(Family::State, &[], None);
        let mut state = LogState { revision: Revision(1), ..LogState::default() };
        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some((key, value)) = scan.next_row()? {
            let content = format::unsealed(&key, value.clone())?;
            match key.as_ref() {
                format::NUMBERS_KEY => {
                    state = LogState { merge_point: state.merge_point, ..format::decode_numbers(&content)? };
                }
                format::MERGE_POINT_KEY => state.merge_point = format::decode_merge_point(&content)?,
                // The counters sort before all keys with this prefix, so they have already been read.
                own if own.starts_with(format::STATE_PREFIX) => {
                    bytes += key.len() + value.len();
                    rows.push(StateRow { key, value });
                }
                _ => {}
            }
            if bytes >= bytes_max {
                bytes = 0;
                if each(&state, std::mem::take(&mut rows)).is_break() {
                    return Ok(());
                }
            }
        }
        // This is the last chunk, so a break makes no difference.
        let _ = each(&state, rows);
        Ok(())
    }
}

pub(super) fn point_of(state: &LogState) -> CopyPoint {
    CopyPoint { history: state.history, merge_point: state.merge_point, compacted: state.compacted }
}

/// Reads the current copy point from RocksDB, to validate rows that were just read. The merge point in memory may be
/// stale, because it is updated only after a merge step's batch is written.
pub(super) fn stored_point(generation: &Generation) -> Result<CopyPoint, StorageError> {
    let merge_point = match generation.engine.get(Family::State, format::MERGE_POINT_KEY)? {
        Some(value) => format::decode_merge_point(&format::unsealed(format::MERGE_POINT_KEY, value)?)?,
        None => Revision(0),
    };
    Ok(CopyPoint { merge_point, ..point_of(&generation.state()) })
}

#[cfg(test)]
mod tests;
