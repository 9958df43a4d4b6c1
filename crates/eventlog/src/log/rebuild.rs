//! Replaces the whole store with one built from other events, while the member is running. A mirror does this after
//! copying its source.

use std::time::SystemTime;

use tailwater_model::{DeleteSummary, Revision};

use super::generations::{self, Marker};
use super::{EventLog, Founder, LogState, Staged, StorageError, files};
use crate::KeyIndex;

impl EventLog {
    /// Builds the next generation from the events that `fill` adds and the state machine's `rows`, switches to it, and
    /// returns its key index. Must be called by the apply thread. The switch is durable on return; a crash before it
    /// leaves the old store.
    ///
    /// # Errors
    /// Fails if a storage error occurs, `fill` fails, or the events don't match `numbers`. The member must then stop.
    ///
    /// # Panics
    /// Panics unless `numbers` has a new history ID and a later position. Readers rely on the ID to notice the switch.
    pub fn rebuild(
        &self,
        numbers: LogState,
        rows: &[(Vec<u8>, Vec<u8>)],
        fill: impl FnOnce(&mut Founder) -> Result<(), StorageError>,
    ) -> Result<KeyIndex, StorageError> {
        let before = self.state();
        assert!(numbers.history != before.history && numbers.applied > before.applied, "{before:?} then {numbers:?}");
        // Remove anything left over from an interrupted rebuild. This fails if another member's state is being copied.
        self.discard_staging().ok();
        // Holding the marker's lock keeps a new copy from choosing the same directory.
        let mut marker = self.home.marker.lock();
        let number = generations::number_above_copies(&self.home.config.path, marker.number)?;
        let config = generations::config_of(&self.home.config, number);
        generations::create_disposable(&config.path).map_err(|error| files::failed(&config.path, &error))?;
        let mut founder = Founder::in_directory(config, numbers.merge_point)?;
        let deletes = founder.deletes.insert(DeleteSummary::default());
        if before.revision > Revision(1) {
            deletes.note_reuse(numbers.compacted, SystemTime::now());
        }
        fill(&mut founder)?;
        let (generation, index) = founder.complete(numbers, rows)?;
        let next = Marker { number, ..*marker };
        self.switch(&mut marker, next, generation)?;
        Ok(index)
    }

    /// Whether the store was rebuilt after this copy began. If so, the copy can no longer replace the store.
    #[must_use]
    pub fn has_overtaken(&self, staged: &Staged) -> bool {
        staged.number() < self.home.marker.lock().number
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::{HistoryId, LeaseId, Position};

    use super::*;
    use crate::{EventLogConfig, RestoredPut};

    fn rebuild(log: &EventLog, history: u64, revision: i64) -> Result<KeyIndex, StorageError> {
        let (history, applied, revision) = (HistoryId(history), Position(history), Revision(revision));
        let numbers =
            LogState { history, revision, compacted: revision, merge_point: revision, applied, ..LogState::default() };
        let put = RestoredPut { key: b"k", value: b"v", create_revision: revision, version: 1, lease: LeaseId(0) };
        log.rebuild(numbers, &[(b"row".to_vec(), b"kept".to_vec())], |founder| founder.put(revision, 0, &put))
    }

    #[test]
    fn a_rebuilt_store_may_be_at_a_lower_revision_and_survives_a_restart() {
        let home = tempfile::tempdir().expect("a directory");
        let config =
            EventLogConfig { path: home.path().join("state"), memtable_bytes: 1 << 20, block_cache_bytes: 1 << 20 };
        let (log, _) = EventLog::open(&config).expect("opened");
        rebuild(&log, 1, 90).expect("rebuilt");
        let interrupted = LogState { history: HistoryId(2), applied: Position(2), ..LogState::default() };
        log.rebuild(interrupted, &[], |_| Err(StorageError::Engine("killed".into()))).expect_err("interrupted");
        assert_eq!(log.state().revision, Revision(90));
        // A copy from another member doesn't block a rebuild.
        let staging = log.staging().expect("staging");
        rebuild(&log, 3, 7).expect("rebuilt");
        drop((staging, log));
        let (log, index) = EventLog::open(&config).expect("reopened");
        assert_eq!((log.state().history, log.state().revision), (HistoryId(3), Revision(7)));
        assert_eq!(index.latest(b"k").map(|key| key.mod_revision), Some(Revision(7)));
        assert_eq!(log.state_get(b"row").expect("read").as_deref(), Some(&b"kept"[..]));
        assert_eq!(std::fs::read_dir(home.path()).expect("listed").count(), 2, "one generation and its marker");
    }
}
