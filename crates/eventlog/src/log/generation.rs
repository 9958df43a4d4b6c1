//! A generation: one open directory of a member's stored state.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use parking_lot::{FairMutex, Mutex};
use tailwater_model::{Event, HistoryPoint, KeyRange, Revision, StateChunk, StateQuery};

use super::deleted_files::DeletedFiles;
use super::deletes::Deletes;
use super::engine::{Engine, Family};
use super::space::Sizes;
use super::sparse::Places;
use super::{LogState, Scan, StorageError, format};
use crate::index::SharedTree;

/// One generation's open files. A multi-step read keeps a reference; the files close when the last one is dropped.
pub(crate) struct Generation {
    pub(super) engine: Engine,
    /// The counters after the last write and the last merge into the base. Locked only to copy them, never during IO.
    pub(super) state: Mutex<LogState>,
    /// The revision of the newest record. `None` if revisions have never jumped in this store.
    pub(super) last_record: Mutex<Option<Revision>>,
    /// The delete summary. It is always at least as recent as `state`.
    pub(super) deletes: Mutex<Deletes>,
    /// The key index's tree; see the documentation of `log.rs`.
    pub(super) tree: SharedTree,
    pub(super) sizes: Sizes,
    pub(super) deleted_files: Mutex<DeletedFiles>,
    /// See [`super::EventLog::allowance`].
    pub(super) allowance: Mutex<Option<u64>>,
    /// Locked during each step of a merge into the base, so that the merge point has a single writer. Holds the last
    /// step's target revision. Once the merge point reaches that revision, no key has a gap in its versions across
    /// `base` and `log`.
    ///
    /// The lock is fair, so that a copy or a hash waits for one step, and not for a whole merge.
    pub(super) merging: FairMutex<Revision>,
    /// The compacted revision at which unreadable rows were last removed from `base`; see [`Generation::cleared`].
    pub(super) cleared: AtomicI64,
    /// Held while all files are being merged.
    pub(super) defragmenting: Mutex<()>,
    /// Held during a flush, so that the `FLUSHED` file has one writer.
    pub(super) flushing: Mutex<()>,
    /// Must be dropped after the engine has closed its files.
    pub(super) directory: Directory,
}

impl Generation {
    /// Returns the directory's path.
    pub(super) fn path(&self) -> &Path {
        &self.directory.path
    }

    /// Returns the counters as of the last write.
    pub(crate) fn state(&self) -> LogState {
        *self.state.lock()
    }

    /// Whether revisions have jumped in this store.
    pub(crate) fn has_jumps(&self) -> bool {
        self.last_record.lock().is_some()
    }

    /// Whether all records above `revision` are still in the log, with none merged into the base. Call this after a
    /// scan, to check that the scan missed nothing.
    pub(crate) fn is_whole_after(&self, revision: Revision) -> Result<bool, StorageError> {
        Ok(super::copy::stored_point(self)?.merge_point <= revision)
    }

    /// Returns the compacted revision at which the `base` column family was last cleaned up, or 0 (unknown) after
    /// startup. Versions superseded at or below this revision may already be missing from `base`, and are all gone once
    /// the merge into the base is done.
    pub(super) fn cleared(&self) -> Revision {
        Revision(self.cleared.load(Ordering::SeqCst))
    }

    /// Returns the keys that were live at an older revision. The caller must check afterwards that the revision has not
    /// been compacted.
    pub(crate) fn state_at(
        &self,
        query: &StateQuery,
        changed_until: Option<Revision>,
    ) -> Result<StateChunk, StorageError> {
        super::live::read_at(self, query, changed_until)
    }

    /// See [`super::sparse::places`].
    pub(crate) fn places(&self, ranges: &[KeyRange], from: HistoryPoint, to: Revision) -> Option<Places> {
        super::sparse::places(self, ranges, from, to)
    }

    /// See [`super::EventLog::event`].
    pub(crate) fn event(&self, key: &[u8], revision: Revision, sub: u32) -> Result<Option<Arc<Event>>, StorageError> {
        // Check the log first: rows move from the log to the base atomically, and never back.
        let engine = &self.engine;
        let is_merged = revision <= self.state().merge_point;
        if !is_merged && let Some(row) = engine.get(Family::Log, &format::log_key(revision, sub))? {
            let event = format::read_log_row(revision, sub, row)?;
            if event.key() != key {
                let found = format::place_of_log(revision, sub);
                return Err(StorageError::Inconsistent(format!("{found} has a different key than the index expects")));
            }
            return Ok(Some(Arc::new(event)));
        }
        let Some(row) = engine.get(Family::Base, key)? else { return Ok(None) };
        let event = format::read_base_row(key, row)?;
        Ok((event.revision() == revision && event.sub() == sub).then(|| Arc::new(event)))
    }

    /// Scans the log rows from `from` through revision `to`.
    pub(crate) fn scan(&self, from: (Revision, u32), to: Revision) -> Scan<'_> {
        Scan::new(&self.engine, from, to)
    }
}

/// A generation's directory. Once replaced, it is removed when its last reader finishes.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) is_replaced: AtomicBool,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, is_replaced: AtomicBool::new(false) }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.is_replaced.load(Ordering::Acquire)
            && let Err(error) = super::generations::remove_if_disposable(&self.path)
        {
            // The next startup will retry the deletion.
            tracing::warn!(path = %self.path.display(), %error, "failed to delete the old state directory");
        }
    }
}
