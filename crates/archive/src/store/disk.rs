//! Notices that the disk of an archive's directory was unmounted. The writer would take the objects for lost, and write
//! them again onto the disk below.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::StoreError;
use crate::archive::INCARNATIONS;

/// The file system on which a directory was when the store was opened.
#[derive(Clone)]
pub(super) struct Disk {
    directory: PathBuf,
    device: Option<u64>,
}

impl Disk {
    pub(super) fn of(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), device: device_of(directory) }
    }

    /// Fails if the directory is on another file system now, and has no archive. A disk that is mounted again may have
    /// another device number.
    pub(super) async fn check(&self) -> Result<(), StoreError> {
        let Self { directory, device } = self.clone();
        let is_gone = move || device_of(&directory) != device && !directory.join(INCARNATIONS).exists();
        if tokio::task::spawn_blocking(is_gone).await.map_err(|error| StoreError(error.to_string()))? {
            return Err(StoreError(format!(
                "the disk of {} is no longer mounted. Mount it again, or restart this node to use the one that is there",
                self.directory.display()
            )));
        }
        Ok(())
    }
}

/// Returns the device on which `directory` is, or would be created.
fn device_of(directory: &Path) -> Option<u64> {
    directory.ancestors().find_map(|path| path.metadata().ok()).map(|found| found.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_another_disk_without_an_archive_is_refused() {
        let home = tempfile::tempdir().expect("a directory");
        let directory = home.path().join("archive");
        let same = Disk::of(&directory);
        let other = Disk { device: same.device.map(|device| device + 1), ..same.clone() };
        assert!(same.check().await.is_ok());
        assert!(other.check().await.is_err_and(|error| error.0.contains("no longer mounted")));
        std::fs::create_dir_all(directory.join(INCARNATIONS)).expect("created");
        assert!(other.check().await.is_ok());
    }
}
