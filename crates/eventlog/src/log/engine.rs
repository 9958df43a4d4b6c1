//! A wrapper around RocksDB: four column families, no write-ahead log, atomic flushes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use rocksdb::{
    Cache, ColumnFamily, ColumnFamilyDescriptor, CompactionDecision, DB, DBPinnableSlice, DBRawIterator, ErrorKind,
    FlushOptions, IteratorMode, ReadOptions, WriteBatch, WriteOptions,
};
use tailwater_model::Revision;

use super::pace::Pace;
use super::{EventLogConfig, StorageError, format};

mod file_merges;
mod ingestion;
mod options;

pub(super) use ingestion::write_table;
pub(super) use options::prioritize_background;
use options::{LEVEL_BYTES_MAX, database_options, family_options, unused_options};

/// The size reported for empty memtables, so that a new store doesn't report a size of 0.
pub(super) const EMPTY_BYTES: u64 = 8 << 10;
/// Readahead size for scans, to reduce the number of disk reads.
const SCAN_READAHEAD_BYTES: usize = 256 << 10;
/// Maximum number of rows to skip one at a time. Beyond that, a seek is cheaper.
const STEPS_BEFORE_SEEK: usize = 8;

/// A column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Log,
    Base,
    Heads,
    State,
}

impl Family {
    const ALL: [Self; 4] = [Self::Log, Self::Base, Self::Heads, Self::State];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Base => "base",
            Self::Heads => "heads",
            Self::State => "state",
        }
    }
}

pub(super) struct Engine {
    db: DB,
    unreadable: Unreadable,
    /// Log rows up to this revision are dropped when RocksDB merges files.
    dropped_to: Arc<AtomicI64>,
    pub(super) pace: Arc<Pace>,
    /// The size at which the newest files of `base` are merged into the older ones.
    level_bytes: AtomicU64,
    /// Total bytes written since the engine was opened, and that total as of the last [`Engine::flush`].
    written_bytes: AtomicU64,
    flushed_bytes: AtomicU64,
}

/// The first read error caused by a disk failure or corruption.
#[derive(Default)]
struct Unreadable(OnceLock<String>);

impl Unreadable {
    /// Converts a result, and records the first error caused by a disk failure or corruption.
    fn note<T>(&self, result: Result<T, rocksdb::Error>) -> Result<T, StorageError> {
        result.map_err(|error| {
            // Running out of file descriptors is transient, but RocksDB has no separate error kind for it.
            let is_disk = matches!(error.kind(), ErrorKind::IOError | ErrorKind::Corruption);
            let error = error.into_string();
            if is_disk && !error.contains("Too many open files") {
                self.0.get_or_init(|| error.clone());
            }
            StorageError::Engine(error)
        })
    }
}

