//! RocksDB's settings. docs/internals/design/0029-space.md gives the reasons for those of `base`.

use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, Env, Options};
use tailwater_model::{Background, StorageError};

use super::Family;
use crate::log::open_files;

/// Maximum number of memtables per column family, including those being flushed. Writes stall beyond it.
const MEMTABLES_MAX: i32 = 4;
/// A full memtable has at least this many blocks. Larger blocks fragment the heap: small objects settle in a freed
/// block, and the next one needs new memory.
const MEMTABLE_BLOCKS: usize = 64;
/// RocksDB's default size of a memtable's block, and of the buffer in which a thread gathers a file's bytes.
const BUFFER_BYTES_MAX: usize = 1 << 20;
const MEMTABLE_BLOCK_BYTES_MIN: usize = 4 << 10;
/// A smaller buffer would cost many system calls.
const FILE_BUFFER_BYTES_MIN: usize = 64 << 10;
/// Number of concurrent flushes.
const FLUSHES: i32 = 1;
/// Number of concurrent file merges. The second keeps the other column families tidy during a long merge of `base`.
const COMPACTIONS: i32 = 2;
/// Kernel writeback starts each time this many bytes have been written to a file, so that the final sync has little
/// left to write.
const BYTES_PER_SYNC: u64 = 1 << 20;
const INFO_LOG_BYTES_MAX: usize = 4 << 20;
/// Bytes preallocated for the MANIFEST. RocksDB's default would allocate 4 MiB at each startup.
const MANIFEST_BYTES: usize = 64 << 10;
/// Closing the last handle must not flush: the raft log has everything since the last flush. The Rust
/// binding has no setter for this option.
const NO_FLUSH_AT_CLOSE: &str = "avoid_flush_during_shutdown=true";
/// Makes flushes and file merges wait for the disk after every [`BYTES_PER_SYNC`] bytes. Otherwise they would queue a
/// whole file at once, and the raft log's next sync would wait behind it. The Rust binding has no setter for this
/// option either.
const PACED_WRITES: &str = "strict_bytes_per_sync=true";
/// Makes a memtable search for a new row's place from the previous row, instead of from the top. That is much shorter
/// for rows that come in key order. RocksDB keeps one such starting point for each prefix, so the prefix is empty. The
/// Rust binding has no setter for this option.
const SORTED_INSERTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.CappedPrefix.0";
/// The same for the rows that one read asks for, and with no setter either.
const SORTED_LOOKUPS: &str = "memtable_batch_lookup_optimization=true";
/// The format of the table files, which every release reads. RocksDB's default may rise with an update of the library,
/// and an earlier release would then report corruption after a rollback.
const TABLE_FORMAT_VERSION: i32 = 7;
/// Only one index entry in this many has its whole key. Each large value has an entry, so the indexes of a large store
/// wouldn't fit in the cache otherwise.
const INDEX_RESTART_INTERVAL: i32 = 16;
/// Level 0 of `base` is merged once it has this many files. Each merge rewrites the whole next level, so it pays to
/// wait.
pub(super) const BASE_NEW_FILES: u8 = 32;
/// RocksDB slows writes down at this many files in level 0, and stops them at twice as many.
pub(super) const STALL_FILES: i32 = 64;
/// The bounds for the size of each of the two upper levels of `base`.
pub(super) const LEVEL_BYTES_MIN: u64 = 256 << 20;
pub(super) const LEVEL_BYTES_MAX: u64 = 2 << 30;
/// The most that one file merge below level 0 reads, and so the most disk space that it needs.
const FILE_MERGE_BYTES_MAX: u64 = 2 * LEVEL_BYTES_MIN;

