//! Frees the table files that RocksDB has deleted, a little at a time.
//!
//! Freeing a file's blocks delays the syncs of other files by about a millisecond for each MiB, and one file merge can
//! delete gigabytes. So large files are kept open here, and are truncated in steps once they have no name.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use super::{EventLog, open_files};

const STEP_BYTES: u64 = 1 << 20;
/// A step frees at least the backlog divided by this number, so that the backlog stays bounded.
const BACKLOG_PART: u64 = 1000;
/// Smaller files are freed at once.
const FILE_BYTES_MIN: u64 = 4 << 20;

#[derive(Default)]
pub(super) struct DeletedFiles {
    /// The total size of the files when they were last listed.
    listed_bytes: u64,
    live: BTreeMap<PathBuf, File>,
    /// The files that have no name any more, with their remaining sizes.
    deleted: Vec<(File, u64)>,
}

impl DeletedFiles {
    /// Takes the paths and sizes of the current `tables`. RocksDB may keep all of them open too, within `open_max`.
    fn update(&mut self, tables: &BTreeMap<PathBuf, u64>, open_max: usize) {
        for (path, file) in std::mem::take(&mut self.live) {
            if tables.contains_key(&path) {
                self.live.insert(path, file);
            } else if let Some(metadata) = file.metadata().ok().filter(|metadata| metadata.nlink() == 0) {
                // Only then is it certain that neither a running read nor a hard link needs the contents.
                self.deleted.push((file, metadata.len()));
            }
        }
        let live_max = open_max.saturating_sub(tables.len() + self.deleted.len());
        while self.live.len() > live_max {
            self.live.pop_last();
        }
        for (path, _) in tables.iter().filter(|(_, bytes)| **bytes >= FILE_BYTES_MIN) {
            if self.live.len() < live_max
                && !self.live.contains_key(path)
                && let Ok(file) = File::options().write(true).open(path)
            {
                self.live.insert(path.clone(), file);
            }
        }
    }

    fn backlog(&self) -> u64 {
        self.deleted.iter().map(|(_, bytes)| bytes).sum()
    }

    fn step(&mut self) {
        let backlog = self.backlog();
        let Some((file, bytes)) = self.deleted.last_mut() else { return };
        *bytes = bytes.saturating_sub(STEP_BYTES.max(backlog / BACKLOG_PART));
        if *bytes == 0 || file.set_len(*bytes).is_err() {
            self.deleted.pop();
        }
    }
}

impl EventLog {
    /// Frees a part of the deleted files, or all of them if merges have no limit. Returns whether more remains. After the
    /// first call, large files are freed only here, once [`EventLog::measure_disk`] has noticed them.
    #[must_use]
    pub fn free_deleted_files(&self) -> bool {
        let current = self.current();
        let mut files = current.deleted_files.lock();
        let bytes = current.sizes.file_bytes();
        if std::mem::replace(&mut files.listed_bytes, bytes) != bytes {
            let open_max = usize::try_from(open_files::own_tables_max()).unwrap_or(0);
            files.update(&current.engine.tables().unwrap_or_default(), open_max);
        }
        if current.engine.pace.limit().is_some() {
            files.step()
        } else {
            files.deleted.clear()
        }
        current.sizes.set_deleted(files.backlog());
        !files.deleted.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_any_name_is_truncated() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let paths = ["deleted", "linked", "still read"].map(|name| dir.path().join(name));
        let readers = paths.iter().map(File::create).collect::<Result<Vec<_>, _>>()?;
        readers.iter().try_for_each(|file| file.set_len(FILE_BYTES_MIN))?;
        let tables = paths.iter().map(|path| (path.clone(), FILE_BYTES_MIN)).collect();
        let mut files = DeletedFiles::default();
        for (open_max, opened) in [(5, 2), (4, 1), (6, 3)] {
            files.update(&tables, open_max);
            assert_eq!(files.live.len(), opened);
        }
        std::fs::hard_link(&paths[1], dir.path().join("link"))?;
        paths[..2].iter().try_for_each(std::fs::remove_file)?;
        files.update(&BTreeMap::new(), 6);
        files.step();
        let mib = readers.iter().map(|file| Ok(file.metadata()?.len() >> 20)).collect::<std::io::Result<Vec<_>>>()?;
        assert_eq!((mib, files.deleted.len(), files.live.len()), (vec![3, 4, 4], 1, 0));
        Ok(())
    }
}
