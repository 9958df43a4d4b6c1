//! Writes table files outside the database, and adds them to it.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use rocksdb::{Cache, IngestExternalFileOptions, SstFileWriter};
use tailwater_model::StorageError;

use super::options::{STALL_FILES, family_options};
use super::{Engine, Family};
use crate::log::files;

/// An ingestion waits while level 0 has this many files. RocksDB would accept any number, and then stall the writes of
/// the member that opens the store.
const NEW_FILES_MAX: u64 = STALL_FILES.unsigned_abs() as u64 - 8;
const MERGE_WAIT: Duration = Duration::from_millis(10);
/// A file is synced after this many bytes, so that a raft log on the same disk never waits behind a whole file. The
/// binding's writer ignores `bytes_per_sync`.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;

/// Writes and syncs a file in the same format as the other files of `family`. The keys must increase, and there must be
/// at least one. A key without a value is deleted.
pub(in crate::log) fn write_table(
    family: Family,
    path: &Path,
    rows: impl Iterator<Item = (impl AsRef<[u8]>, Option<impl AsRef<[u8]>>)>,
) -> Result<(), StorageError> {
    let options = family_options(family, 0, &Cache::new_lru_cache(0));
    let mut table = SstFileWriter::create(&options);
    table.open(path)?;
    let mut synced_bytes = 0;
    for (key, value) in rows {
        match value {
            Some(value) => table.put(key, value)?,
            None => table.delete(key)?,
        }
        if table.file_size() - synced_bytes >= UNSYNCED_BYTES_MAX {
            File::open(path).and_then(|file| file.sync_data()).map_err(|error| files::failed(path, &error))?;
            synced_bytes = table.file_size();
        }
    }
    Ok(table.finish()?)
}

impl Engine {
    /// Moves a file of [`write_table`] into `family`, where its rows replace all earlier ones. Durable on return.
    pub(in crate::log) fn ingest(&self, family: Family, path: &Path) -> Result<(), StorageError> {
        while self.new_files(family) >= NEW_FILES_MAX && self.background_errors() == 0 {
            std::thread::sleep(MERGE_WAIT);
        }
        let ingest = |moves: bool| {
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(moves);
            self.db.ingest_external_file_cf_opts(self.family(family), &options, vec![path])
        };
        // RocksDB moves a file with a hard link, which not every file system has.
        if ingest(true).is_err() {
            ingest(false)?;
            std::fs::remove_file(path).map_err(|error| files::failed(path, &error))?;
        }
        Ok(())
    }
}
