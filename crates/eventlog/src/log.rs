//! The data on disk, stored in one RocksDB instance with its write-ahead log disabled.
//!
//! Column families:
//! * `log`: (revision, sub), both big-endian → the event's row. Holds every event above the merge point. Readers ignore
//!   older rows, which remain until their files are deleted.
//! * `base`: user key → the row of the version live at the merge point, unless the record at the compacted revision
//!   supersedes it.
//! * `heads`: user key → the `base` row without its value. Read at startup.
//! * `state`: the state machine's own keys (leases, members, alarms, …) and the fields of [`LogState`]. Each value has
//!   a checksum. `log/format.rs` describes the encoding.
//!
//! Each call writes one batch, and all column families are flushed atomically. After a crash, the stored applied
//! position therefore matches the stored events and state exactly. The raft log replays the rest.
//!
//! Each part of the state has one writer. [`EventLog::merge_step`] writes the merge point, `base` and `heads`;
//! [`EventLog::write`] (the apply thread) writes everything else. A merge into the base moves the merge point and
//! updates `base` and `heads` in one batch. The merged log rows are deleted later, so a reader that checks `log` first
//! and then `base` misses nothing.
//!
//! Live keys are read in key order through the key index, whose tree is shared with the apply thread. A reader takes a
//! snapshot of the tree (one reference) and reads the rows by (revision, sub). While a snapshot is held, writers have
//! to copy the tree nodes that they change; otherwise they pay nothing.
//!
//! Each RocksDB directory is a *generation* of the state. A member that is too far behind copies another member's state
//! into the next generation ([`Staging`]) and switches to it ([`EventLog::replace`]). Reads in progress finish on the
//! old generation. `log/generations.rs` describes the directories.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use bytes::Bytes;
use tailwater_model::{Event, HistoryId, KeyRange, LiveChunk, Position, Revision, StorageError, Term};

use crate::KeyIndex;

mod backup;
mod base;
mod bulk;
mod copy;
mod deleted_files;
mod deletes;
mod engine;
mod files;
mod format;
mod found;
pub mod fuzzing;
mod generation;
mod generations;
mod hash;
mod hold;
mod live;
mod local_rows;
mod merge;
mod open;
mod open_files;
mod pace;
mod rebuild;
mod scan;
mod space;
mod sparse;
mod staging;
mod transfer;
mod usage;

pub use backup::{Backup, BackupConfig, BackupEvents};
pub use copy::{CopyError, CopyPoint, LogCopy, StateRow};
use engine::Family;
pub use found::{Founder, RestoredPut};
pub(crate) use generation::Generation;
use generations::Home;
pub use generations::Installed;
pub use hash::{HashError, StoreHash};
pub use hold::MergeHold;
pub use open_files::storage_files_max;
pub(crate) use scan::Scan;
pub use space::Space;
pub(crate) use sparse::Places;
pub use staging::{CopyStep, Staged, Staging};
pub(crate) use transfer::LiveRevisions;

/// Bytes reserved in a write batch for a row's key, metadata, checksum and lengths.
const ROW_EXTRA_BYTES: usize = 48;

/// Storage settings.
#[derive(Clone, Debug)]
pub struct EventLogConfig {
    /// The RocksDB directory, created if missing. Later generations are sibling directories with a numeric suffix.
    pub path: PathBuf,
    /// Memtable size that triggers a flush, in bytes.
    pub memtable_bytes: usize,
    /// Size of the block cache, in bytes.
    pub block_cache_bytes: usize,
}

/// The counters that describe the stored state. They are stored with it, never derived from rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// This history's random ID; 0 before bootstrap.
    pub history: HistoryId,
    /// The newest revision; 1 in a fresh store.
    pub revision: Revision,
    /// The oldest readable revision; 0 before the first compaction.
    pub compacted: Revision,
    /// The merge point. All events at or below this revision have been merged into the `base` column family. After the
    /// first compaction, `merge_point < compacted`. However, `merge_point == compacted` in a restored store that lacks
    /// the record at the compacted revision.
    pub merge_point: Revision,
    /// The applied raft index.
    pub applied: Position,
    /// Term of the entry at `applied`.
    pub applied_term: Term,
}

