//! Measures the state's disk usage, and reclaims its garbage.
//!
//! The quota counts only data that can't be freed, whatever its files take: the uncompacted versions, whose sizes come
//! from the key index, and the state machine's rows.
//!
//! The remaining rows are *garbage*. RocksDB frees it only where new rows happen to be merged with old ones.
//! [`EventLog::reclaim`] frees all of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Acquire, Ordering::Relaxed};

use tailwater_model::{EventKind, KeyRange, Revision};

use super::engine::{EMPTY_BYTES, Engine, Family};
use super::{EventLog, MergeProgress, StorageError, format};
use crate::index::{IndexBytes, counted_bytes};

/// Leases, users and other metadata count against the quota only to the extent that they exceed this size.
const UNCOUNTED_STATE_BYTES: i64 = 1 << 20;

/// Size measurements for the state, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The size that counts against the quota.
    pub counted: u64,
    /// The size of all files and memtables at the last measurement, including deleted files that aren't freed yet.
    pub on_disk: u64,
    /// The size of their rows before compression, including garbage.
    pub uncompressed: u64,
    /// The bytes dropped by compactions since garbage was last fully reclaimed.
    pub dropped: u64,
}

/// A generation's measured sizes.
#[derive(Default)]
pub(super) struct Sizes {
    index: Arc<IndexBytes>,
    state: AtomicI64,
    /// The size of the files, and that of their rows before compression.
    files: AtomicU64,
    rows: AtomicU64,
    memtables: AtomicU64,
    /// What is left of the [deleted files](super::deleted_files).
    deleted: AtomicU64,
    /// The bytes that had been dropped from the index when all garbage was last freed. It may wrap around.
    freed: AtomicU64,
    /// RocksDB's background errors that the metric already counts.
    errors: AtomicU64,
}

impl Sizes {
    pub(super) fn new(engine: &Engine, index: Arc<IndexBytes>, state_bytes: i64, compacted: Revision) -> Self {
        let sizes = Self { index, state: state_bytes.into(), ..Self::default() };
        sizes.measure(engine);
        if compacted > Revision(0) {
            // We don't know how much garbage the previous process left, so assume the worst.
            sizes.freed.store(sizes.space().uncompressed.wrapping_neg(), Relaxed);
        }
        sizes
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.files.load(Relaxed)
    }

    pub(super) fn set_deleted(&self, bytes: u64) {
        self.deleted.store(bytes, Relaxed);
    }

    pub(super) fn grow_state(&self, bytes: i64) {
        self.state.fetch_add(bytes, Relaxed);
    }

    fn measure(&self, engine: &Engine) {
        // This includes obsolete files that a running read still has open.
        let files = engine.property_sum("rocksdb.total-sst-files-size");
        if self.files.swap(files, Relaxed) != files {
            let rows = [Family::Log, Family::Base, Family::State].map(|family| engine.uncompressed_bytes(family));
            self.rows.store(rows.into_iter().sum::<Option<u64>>().unwrap_or(files), Relaxed);
        }
        // Read last, because RocksDB may also flush on its own.
        self.memtables.store(engine.memtable_bytes_in_use(), Relaxed);
    }

    pub(super) fn space(&self) -> Space {
        // Loading the values in this order ensures that the differences are never negative.
        let freed = self.freed.load(Relaxed);
        let dropped = self.index.dropped.load(Relaxed);
        let added = self.index.added.load(Relaxed);
        let state = u64::try_from(self.state.load(Relaxed) - UNCOUNTED_STATE_BYTES).unwrap_or(0);
        let memtables = self.memtables.load(Relaxed);
        Space {
            counted: EMPTY_BYTES + added.saturating_sub(dropped) + state,
            on_disk: self.files.load(Relaxed) + self.deleted.load(Relaxed) + memtables,
            uncompressed: self.rows.load(Relaxed) + memtables,
            dropped: dropped.wrapping_sub(freed),
        }
    }
}

/// Returns the counted size of one of the state machine's rows, given in its stored form.
pub(super) fn state_row_bytes(key: &[u8], value_bytes: usize) -> i64 {
    i64::try_from(key.len() + value_bytes).expect("a row fits in memory")
}

/// Returns by how many bytes the state machine's rows will grow once `changes` are written.
pub(super) fn state_growth(engine: &Engine, changes: &[(Vec<u8>, Option<Vec<u8>>)]) -> Result<i64, StorageError> {
    let last_changes: BTreeMap<_, _> = changes.iter().map(|(key, value)| (key, value.as_ref())).collect();
    let mut growth = 0;
    for (key, value) in last_changes {
        let key = format::state_key(key);
        growth += value.map_or(0, |value| state_row_bytes(&key, value.len() + format::CHECKSUM_BYTES));
        growth -= engine.get(Family::State, &key)?.map_or(0, |stored| state_row_bytes(&key, stored.len()));
    }
    Ok(growth)
}