impl Engine {
    pub(super) fn open(config: &EventLogConfig) -> Result<Self, StorageError> {
        let cache = Cache::new_lru_cache(config.block_cache_bytes);
        let dropped_to = Arc::new(AtomicI64::new(0));
        let pace = Arc::new(Pace::default());
        let families = Family::ALL.map(|family| {
            let mut options = family_options(family, config.memtable_bytes, &cache);
            if family == Family::Log {
                let dropped_to = Arc::clone(&dropped_to);
                options.set_compaction_filter("folded", move |_, key: &[u8], _: &[u8]| {
                    let last = format::log_key(Revision(dropped_to.load(Ordering::Acquire)), u32::MAX);
                    if key <= &last[..] { CompactionDecision::Remove } else { CompactionDecision::Keep }
                });
            }
            if family == Family::Base {
                // RocksDB's own rate limiter would also slow flushes, and the binding can't change its rate.
                let pace = Arc::clone(&pace);
                options.set_compaction_filter("paced", move |_, key: &[u8], row: &[u8]| {
                    pace.wait_for(key.len() + row.len());
                    CompactionDecision::Keep
                });
            }
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        // RocksDB always opens a default column family. It stays empty, but would get a separate cache unless
        // configured.
        let unused = ColumnFamilyDescriptor::new("default", unused_options(&cache));
        let families = families.into_iter().chain([unused]);
        // Not all of RocksDB's open errors name the directory.
        let db = DB::open_cf_descriptors(&database_options(config.memtable_bytes)?, &config.path, families)
            .map_err(|error| StorageError::Engine(format!("{}: {error}", config.path.display())))?;
        Ok(Self {
            db,
            unreadable: Unreadable::default(),
            dropped_to,
            pace,
            level_bytes: AtomicU64::new(LEVEL_BYTES_MAX),
            written_bytes: AtomicU64::new(0),
            flushed_bytes: AtomicU64::new(0),
        })
    }

    pub(super) fn family(&self, family: Family) -> &ColumnFamily {
        self.db.cf_handle(family.name()).expect("the column families were opened by name")
    }

    /// Returns `false` if `key` is definitely not in `family`. Never reads from disk.
    pub(super) fn may_contain(&self, family: Family, key: &[u8]) -> bool {
        self.db.key_may_exist_cf(self.family(family), key)
    }

    pub(super) fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.unreadable.note(self.db.get_cf(self.family(family), key))?;
        Ok(found.map(Bytes::from))
    }

    /// Returns the values of several keys, which must ascend. If `is_scan` is set, they aren't added to the block cache.
    pub(super) fn multi_get(
        &self,
        family: Family,
        keys: &[[u8; 12]],
        is_scan: bool,
    ) -> Result<Vec<Option<DBPinnableSlice<'_>>>, StorageError> {
        debug_assert!(keys.is_sorted());
        let mut options = ReadOptions::default();
        options.fill_cache(!is_scan);
        let found = self.db.batched_multi_get_cf_opt(self.family(family), keys, true, &options);
        self.unreadable.note(found.into_iter().collect())
    }