/// The writes of one apply step, stored atomically.
#[derive(Debug, Default)]
pub struct WriteBatch {
    /// New events, in order.
    pub events: Vec<Arc<Event>>,
    /// Changes to the state machine's own state. `None` deletes the key.
    pub state: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The counters after this batch. `merge_point` is ignored, since only merging into the base changes it.
    pub log_state: LogState,
}

/// The progress of merging into the base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeProgress {
    /// More events remain to be merged. Call again.
    More,
    /// The state is being copied, so the `base` column family must not change. Call again later.
    Held,
    /// Merging has caught up: `merge_point == compacted - 1`.
    Done,
}

/// A handle to the stored state, shared by all clones. One thread writes, any thread may read, and one thread flushes
/// and merges into the base.
#[derive(Clone)]
pub struct EventLog {
    /// The generation in use; only [`EventLog::replace`] changes it.
    current: Arc<ArcSwap<Generation>>,
    home: Arc<Home>,
}

impl EventLog {
    /// Opens or creates the log, checks its format, and builds the key index from the stored rows.
    ///
    /// # Errors
    /// Returns a [`StorageError`] if the store can't be opened or read. For corrupt data, the error names the file,
    /// offset and reason.
    pub fn open(config: &EventLogConfig) -> Result<(Self, KeyIndex), StorageError> {
        open::open(config)
    }

    /// Returns the counters as of the last write.
    #[must_use]
    pub fn state(&self) -> LogState {
        self.current.load().state()
    }

    /// If a read of stored data has failed, returns the reason. Other reads may still succeed, but the disk can no
    /// longer be trusted.
    #[must_use]
    pub fn unreadable(&self) -> Option<String> {
        self.current.load().engine.unreadable().map(str::to_owned)
    }

    /// Writes a batch. On return, the batch is visible to readers, but it is durable only after a flush. Until then,
    /// the raft log holds its contents.
    ///
    /// # Errors
    /// Fails if a storage error occurs. No part of the batch is visible.
    ///
    /// # Panics
    /// Panics if the batch violates revision order or decreases a counter.
    pub fn write(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        let current = self.current.load();
        let before = current.state();
        check_batch(&before, batch);
        let engine = &current.engine;
        let bytes: usize = batch.events.iter().map(|event| event.bytes().len() + ROW_EXTRA_BYTES).sum();
        let mut rows = rocksdb::WriteBatch::with_capacity_bytes(bytes + 2 * ROW_EXTRA_BYTES);
        let log = engine.family(Family::Log);
        let mut row = Vec::new();
        let stored = *current.last_record.lock();
        let mut last = stored.unwrap_or(before.revision);
        let mut has_jumps = stored.is_some();
        for event in &batch.events {
            event.write_row_after(last, &mut row);
            rows.put_cf(log, format::log_key(event.revision(), event.sub()), &row);
            has_jumps |= last.next() < event.revision();
            last = event.revision();
        }
        let last_record = (has_jumps || last < batch.log_state.revision).then_some(last);
        if last_record != stored {
            let value = format::sealed(format::LAST_RECORD_KEY, format::encode_revision(last));
            rows.put_cf(engine.family(Family::State), format::LAST_RECORD_KEY, value);
        }
        for (key, value) in &batch.state {
            let key = format::state_key(key);
            match value {
                Some(value) => {
                    let value = format::sealed(&key, value.clone());
                    rows.put_cf(engine.family(Family::State), &key, value);
                }
                None => rows.delete_cf(engine.family(Family::State), &key),
            }
        }
        if let Some(deletes) = current.deletes.lock().note(&before, batch) {
            rows.put_cf(engine.family(Family::State), format::DELETES_KEY, deletes);
        }
        let numbers = format::sealed(format::NUMBERS_KEY, format::encode_numbers(&batch.log_state));
        rows.put_cf(engine.family(Family::State), format::NUMBERS_KEY, numbers);
        let growth = space::state_growth(engine, &batch.state)?;
        engine.write(rows)?;
        current.sizes.grow_state(growth);
        metrics::counter!(crate::metrics::ROWS_WRITTEN).increment(batch.events.len() as u64);
        *current.last_record.lock() = last_record;
        let mut state = current.state.lock();
        *state = LogState { merge_point: state.merge_point, ..batch.log_state };
        Ok(())
    }

