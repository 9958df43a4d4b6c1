//! Preserves the delete summary across restarts and merges into the base.
//!
//! The summary is stored in the same batch as each compaction, so it includes every delete that a merge into the base
//! may drop. Startup adds the deletes that are still in the log. Older releases ignore the summary's row and may
//! advance the merge point without updating the row. The row therefore records its history ID and revision, which show
//! whether it is out of date.

use std::time::SystemTime;

use prost::Message as _;
use tailwater_api::tail as wire;
use tailwater_model::{DeleteSummary, Fact, HistoryId, Revision};

use super::engine::{Engine, Family};
use super::{EventLog, LogState, StorageError, WriteBatch, format};

/// A generation's summary.
pub(super) struct Deletes {
    pub(super) summary: DeleteSummary,
    /// Whether the next write must store the summary, because it couldn't be reconstructed at startup.
    is_unsaved: bool,
}

impl Deletes {
    /// Reads the stored summary. The caller must add the deletes above the merge point.
    pub(super) fn load(engine: &Engine, state: &LogState, now: SystemTime) -> Result<Self, StorageError> {
        let stored = engine.get(Family::State, format::DELETES_KEY)?;
        let stored = stored.map(|value| format::unsealed(format::DELETES_KEY, value)).transpose()?;
        let stored = stored.and_then(|value| wire::StoredDeletes::decode(value).ok());
        let is_reused = match &stored {
            Some(stored) => HistoryId(stored.history_id) != state.history,
            // A store that has data but no summary was either restored to a revision that may be in use, or used by an
            // older release, which may have done the same. Assume that revisions are being reused.
            None => state.revision > Revision(1),
        };
        let (known, summary) = stored.map_or((Revision(0), None), |it| (Revision(it.revision), it.summary));
        let mut summary = summary.map(DeleteSummary::from).unwrap_or_default();
        if known < state.merge_point {
            summary.raise_floor(state.compacted);
        }
        if is_reused {
            summary.note_reuse(state.compacted, now);
        }
        summary.note_compaction(state.compacted, now);
        Ok(Self { summary, is_unsaved: is_reused })
    }

    /// Records a batch that follows `before`. Returns the summary's row if it must be stored with this batch.
    pub(super) fn note(&mut self, before: &LogState, batch: &WriteBatch) -> Option<Vec<u8>> {
        self.summary.note(&batch.events);
        self.is_unsaved |= self.summary.end_reuse(before.revision, SystemTime::now);
        let after = &batch.log_state;
        if !std::mem::take(&mut self.is_unsaved)
            && (before.compacted, before.history) == (after.compacted, after.history)
        {
            return None;
        }
        self.summary.note_compaction(after.compacted, SystemTime::now());
        Some(row(&stored(&self.summary, after)))
    }
}

impl EventLog {
    /// Returns the delete summary, which includes all deletes written before this call.
    #[must_use]
    pub fn deletes(&self) -> DeleteSummary {
        self.current().deletes.lock().summary.clone()
    }

    /// Returns the delete summary for another member's copy of this state; see [`super::Staging::add_deletes`].
    #[must_use]
    pub fn copy_deletes(&self) -> wire::StoredDeletes {
        let current = self.current();
        // Read the counters first, so that the summary is at least as recent as they are.
        let state = current.state();
        let summary = current.deletes.lock().summary.clone();
        stored(&summary, &state)
    }

    /// See [`DeleteSummary::reuse_fact`].
    #[must_use]
    pub fn reuse_fact(&self) -> Option<Fact> {
        let current = self.current();
        let compacted = current.state().compacted;
        current.deletes.lock().summary.reuse_fact(compacted)
    }

    /// Records that revisions already seen by clients may now be reused for other events. The next write persists this.
    pub fn note_reused_revisions(&self) {
        let current = self.current();
        let compacted = current.state().compacted;
        let mut deletes = current.deletes.lock();
        deletes.summary.note_reuse(compacted, SystemTime::now());
        deletes.is_unsaved = true;
    }
}

/// Converts a summary to its stored form. The summary must include all deletes up to `state`.
pub(super) fn stored(summary: &DeleteSummary, state: &LogState) -> wire::StoredDeletes {
    wire::StoredDeletes { history_id: state.history.0, revision: state.revision.0, summary: Some(summary.into()) }
}

/// Returns the value of the summary's row.
pub(super) fn row(stored: &wire::StoredDeletes) -> Vec<u8> {
    format::sealed(format::DELETES_KEY, stored.encode_to_vec())
}

#[cfg(test)]
mod tests;