    /// Writes a batch atomically, without a sync. Writes lost in a crash are replayed from the raft log.
    pub(super) fn write(&self, batch: WriteBatch) -> Result<(), StorageError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let bytes = batch.size_in_bytes() as u64;
        self.db.write_opt(batch, &options)?;
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Iterates over a snapshot of the rows from `start` (inclusive) to `end` (exclusive).
    pub(super) fn rows(&self, family: Family, start: &[u8], end: Option<&[u8]>) -> Rows<'_> {
        let mut options = ReadOptions::default();
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        // A scan of `base` opens dozens of overlapping files, and may need only one row of each.
        if family != Family::Base {
            options.set_readahead_size(SCAN_READAHEAD_BYTES);
        }
        // A one-time scan must not evict hot blocks from the cache.
        options.fill_cache(false);
        let mut iter = self.db.raw_iterator_cf_opt(self.family(family), options);
        iter.seek(start);
        Rows { iter, unreadable: &self.unreadable }
    }

    /// Returns the first read error caused by a disk failure or corruption.
    pub(super) fn unreadable(&self) -> Option<&str> {
        self.unreadable.0.get().map(String::as_str)
    }

    /// Whether `family` has no rows.
    pub(super) fn is_empty(&self, family: Family) -> Result<bool, StorageError> {
        Ok(self.db.iterator_cf(self.family(family), IteratorMode::Start).next().transpose()?.is_none())
    }

    /// Returns the last key in `family`.
    pub(super) fn last_key(&self, family: Family) -> Result<Option<Bytes>, StorageError> {
        let last = self.db.iterator_cf(self.family(family), IteratorMode::End).next().transpose()?;
        Ok(last.map(|(key, _)| Bytes::from(key)))
    }

    /// Flushes the memtables of all column families atomically.
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let written = self.written_bytes.load(Ordering::Relaxed);
        self.db.flush_cfs_opt(&Family::ALL.map(|family| self.family(family)), &options)?;
        self.flushed_bytes.fetch_max(written, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the memory allocated to memtables. It grows in blocks of up to 1 MiB per column family.
    pub(super) fn memtable_bytes(&self) -> u64 {
        self.property_sum("rocksdb.cur-size-all-mem-tables")
    }

    /// Like [`Engine::memtable_bytes`], but excludes unused space in the blocks.
    pub(super) fn memtable_bytes_in_use(&self) -> u64 {
        let written = self.written_bytes.load(Ordering::Relaxed);
        let unflushed = written.saturating_sub(self.flushed_bytes.load(Ordering::Relaxed));
        // RocksDB may have flushed on its own.
        EMPTY_BYTES + unflushed.min(self.memtable_bytes())
    }

    /// Deletes the log files that hold only rows up to `revision`. Such rows in other files are dropped when RocksDB
    /// next merges those files, and readers must ignore them until then.
    ///
    /// A range tombstone would make the next flushed file overlap the whole log, and RocksDB would rewrite all of it.
    pub(super) fn drop_log_to(&self, revision: Revision) -> Result<(), StorageError> {
        if revision == Revision(0) {
            return Ok(());
        }
        self.dropped_to.fetch_max(revision.0, Ordering::Release);
        let first = format::log_key(Revision(0), 0);
        let last = format::log_key(revision, u32::MAX);
        Ok(self.db.delete_file_in_range_cf(self.family(Family::Log), first, last)?)
    }

    /// Returns a property of `family`, or 0 if it is missing.
    pub(super) fn property(&self, family: Family, name: &str) -> u64 {
        self.db.property_int_value_cf(self.family(family), name).ok().flatten().unwrap_or(0)
    }

    /// Returns the size of the rows in the files of `family`, before compression.
    pub(super) fn uncompressed_bytes(&self, family: Family) -> Option<u64> {
        let text = self.db.property_value_cf(self.family(family), "rocksdb.aggregated-table-properties").ok()??;
        let number = |label| text.split("; ").find_map(|field| field.strip_prefix(label)?.parse::<u64>().ok());
        Some(number("raw key size=")? + number("raw value size=")?)
    }

    /// Returns the paths and sizes of the current table files.
    pub(super) fn tables(&self) -> Result<BTreeMap<PathBuf, u64>, StorageError> {
        let files = self.db.live_files()?.into_iter();
        Ok(files.map(|file| (self.db.path().join(file.name.trim_start_matches('/')), file.size as u64)).collect())
    }

    /// Counts the flushes and file merges that have failed.
    pub(super) fn background_errors(&self) -> u64 {
        // RocksDB counts them in the default column family.
        self.db.property_int_value("rocksdb.background-errors").ok().flatten().unwrap_or(0)
    }

    /// Whether RocksDB delays or stops writes until its background work has caught up.
    pub(super) fn is_stalled(&self) -> bool {
        let names = ["rocksdb.is-write-stopped", "rocksdb.actual-delayed-write-rate"];
        names.into_iter().any(|name| self.property(Family::Log, name) > 0)
    }

    /// Sums a property over all column families.
    pub(super) fn property_sum(&self, name: &str) -> u64 {
        Family::ALL.into_iter().map(|family| self.property(family, name)).sum()
    }
}

/// Key and value.
type Row<'a> = (&'a [u8], &'a [u8]);

/// An iterator over a snapshot of rows, in key order.
pub(super) struct Rows<'a> {
    iter: DBRawIterator<'a>,
    unreadable: &'a Unreadable,
}

impl Rows<'_> {
    /// Returns the next row. An iterator error is reported, never mistaken for the end.
    pub(super) fn next_row(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let row = self.row()?.map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if row.is_some() {
            self.step();
        }
        Ok(row)
    }

    /// Borrows the current row, until the next [`Rows::step`].
    pub(super) fn row(&self) -> Result<Option<Row<'_>>, StorageError> {
        let row = self.iter.item();
        if row.is_none() {
            self.unreadable.note(self.iter.status())?;
        }
        Ok(row)
    }

    pub(super) fn step(&mut self) {
        self.iter.next();
    }

    /// Returns the value of `key`, which must be greater than every key passed to earlier calls. Cheap if few rows are
    /// skipped.
    pub(super) fn find(&mut self, key: &[u8]) -> Result<Option<&[u8]>, StorageError> {
        let mut steps = 0;
        while self.iter.key().is_some_and(|found| found < key) {
            if steps < STEPS_BEFORE_SEEK {
                self.iter.next();
            } else {
                self.iter.seek(key);
            }
            steps += 1;
        }
        self.unreadable.note(self.iter.status())?;
        Ok(self.iter.item().filter(|(found, _)| *found == key).map(|(_, value)| value))
    }
}