    /// Returns the event of `key` at (revision, sub). Looks in the `log` column family first, then in `base`, which has
    /// the event if it was merged there and is still live at the merge point.
    ///
    /// # Errors
    /// Fails if a storage error occurs or the row is corrupt.
    pub fn event(&self, key: &[u8], revision: Revision, sub: u32) -> Result<Option<Arc<Event>>, StorageError> {
        self.current.load().event(key, revision, sub)
    }

    /// Like [`EventLog::event`], for many keys in ascending order. Leaves out those that aren't stored.
    ///
    /// # Errors
    /// Fails if a storage error occurs or a row is corrupt.
    pub fn events(&self, keys: &[&crate::KeyMeta]) -> Result<Vec<Arc<Event>>, StorageError> {
        live::read_keys(&self.current.load(), keys)
    }

    /// Returns about `bytes_max` bytes of live keys in `range`, starting after `resume_after`, as of the time of the
    /// call or later. A transfer takes its start revision from `state()` on the first call. A reader is ready once it
    /// has followed the tail past the highest revision seen during the transfer.
    ///
    /// If `unread_bytes_min` is set, a key's initial value is omitted if it is at least that many bytes long
    /// ([`Event::is_whole`]). A large store also omits values of that size if they haven't changed since the last
    /// compaction.
    ///
    /// # Errors
    /// Fails if a storage error occurs or a row is corrupt.
    pub fn live(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
        unread_bytes_min: Option<usize>,
    ) -> Result<LiveChunk, StorageError> {
        let log = self.current.load();
        let omitted = unread_bytes_min.map(|min| live::Omitted::of(&log, min));
        live::read(&log, range, resume_after, .., bytes_max, omitted)
    }

    /// Like [`EventLog::live`], but omits all values of at least `bytes_min` bytes.
    pub(crate) fn live_keys(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
        bytes_min: usize,
    ) -> Result<LiveChunk, StorageError> {
        let omitted = live::Omitted { bytes_min, changed_until: Revision(i64::MAX) };
        live::read(&self.current.load(), range, resume_after, .., bytes_max, Some(omitted))
    }