/// See [`crate::prioritize_background`].
pub(crate) fn prioritize_background() -> Result<(), StorageError> {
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

/// Returns the size of a memtable's blocks.
fn memtable_block_bytes(memtable_bytes: usize) -> usize {
    (memtable_bytes / MEMTABLE_BLOCKS).clamp(MEMTABLE_BLOCK_BYTES_MIN, BUFFER_BYTES_MAX)
}

pub(super) fn database_options(memtable_bytes: usize) -> Result<Options, StorageError> {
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
    // Each thread that flushes or merges keeps about twice this much memory.
    options.set_writable_file_max_buffer_size(memtable_block_bytes(memtable_bytes).max(FILE_BUFFER_BYTES_MIN) as u64);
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

pub(super) fn unused_options(cache: &Cache) -> Options {
    let blocks = table_options(cache);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options
}

pub(super) fn family_options(family: Family, memtable_bytes: usize, cache: &Cache) -> Options {
    let mut blocks = table_options(cache);
    // Index and filter blocks also count against the cache size.
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks.set_index_block_restart_interval(INDEX_RESTART_INTERVAL);
    if matches!(family, Family::Base | Family::State) {
        // Misses are common in these families and should not cost a disk read. The others need no filter: log lookups
        // are for rows that exist, and heads are read in order.
        blocks.set_bloom_filter(10.0, false);
    }
    let searches = match family {
        Family::Log => SORTED_LOOKUPS,
        Family::Base | Family::Heads => SORTED_INSERTS,
        Family::State => "",
    };
    let mut options = Options::default().get_options_from_string(searches).expect("RocksDB has these options");
    options.set_block_based_table_factory(&blocks);
    // The caller flushes at `memtable_bytes`. RocksDB flushes on its own only if the caller falls behind.
    options.set_write_buffer_size(memtable_bytes.saturating_mul(2).max(64 << 10));
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_arena_block_size(memtable_block_bytes(memtable_bytes));
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_level_zero_slowdown_writes_trigger(STALL_FILES);
    options.set_level_zero_stop_writes_trigger(2 * STALL_FILES);
    options.set_max_compaction_bytes(FILE_MERGE_BYTES_MAX);
    // RocksDB would rewrite every file of a family that has a compaction filter after 30 days.
    options.set_periodic_compaction_seconds(0);
    match family {
        // Files can be deleted by range only once they have left level 0. Those of the log move without being rewritten.
        Family::Log => options.set_level_zero_file_num_compaction_trigger(1),
        Family::Base => {
            options.set_level_zero_file_num_compaction_trigger(BASE_NEW_FILES.into());
            options.set_max_bytes_for_level_base(LEVEL_BYTES_MAX);
        }
        Family::Heads | Family::State => {}
    }
    options
}

#[cfg(test)]
mod tests {
    use crate::log::tests::Writer;

    /// Returns the values that RocksDB reports for an option of a new store, one for each column family.
    fn values_of(option: &str) -> Vec<String> {
        let dir = tempfile::tempdir().expect("a directory");
        let _writer = Writer::open(dir.path());
        let files = std::fs::read_dir(dir.path()).expect("listed").map(|file| file.expect("a file").path());
        let newest = files.filter(|path| path.to_string_lossy().contains("OPTIONS-")).max().expect("a file of options");
        let text = std::fs::read_to_string(newest).expect("read");
        let values = text.lines().filter_map(|line| line.trim().strip_prefix(option)?.strip_prefix('='));
        values.map(str::to_owned).collect()
    }

    #[test]
    fn no_file_is_rewritten_periodically() {
        assert_eq!(values_of("periodic_compaction_seconds"), ["0"; 5]);
    }

    #[test]
    fn one_column_family_searches_from_its_last_lookup() {
        let values = values_of("memtable_batch_lookup_optimization");
        assert_eq!(values.iter().filter(|value| *value == "true").count(), 1, "{values:?}");
    }

    #[test]
    fn two_column_families_search_from_their_last_insert() {
        let values = values_of("memtable_insert_with_hint_prefix_extractor");
        assert_eq!(values.iter().filter(|value| value.contains("CappedPrefix.0")).count(), 2, "{values:?}");
    }
}