impl EventLog {
    /// Returns the state's size measurements. This call is cheap.
    #[must_use]
    pub fn space(&self) -> Space {
        self.current.load().sizes.space()
    }

    /// Returns the bytes that count against the quota, and how many of them are in use. The two are equal, because
    /// garbage isn't counted. This call is cheap.
    #[must_use]
    pub fn disk_bytes(&self) -> (u64, u64) {
        let counted = self.space().counted;
        (counted, counted)
    }

    /// Measures the files' size. Waits for any flush in progress, whose rows would otherwise be counted twice.
    pub fn measure_disk(&self) {
        let current = self.current();
        let _no_flush = current.flushing.lock();
        current.sizes.measure(&current.engine);
        metrics::gauge!(crate::metrics::DISK_BYTES).set(crate::metrics::gauge(current.sizes.space().on_disk));
        let errors = current.engine.background_errors();
        let new_errors = errors.saturating_sub(current.sizes.errors.swap(errors, Relaxed));
        metrics::counter!(crate::metrics::BACKGROUND_ERRORS).increment(new_errors);
    }

    /// Whether RocksDB delays or stops writes until its background work has caught up.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.current.load().engine.is_stalled()
    }

    /// Sets how much more disk space the store may use. With more room, it merges its files less often.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn set_room(&self, free_bytes: u64) -> Result<(), StorageError> {
        self.current().engine.fit_levels(free_bytes)
    }

    /// Counts the versions of `key` that haven't been compacted away.
    #[must_use]
    pub fn count_versions(&self, key: &[u8]) -> usize {
        let current = self.current.load();
        let tree = current.tree.lock();
        tree.get(key).map_or(0, |history| history.between((Revision(0), 0), Revision(i64::MAX)).count())
    }

    /// Returns what the uncompacted deletes in `range` count, once its live keys are deleted too. Visits each key.
    #[must_use]
    pub fn delete_bytes(&self, range: &KeyRange) -> u64 {
        let tree = self.current().tree.lock().clone();
        let of_keys = tree.range(range).map(|(key, history, is_live)| {
            let versions = history.between((Revision(0), 0), Revision(i64::MAX));
            let deletes = versions.filter(|version| version.kind() == EventKind::Delete).count() as u64;
            (deletes + u64::from(is_live)) * counted_bytes(key.to_vec().len(), 0)
        });
        of_keys.sum()
    }

    /// Returns a number that changes each time [`Space::counted`] has dropped all that a compaction frees.
    #[must_use]
    pub fn finished_compactions(&self) -> u64 {
        self.current.load().sizes.index.compactions.load(Acquire)
    }

    /// Frees the garbage left by merging into the base, starting with what is cheapest to free, for as long as
    /// `is_worthwhile` returns `true`.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn reclaim(&self, is_worthwhile: impl Fn(Space) -> bool) -> Result<(), StorageError> {
        let current = self.current();
        let dropped = current.sizes.index.dropped.load(Relaxed);
        let merged = format::log_key(current.state().merge_point, u32::MAX);
        let is_done = || {
            self.measure_disk();
            !is_worthwhile(self.space())
        };
        // This deletes most of the log's files below the merge point.
        self.flush()?;
        if is_done() {
            return Ok(());
        }
        current.engine.rewrite_log_to(&merged)?;
        if is_done() {
            return Ok(());
        }
        for family in [Family::Base, Family::Heads, Family::State] {
            current.engine.merge_files(family)?;
        }
        current.sizes.freed.store(dropped, Relaxed);
        self.measure_disk();
        Ok(())
    }

    /// Makes a running [`EventLog::reclaim`] return soon. Call this after the last flush, because later ones fail.
    pub fn cancel_file_merges(&self) {
        self.current().engine.cancel_file_merges();
    }

    /// Merges all compacted events into the base, and then merges all files to reclaim the space of obsolete data.
    /// Blocks until done, which may take a long time; reads and writes continue meanwhile. Only one call runs at a
    /// time. If the state is being copied, the `base` rows that the copy reads are kept.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn defragment(&self) -> Result<(), StorageError> {
        let current = self.current();
        let _one_at_a_time = current.defragmenting.lock();
        if super::merge::all(self)? == MergeProgress::Held {
            tracing::warn!("a backup or copy is running, so this defragmentation keeps the values that it may read");
        }
        self.flush()?;
        current.engine.pace.unlimited(|| current.engine.rewrite_all_files())?;
        self.request_purge();
        self.measure_disk();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use crate::log::tests::{Writer, check, config, crash_copy};

    const VALUE_BYTES: u64 = 50_000;

    fn put_all(writer: &mut Writer, keys: &[String]) {
        for key in keys {
            let value: String = (0..VALUE_BYTES).map(|_| rand::random_range('!'..='~')).collect();
            writer.record(&[(key, Some(&value))], None);
        }
    }

    fn compact(writer: &mut Writer) {
        writer.record(&[], Some(writer.log.state().revision.0));
        while writer.log.merge_step(10).unwrap() == MergeProgress::More {}
        writer.log.flush().unwrap();
        writer.log.measure_disk();
    }

    #[test]
    fn garbage_never_counts_and_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        let keys: Vec<_> = (0..40).map(|number| format!("key/{number}")).collect();
        let values = |log: &EventLog| log.space().counted / VALUE_BYTES;
        for kept in [40, 80] {
            put_all(&mut writer, &keys);
            assert_eq!(values(&writer.log), kept);
            compact(&mut writer);
            assert_eq!(values(&writer.log), 40);
        }
        let deletes: Vec<_> = keys[1..].iter().map(|key| (key.as_str(), None)).collect();
        writer.record(&deletes, None);
        compact(&mut writer);
        assert_eq!((values(&writer.log), writer.log.space().dropped / VALUE_BYTES), (1, 79));

        let copy = crash_copy(dir.path());
        let (restarted, index) = EventLog::open(&config(copy.path())).unwrap();
        assert_eq!(restarted.space().counted, writer.log.space().counted);
        restarted.reclaim(|space| space.dropped > 0).unwrap();
        let space = restarted.space();
        assert!(space.on_disk < 2 * VALUE_BYTES && space.dropped == 0, "{space:?}");
        check(&restarted, &index, &writer);
    }

    #[test]
    fn a_deleted_file_counts_until_it_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        put_all(&mut writer, &(0..120).map(|number| format!("key{number}")).collect::<Vec<_>>());
        compact(&mut writer);
        let log = &writer.log;
        log.defragment().unwrap();
        assert!(!log.free_deleted_files());
        put_all(&mut writer, &["key0".to_owned(), "other".to_owned()]);
        compact(&mut writer);
        let log = &writer.log;
        log.defragment().unwrap();
        let named = log.space().on_disk;
        log.limit_merges(Some(1 << 30));
        assert!(log.free_deleted_files());
        assert!(log.space().on_disk > named + (4 << 20), "{:?}", log.space());
        while log.free_deleted_files() {}
        assert_eq!(log.space().on_disk, named);
    }

    #[test]
    fn a_store_counts_the_same_however_well_it_compresses() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        writer.record(&[("key", Some(&"v".repeat(1 << 20)))], None);
        writer.record(&[("later", Some("v"))], None);
        let counted = writer.log.space().counted;
        compact(&mut writer);
        writer.log.defragment().unwrap();
        let space = writer.log.space();
        assert_eq!((space.counted, counted >> 20, space.uncompressed >> 20), (counted, 1, 1));
        assert!(space.on_disk < 1 << 16, "{space:?}");
    }

    #[test]
    fn the_state_machines_rows_count_the_same_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let log = Writer::open(dir.path()).log;
        let write = |rows: &[(&str, Option<usize>)]| {
            let state = rows.iter().map(|(key, mib)| (key.as_bytes().to_vec(), mib.map(|mib| vec![0; mib << 20])));
            log.write(&crate::WriteBatch { events: Vec::new(), state: state.collect(), log_state: log.state() })
                .unwrap();
            log.space().counted >> 20
        };
        assert_eq!(write(&[("a", Some(1)), ("b", Some(2)), ("a", Some(3)), ("c", None)]), 4);
        assert_eq!(write(&[("a", Some(2)), ("b", None)]), 1);
        log.flush().unwrap();
        let copy = crash_copy(dir.path());
        assert_eq!(EventLog::open(&config(copy.path())).unwrap().0.space().counted, log.space().counted);
    }

    #[test]
    fn an_allowance_lasts_until_an_earlier_release_writes() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        for allowance in [Some(7), None] {
            *writer.log.current().allowance.lock() = allowance;
            writer.record(&[("key", Some("value"))], None);
            writer.log.flush().unwrap();
            let copy = crash_copy(dir.path());
            assert_eq!(EventLog::open(&config(copy.path())).unwrap().0.allowance(), allowance);
        }
    }

    #[test]
    fn files_that_were_not_rewritten_are_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        writer.record(&[("key", Some("value"))], None);
        writer.log.flush().unwrap();
        writer.log.cancel_file_merges();
        let error = writer.log.current().engine.rewrite_all_files().unwrap_err();
        assert!(error.to_string().contains("deleted values are still on disk"), "{error}");
    }

    #[test]
    fn a_hash_or_a_backup_holds_the_merge_up_until_it_ends() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        put_all(&mut writer, &["a".into(), "a".into()]);
        let backup = writer.log.backup(&crate::BackupConfig::default()).unwrap();
        writer.record(&[], Some(3));
        let step = || writer.log.try_merge_step(10).unwrap();
        assert_eq!((step(), writer.log.end_backups()), (MergeProgress::Held, 1));
        let error = backup.events().unwrap().next().unwrap_err();
        assert!(error.to_string().contains("the backup was ended"), "{error}");
        let current = writer.log.current();
        let hashing = current.merging.lock();
        assert_eq!(step(), MergeProgress::Held);
        drop(hashing);
        assert_eq!(step(), MergeProgress::Done);
    }
}
