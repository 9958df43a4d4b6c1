//! Notices that the disk of an archive's directory isn't mounted. The writer would take the objects for lost, and write
//! them again onto the disk below.
//!
//! A running node compares the device with that of its start. For the next start, a member records the mount point in a
//! file on its own disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{StoreError, directory_of};
use crate::archive::INCARNATIONS;

/// The file system on which a directory is expected.
#[derive(Clone)]
pub(super) struct Disk {
    directory: PathBuf,
    /// The device when the store was opened. `None` if the directory was unusable then.
    device: Option<u64>,
    /// See [`record_mount`].
    record: Option<PathBuf>,
}

impl Disk {
    pub(super) fn of(directory: &Path, record: Option<PathBuf>) -> Self {
        let device = directory.metadata().ok().map(|found| found.dev());
        Self { directory: directory.to_owned(), device, record }
    }

    /// Fails if the directory has no archive, and is on another file system than before. A disk that is mounted again
    /// may have another device number.
    pub(super) async fn check(&self) -> Result<(), StoreError> {
        let disk = self.clone();
        let problem = tokio::task::spawn_blocking(move || disk.problem()).await;
        problem.map_err(|error| StoreError(error.to_string()))?.map_or(Ok(()), |problem| Err(StoreError(problem)))
    }

    fn problem(&self) -> Option<String> {
        if self.directory.join(INCARNATIONS).exists() {
            return None;
        }
        let is_replaced = self.device.is_some_and(|device| device_of(&self.directory) != Some(device));
        let step = match self.record.as_ref().filter(|record| self.lacks_mount_in(record)) {
            Some(record) => format!("delete {} and restart this node", record.display()),
            None => is_replaced.then(|| "restart this node".to_owned())?,
        };
        Some(format!(
            "the disk of {} is no longer mounted. Mount it again. To use the one that is there, {step}",
            self.directory.display()
        ))
    }

    /// Whether the directory is below the recorded mount point, and nothing is mounted there.
    fn lacks_mount_in(&self, record: &Path) -> bool {
        let Ok(before) = fs::read_to_string(record).map(PathBuf::from) else { return false };
        let now = mount_point_of(&self.directory);
        self.directory.starts_with(&before) && before.starts_with(now) && before != now
    }
}

/// If `url` names a directory, writes its mount point to the file `record`. A record whose disk is missing stays.
///
/// # Errors
/// Fails if the file can't be written.
pub fn record_mount(url: &str, record: &Path) -> io::Result<()> {
    let Some(directory) = directory_of(url) else { return Ok(()) };
    let mount_point = mount_point_of(directory).display().to_string();
    let is_recorded = fs::read_to_string(record).is_ok_and(|before| before == mount_point);
    if is_recorded || Disk::of(directory, Some(record.to_owned())).problem().is_some() {
        return Ok(());
    }
    fs::write(record, mount_point)?;
    File::open(record)?.sync_all()
}

/// Returns the device on which `directory` is, or would be created.
fn device_of(directory: &Path) -> Option<u64> {
    directory.ancestors().find_map(|path| path.metadata().ok()).map(|found| found.dev())
}

/// Returns the highest directory above `directory` that is on the same device.
fn mount_point_of(directory: &Path) -> &Path {
    let device = device_of(directory);
    directory.ancestors().take_while(|path| device_of(path) == device).last().unwrap_or(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_another_disk_without_an_archive_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let same = Disk::of(directory.path(), None);
        let other = Disk { device: same.device.map(|device| device + 1), ..same.clone() };
        assert!(same.check().await.is_ok());
        assert!(other.check().await.is_err_and(|error| error.0.contains("no longer mounted")));
        fs::create_dir(directory.path().join(INCARNATIONS)).expect("created");
        assert!(other.check().await.is_ok());
    }

    #[test]
    fn a_start_without_the_recorded_mount_is_refused_and_keeps_the_record() {
        let home = tempfile::tempdir().expect("a directory");
        let [record, share] = ["record", "share"].map(|name| home.path().join(name));
        let directory = share.join("archive");
        let start = || {
            record_mount(&format!("file://{}", directory.display()), &record).expect("recorded");
            Disk::of(&directory, Some(record.clone())).problem()
        };
        assert_eq!([start(), start()], [None, None]);
        assert_eq!(fs::read_to_string(&record).expect("read"), mount_point_of(home.path()).display().to_string());
        fs::write(&record, share.display().to_string()).expect("written");
        for _ in 0..2 {
            assert!(start().is_some_and(|problem| problem.contains(&format!("delete {}", record.display()))));
        }
        fs::remove_file(&record).expect("removed");
        assert_eq!(start(), None);
    }
}
