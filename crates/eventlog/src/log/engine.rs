//! A wrapper around RocksDB: four column families, no write-ahead log, atomic flushes.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions,
    CompactionDecision, DB, DBCompressionType, DBPinnableSlice, DBRawIterator, Env, ErrorKind, FlushOptions,
    IteratorMode, Options, ReadOptions, WriteBatch, WriteOptions,
};

use super::{EventLogConfig, StorageError, format, open_files};
use crate::{Background, Revision};

/// Maximum number of memtables per column family, including those being flushed. Writes stall beyond it.
const MEMTABLES_MAX: i32 = 4;
/// The size reported for empty memtables, so that a new store doesn't report a size of 0.
pub(super) const EMPTY_BYTES: u64 = 8 << 10;
/// Number of concurrent flushes.
const FLUSHES: i32 = 1;
const COMPACTIONS: i32 = 1;
/// Readahead size for scans, to reduce the number of disk reads.
const SCAN_READAHEAD_BYTES: usize = 256 << 10;
/// Maximum number of rows to skip one at a time. Beyond that, a seek is cheaper.
const STEPS_BEFORE_SEEK: usize = 8;
/// Kernel writeback starts each time this many bytes have been written to a file, so that the final sync has little
/// left to write.
const BYTES_PER_SYNC: u64 = 1 << 20;
const INFO_LOG_BYTES_MAX: usize = 4 << 20;
/// Bytes preallocated for the MANIFEST. RocksDB's default would allocate 4 MiB at each startup.
const MANIFEST_BYTES: usize = 64 << 10;
/// Closing the last handle must not flush: the raft log has everything since the last [`Engine::flush`]. The Rust
/// binding has no setter for this option.
const NO_FLUSH_AT_CLOSE: &str = "avoid_flush_during_shutdown=true";
/// Makes flushes and file merges wait for the disk after every [`BYTES_PER_SYNC`] bytes. Otherwise they would queue a
/// whole file at once, and the raft log's next sync would wait behind it. The Rust binding has no setter for this
/// option either.
const PACED_WRITES: &str = "strict_bytes_per_sync=true";
/// RocksDB's target size for the last uncompressed level. Once the log is larger, every new log file is eventually
/// compressed.
const LONG_LOG_BYTES: u64 = 256 << 20;
/// Each level of `base` is this many times as large as the one above. Moving a row down a level rewrites about this
/// many rows, so a smaller ratio writes less but keeps more superseded rows.
const BASE_LEVEL_RATIO: f64 = 5.0;
/// The format of the table files, which every release reads. RocksDB's default may rise with an update of the library,
/// and an earlier release would then report corruption after a rollback.
const TABLE_FORMAT_VERSION: i32 = 7;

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

    fn name(self) -> &'static str {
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
    /// Whether flushes compress the log's files.
    compresses_log: AtomicBool,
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
        let families = Family::ALL.map(|family| {
            let mut options = family_options(family, config.memtable_bytes, &cache);
            if family == Family::Log {
                let dropped_to = Arc::clone(&dropped_to);
                options.set_compaction_filter("folded", move |_, key: &[u8], _: &[u8]| {
                    let last = format::log_key(Revision(dropped_to.load(Ordering::Acquire)), u32::MAX);
                    if key <= &last[..] { CompactionDecision::Remove } else { CompactionDecision::Keep }
                });
            }
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        // RocksDB always opens a default column family. It stays empty, but would get a separate cache unless
        // configured.
        let unused = ColumnFamilyDescriptor::new("default", unused_options(&cache));
        let families = families.into_iter().chain([unused]);
        // Not all of RocksDB's open errors name the directory.
        let db = DB::open_cf_descriptors(&database_options()?, &config.path, families)
            .map_err(|error| StorageError::Engine(format!("{}: {error}", config.path.display())))?;
        Ok(Self {
            db,
            unreadable: Unreadable::default(),
            dropped_to,
            compresses_log: AtomicBool::new(false),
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

    /// Returns the values of several keys, in the order requested. If `is_scan` is set, they aren't added to the block
    /// cache.
    pub(super) fn multi_get(
        &self,
        family: Family,
        keys: &[[u8; 12]],
        is_scan: bool,
    ) -> Result<Vec<Option<DBPinnableSlice<'_>>>, StorageError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut options = ReadOptions::default();
        options.fill_cache(!is_scan);
        let found = self.db.batched_multi_get_cf_opt(self.family(family), keys, false, &options);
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
        options.set_readahead_size(SCAN_READAHEAD_BYTES);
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
        self.compress_log_from(LONG_LOG_BYTES)?;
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

    /// Enables compression on flush once the log has grown to `bytes`. The log's files don't overlap, so RocksDB can
    /// then move them to lower levels without rewriting them.
    pub(super) fn compress_log_from(&self, bytes: u64) -> Result<(), StorageError> {
        let log = self.family(Family::Log);
        let size = self.db.property_int_value_cf(log, "rocksdb.live-sst-files-size")?.unwrap_or(0);
        if size >= bytes && !self.compresses_log.swap(true, Ordering::Relaxed) {
            self.db.set_options_cf(log, &[("compression_per_level", "kLZ4Compression")])?;
        }
        Ok(())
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

    /// Merges the files of every column family. Blocks the caller, but not other reads and writes.
    pub(super) fn merge_all_files(&self) {
        for family in Family::ALL {
            self.merge_files(family);
        }
    }

    /// Merges the files of `family` with a manual RocksDB compaction.
    pub(super) fn merge_files(&self, family: Family) {
        let mut options = CompactOptions::default();
        // Let automatic compactions continue meanwhile, or writes would stall.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(self.family(family), None::<&[u8]>, None::<&[u8]>, &options);
    }

    /// Merges the newer files of `family` into the older ones within a key range. Both bounds are inclusive.
    pub(super) fn merge_range(&self, family: Family, first: Option<&[u8]>, last: Option<&[u8]>) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        self.db.compact_range_cf_opt(self.family(family), first, last, &options);
    }

    /// Returns the last key of each file in the last level of `family`, in order.
    pub(super) fn last_level_ends(&self, family: Family) -> Result<Vec<Vec<u8>>, StorageError> {
        let mut files = self.db.live_files()?;
        files.retain(|file| file.column_family_name == family.name());
        let last_level = files.iter().map(|file| file.level).max();
        files.retain(|file| Some(file.level) == last_level);
        let mut ends: Vec<_> = files.into_iter().filter_map(|file| file.end_key).collect();
        ends.sort_unstable();
        Ok(ends)
    }

    /// RocksDB's estimate of the bytes in `family` that still need merging.
    pub(super) fn unmerged_bytes(&self, family: Family) -> u64 {
        self.property(family, "rocksdb.estimate-pending-compaction-bytes")
    }

    /// Returns a property of `family`, or 0 if it is missing.
    pub(super) fn property(&self, family: Family, name: &str) -> u64 {
        self.db.property_int_value_cf(self.family(family), name).ok().flatten().unwrap_or(0)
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

/// See [`super::prioritize_background`].
pub(super) fn prioritize_background() -> Result<(), StorageError> {
    let env = Env::new()?;
    // RocksDB can lower its threads' priority only to the minimum. Instead, start them from threads that already have
    // the desired nice value, so that they inherit it.
    let start = |background: Background, start: fn(&mut Env)| {
        let mut env = env.clone();
        let starter = std::thread::spawn(move || {
            background.lower_this_thread();
            start(&mut env);
        });
        starter.join().expect("nothing panics there");
    };
    start(Background::Flush, |env| env.set_high_priority_background_threads(FLUSHES));
    start(Background::Compaction, |env| env.set_background_threads(COMPACTIONS));
    Ok(())
}

fn database_options() -> Result<Options, StorageError> {
    let mut options = Options::default().get_options_from_string([NO_FLUSH_AT_CLOSE, PACED_WRITES].join(";"))?;
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // After a crash, all column families must recover to the same write batch.
    options.set_atomic_flush(true);
    options.set_paranoid_checks(true);
    options.set_max_open_files(open_files::own_tables_max());
    // RocksDB aborts the process if it can't start a thread. With a limit of 1, it opens its files on the calling
    // thread instead of starting new ones.
    options.set_max_file_opening_threads(1);
    options.set_max_background_jobs(FLUSHES + COMPACTIONS);
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    // This lets the kernel read ahead while a scan or a merge processes the data that it already has.
    options.set_advise_random_on_open(false);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options.set_manifest_preallocation_size(MANIFEST_BYTES);
    options.set_keep_log_file_num(2);
    Ok(options)
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_format_version(TABLE_FORMAT_VERSION);
    blocks.set_block_cache(cache);
    blocks
}

fn unused_options(cache: &Cache) -> Options {
    let blocks = table_options(cache);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options
}

fn family_options(family: Family, memtable_bytes: usize, cache: &Cache) -> Options {
    let mut blocks = table_options(cache);
    // Index and filter blocks also count against the cache size.
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    if matches!(family, Family::Base | Family::State) {
        // Misses are common in these families and should not cost a disk read. The others need no filter: log lookups
        // are for rows that exist, and heads are read in order.
        blocks.set_bloom_filter(10.0, false);
    }
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    // The caller flushes at `memtable_bytes`. RocksDB flushes on its own only if the caller falls behind.
    options.set_write_buffer_size(memtable_bytes.saturating_mul(2).max(64 << 10));
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    if family == Family::Base {
        options.set_max_bytes_for_level_multiplier(BASE_LEVEL_RATIO);
    }
    let hot = DBCompressionType::None;
    let cold = DBCompressionType::Lz4;
    // Key metadata is mostly zeros, so it compresses well.
    let new = if family == Family::Heads { cold } else { hot };
    options.set_compression_per_level(&[new, new, cold, cold, cold, cold, cold]);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_log_is_compressed_when_flushed() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = EventLogConfig { path: dir.path().into(), memtable_bytes: 8 << 20, block_cache_bytes: 1 << 20 };
        let engine = Engine::open(&config).expect("opened");
        let size_after = |key: &[u8]| {
            let mut batch = WriteBatch::default();
            batch.put_cf(engine.family(Family::Log), key, vec![7; 1 << 20]);
            engine.write(batch).expect("written");
            engine.compress_log_from(1 << 20).expect("configured");
            engine.flush().expect("flushed");
            engine.property_sum("rocksdb.live-sst-files-size")
        };
        let (first, second) = (size_after(b"a"), size_after(b"b"));
        assert!(first > 1 << 20 && second - first < 64 << 10, "{first}, then {second}");
        assert_eq!(engine.get(Family::Log, b"b").expect("read").map(|row| row.len()), Some(1 << 20));
    }
}