    /// Returns a value from the state machine's own state.
    ///
    /// # Errors
    /// Fails if a storage error occurs or the value is corrupt.
    pub fn state_get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let key = format::state_key(key);
        let value = self.current.load().engine.get(Family::State, &key)?;
        value.map(|value| format::unsealed(&key, value)).transpose()
    }

    /// Returns the entries of the state machine's own state whose key starts with `prefix`, in key order.
    ///
    /// # Errors
    /// Fails if a storage error occurs or a value is corrupt.
    pub fn state_scan(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        self.state_page(prefix, prefix, usize::MAX)
    }

    /// Like [`EventLog::state_scan`], but begins at the key `from`, and stops once it has `bytes_max` bytes.
    ///
    /// # Errors
    /// Fails if a storage error occurs or a value is corrupt.
    pub fn state_page(
        &self,
        prefix: &[u8],
        from: &[u8],
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let first = format::state_key(from.max(prefix));
        let prefix = format::state_key(prefix);
        let mut found = Vec::new();
        let mut bytes = 0;
        let current = self.current.load();
        let mut rows = current.engine.rows(Family::State, &first, None);
        while let Some((key, value)) = rows.next_row()? {
            if !key.starts_with(&prefix) || bytes >= bytes_max {
                break;
            }
            bytes += key.len() + value.len();
            let value = format::unsealed(&key, value)?;
            found.push((key.slice(format::STATE_PREFIX.len()..), value));
        }
        Ok(found)
    }

    /// Merges about `events_max` more events below `LogState::compacted` into the `base` column family. The same write
    /// batch moves the merge point. Resumes automatically after a crash. A record is never split, even if it has more
    /// than `events_max` events.
    ///
    /// # Errors
    /// Fails if a storage error occurs or a row is corrupt.
    pub fn merge_step(&self, events_max: usize) -> Result<MergeProgress, StorageError> {
        let current = self.current();
        merge::step(&current, &mut current.merging.lock(), &self.home.holds, events_max)
    }

    /// Like [`EventLog::merge_step`], but returns [`MergeProgress::Held`] instead of waiting for a hash, or of adding to
    /// RocksDB's backlog.
    ///
    /// # Errors
    /// See [`EventLog::merge_step`].
    pub fn try_merge_step(&self, events_max: usize) -> Result<MergeProgress, StorageError> {
        let current = self.current();
        match current.merging.try_lock().filter(|_| !current.engine.is_base_behind()) {
            Some(mut merging) => merge::step(&current, &mut merging, &self.home.holds, events_max),
            None => Ok(MergeProgress::Held),
        }
    }

    /// Whether merging into the base should pause because RocksDB is behind on merging the base's files. The threshold
    /// is far below the point where RocksDB slows down every write.
    #[must_use]
    pub fn is_merging_behind(&self) -> bool {
        self.current.load().engine.is_base_behind()
    }

    /// Makes everything written so far durable. Returns the applied position that is now durable; the raft log may be
    /// trimmed up to that position.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn flush(&self) -> Result<Position, StorageError> {
        let current = self.current();
        let _one_at_a_time = current.flushing.lock();
        // Read the counters first, so that the flush covers at least this state.
        let flushed = current.state();
        let begin = Instant::now();
        local_rows::write_allowance(&current, flushed.applied)?;
        current.engine.flush()?;
        let took = begin.elapsed();
        metrics::histogram!(crate::metrics::FLUSH_SECONDS).record(took);
        metrics::histogram!(crate::metrics::SAVE_SECONDS).record(took);
        files::write_flushed(current.path(), &flushed)?;
        // Drop files only after the flush. Otherwise a crash could move the merge point back below rows whose files
        // have already been deleted.
        current.engine.drop_log_to(flushed.merge_point)?;
        Ok(flushed.applied)
    }

    /// The bytes written since the last flush, which are still in memtables.
    #[must_use]
    pub fn unflushed_bytes(&self) -> usize {
        let bytes = self.current.load().engine.memtable_bytes();
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Returns the current generation. A multi-step read must use the same generation throughout.
    pub(crate) fn current(&self) -> Arc<Generation> {
        self.current.load_full()
    }
}

/// Gives RocksDB's flush and compaction threads a lower priority than latency-sensitive threads; see
/// [`tailwater_model::Background`]. All databases in the process share these threads. Call this before opening any
/// database.
///
/// # Errors
/// Fails if the RocksDB environment can't be created.
pub fn prioritize_background() -> Result<(), StorageError> {
    engine::prioritize_background()
}

/// All higher layers rely on revision order, so a batch that violates it stops the member.
fn check_batch(before: &LogState, batch: &WriteBatch) {
    let after = &batch.log_state;
    assert!(
        after.revision >= before.revision && after.compacted >= before.compacted && after.applied >= before.applied,
        "a counter decreased: {before:?} then {after:?}"
    );
    assert!(after.compacted <= after.revision, "compacted above the newest revision: {after:?}");
    let mut last: Option<(Revision, u32)> = None;
    for event in &batch.events {
        let next = (event.revision(), event.sub());
        let fits = match last {
            None => next.0 > before.revision && next.1 == 0,
            Some((revision, sub)) => next == (revision, sub + 1) || next.0 > revision && next.1 == 0,
        };
        assert!(fits, "event {next:?} after {last:?} in a store at revision {}", before.revision);
        last = Some(next);
    }
    assert!(last.is_none_or(|(revision, _)| revision <= after.revision), "events end at {last:?}, above {after:?}");
}

#[cfg(test)]
pub(crate) mod tests;
