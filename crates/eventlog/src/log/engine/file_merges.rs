//! Starts and limits file merges, which RocksDB calls compactions.
//!
//! RocksDB's C interface drops the result of a manual compaction, so failures are detected here.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use rocksdb::{BottommostLevelCompaction, CompactOptions};
use tailwater_model::StorageError;

use super::options::{BASE_NEW_FILES, LEVEL_BYTES_MAX, LEVEL_BYTES_MIN};
use super::{Engine, Family};

/// `base` should get no more rows while this many of its bytes are waiting for a file merge.
const UNMERGED_BYTES_MAX: u64 = 512 << 20;
/// An upper level of `base` may take the free disk space divided by this number. There are two of them, and a merge
/// writes both again before it deletes them.
const LEVEL_PART: u64 = 5;

impl Engine {
    /// Replaces every file. Blocks the caller, but not other reads and writes.
    pub(crate) fn rewrite_all_files(&self) -> Result<(), StorageError> {
        Family::ALL.into_iter().try_for_each(|family| self.rewrite_files(family))
    }

    /// Replaces every file of `family`.
    pub(crate) fn rewrite_files(&self, family: Family) -> Result<(), StorageError> {
        let old = self.file_names(family)?;
        // An automatic merge may move a file past the first attempt.
        for _ in 0..2 {
            self.compact(family, None, BottommostLevelCompaction::ForceOptimized)?;
            if old.is_disjoint(&self.file_names(family)?) {
                return Ok(());
            }
        }
        Err(self.merge_failure())
    }

    /// Merges the newer files of `family` into the older ones.
    pub(crate) fn merge_files(&self, family: Family) -> Result<(), StorageError> {
        self.compact(family, None, BottommostLevelCompaction::Skip)
    }

    /// Rewrites the log's files up to the key `last`, which drops the rows below the merge point.
    pub(crate) fn rewrite_log_to(&self, last: &[u8]) -> Result<(), StorageError> {
        self.compact(Family::Log, Some(last), BottommostLevelCompaction::ForceOptimized)
    }

    /// Ends all file merges. Flushes fail from then on.
    pub(crate) fn cancel_file_merges(&self) {
        self.db.cancel_all_background_work(false);
    }

    /// Whether `base` should get no more rows until RocksDB has merged its files.
    pub(crate) fn is_base_behind(&self) -> bool {
        self.new_files(Family::Base) > u64::from(BASE_NEW_FILES) + 1
            || self.property(Family::Base, "rocksdb.estimate-pending-compaction-bytes") >= UNMERGED_BYTES_MAX
    }

    /// Returns the number of files in level 0.
    pub(super) fn new_files(&self, family: Family) -> u64 {
        self.property(family, "rocksdb.num-files-at-level0")
    }

    /// Sizes the upper levels of `base` so that their merges fit in `free_bytes`. Larger levels cause fewer writes.
    pub(crate) fn fit_levels(&self, free_bytes: u64) -> Result<(), StorageError> {
        // Each change writes a file, so use few sizes.
        let bytes = 1 << (free_bytes / LEVEL_PART).clamp(LEVEL_BYTES_MIN, LEVEL_BYTES_MAX).ilog2();
        let is_small = self.property(Family::Base, "rocksdb.live-sst-files-size") < LEVEL_BYTES_MIN / 2;
        if !is_small && self.level_bytes.swap(bytes, Ordering::Relaxed) != bytes {
            self.db.set_options_cf(self.family(Family::Base), &[("max_bytes_for_level_base", &bytes.to_string())])?;
        }
        Ok(())
    }

    fn compact(
        &self,
        family: Family,
        last: Option<&[u8]>,
        last_level: BottommostLevelCompaction,
    ) -> Result<(), StorageError> {
        let errors = self.background_errors();
        let mut options = CompactOptions::default();
        // Let automatic merges continue meanwhile, or writes would stall.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last_level);
        self.db.compact_range_cf_opt(self.family(family), None::<&[u8]>, last, &options);
        if self.background_errors() == errors { Ok(()) } else { Err(self.merge_failure()) }
    }

    fn file_names(&self, family: Family) -> Result<BTreeSet<String>, StorageError> {
        let files = self.db.live_files()?.into_iter();
        Ok(files.filter(|file| file.column_family_name == family.name()).map(|file| file.name).collect())
    }

    pub(crate) fn merge_failure(&self) -> StorageError {
        let path = self.db.path();
        let free = crate::log::files::free_bytes(path).unwrap_or(0) >> 20;
        StorageError::Engine(format!(
            "failed to rewrite the store's files, so deleted values are still on disk. The disk may be too full: {free} \
             MiB are free. {} has the cause",
            path.join("LOG").display()
        ))
    }
}
