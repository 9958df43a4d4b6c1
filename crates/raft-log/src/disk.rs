//! The storage interface: a flat directory of files, with exactly the guarantees that POSIX gives. [`RealDisk`] uses
//! the file system. [`SimDisk`](super::SimDisk) is an in-memory directory that can simulate power loss.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// A removed file is freed in steps of this size, with a pause after each.
const FREE_STEP_BYTES: u64 = 2 << 20;
const FREE_PAUSE: Duration = Duration::from_millis(5);

/// One flat directory.
///
/// A change is *visible* when its call returns, but becomes *durable* only later. File contents are durable after
/// [`DiskFile::sync`], and name changes (create, rename, remove) after [`Disk::sync_dir`]. Name changes become durable
/// in order.
pub trait Disk: Send + Sync + 'static {
    /// Creates an empty file.
    ///
    /// # Errors
    /// Fails if the file exists (`AlreadyExists`), or if the device reports an error.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// Fails if the file is missing (`NotFound`), or if the device reports an error.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Returns the file names in the directory, sorted.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Renames a file, replacing any existing file with the new name.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Unlinks a file. Open handles can still read it.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all earlier file creations, renames and removals durable.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn sync_dir(&self) -> io::Result<()>;
}

/// An open file. Reads and writes take an offset, so the handle has no position and can be shared.
pub trait DiskFile: Send + Sync {
    /// Returns the file size in bytes.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn size(&self) -> io::Result<u64>;
    /// Writes all bytes; a gap between the old end and `offset` reads as zeros.
    ///
    /// # Errors
    /// Fails if the device reports an error. Some of the bytes may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Fills `buffer` with the bytes starting at `offset`.
    ///
    /// # Errors
    /// Fails if the file is too short (`UnexpectedEof`), or if the device reports an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Makes the file's contents and length durable.
    ///
    /// # Errors
    /// Fails if the device reports an error. Earlier writes are then in an unknown state, so the file must not be used
    /// again.
    fn sync(&self) -> io::Result<()>;
    /// Preallocates zero-filled space, so that writes up to `len` bytes don't extend the file. Returns the new length,
    /// which may be less than `len` if the device is full or can't preallocate. In that case, a later write either
    /// extends the file or fails.
    ///
    /// # Errors
    /// Fails if the device reports any other error.
    fn reserve(&self, len: u64) -> io::Result<u64>;
    /// Truncates the file to `len` bytes.
    ///
    /// # Errors
    /// Fails if the device reports an error.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Closes the file without waiting for its space to be freed. Its removal must already be durable.
    fn close_removed(self: Arc<Self>) {}
    /// Returns the size of a block, if syncing a block that was written before is faster than syncing a preallocated
    /// one.
    fn overwrite_block_bytes(&self) -> Option<u64> {
        None
    }
    /// Starts writing a range to the device, without waiting for it. Only [`DiskFile::sync`] makes the range durable,
    /// and reports the errors that occur later.
    ///
    /// # Errors
    /// Fails if the device reports an error. As after a failed sync, the file must not be used again.
    fn start_writeback(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }
}

/// A directory on the real file system.
#[derive(Debug)]
pub struct RealDisk {
    dir: PathBuf,
}

impl RealDisk {
    /// Opens the directory. If it is missing, creates it and syncs its parent.
    ///
    /// # Errors
    /// Fails if a file system operation fails.
    pub fn new(dir: impl Into<PathBuf>) -> io::Result<Self> {
        let dir = dir.into();
        std::fs::create_dir_all(&dir)?;
        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self { dir })
    }
}

impl Disk for RealDisk {
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(self.dir.join(name))?;
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(self.dir.join(name))?))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            // The log never creates names that aren't UTF-8.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn reserve(&self, len: u64) -> io::Result<u64> {
        let now = self.metadata()?.len();
        if now >= len {
            return Ok(now);
        }
        match fallocate(self, FallocateFlags::empty(), now, len - now) {
            Ok(()) => Ok(len),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => Ok(now),
            Err(error) => Err(error.into()),
        }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.set_len(len)
    }

    /// Closing the last handle to a removed file frees its pages and blocks. For a whole segment, this takes tens of
    /// milliseconds and also delays syncs of other files, so a separate thread shrinks the file gradually instead.
    fn close_removed(self: Arc<Self>) {
        // If a reader still has the file open, or a thread can't be started, an ordinary close frees it.
        let Some(file) = Arc::into_inner(self) else { return };
        drop(std::thread::Builder::new().name("log-free".to_owned()).spawn(move || free_in_steps(&file)));
    }

    /// ext4 and XFS overwrite blocks in place. Btrfs and ZFS write each block to a new place, and tmpfs has no device.
    #[cfg(target_os = "linux")]
    fn overwrite_block_bytes(&self) -> Option<u64> {
        let system = rustix::fs::fstatfs(self).ok()?;
        let is_in_place = [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC].contains(&system.f_type);
        u64::try_from(system.f_bsize).ok().filter(|bytes| is_in_place && *bytes > 0)
    }

    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "with a sync instead, the next batch could wait for two syncs")]
    fn start_writeback(&self, range: Range<u64>) -> io::Result<()> {
        let start = i64::try_from(range.start).map_err(io::Error::other)?;
        let len = i64::try_from(range.end - range.start).map_err(io::Error::other)?;
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(self);
        // The flags that wait would take an error for themselves, and the next sync wouldn't report it.
        // SAFETY: the call takes only numbers, and `self` keeps the descriptor open.
        if unsafe { libc::sync_file_range(descriptor, start, len, libc::SYNC_FILE_RANGE_WRITE) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        // A sandbox may refuse the call. The next sync then writes the range.
        if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) { Ok(()) } else { Err(error) }
    }
}

/// Gradually truncates a removed file to zero length. Skips files that still have a hard link, for example from a
/// backup copy.
fn free_in_steps(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mut len = metadata.len();
    while metadata.nlink() == 0 && len > 0 {
        len = len.saturating_sub(FREE_STEP_BYTES);
        file.set_len(len)?;
        std::thread::sleep(FREE_PAUSE);
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    const BYTES: u64 = 2 * FREE_STEP_BYTES + 1;

    #[test]
    fn a_removed_file_is_freed_unless_it_has_another_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let link = dir.path().join("link");
        let file = File::create(&path).unwrap();
        file.set_len(BYTES).unwrap();
        std::fs::hard_link(&path, &link).unwrap();
        for (name, left) in [(path, BYTES), (link, 0)] {
            std::fs::remove_file(name).unwrap();
            free_in_steps(&file).unwrap();
            assert_eq!(file.size().unwrap(), left);
        }
    }

    #[test]
    fn a_reader_keeps_a_removed_file_whole() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let file = disk.create("segment").unwrap();
        file.write_at(BYTES, b"end").unwrap();
        let reader = Arc::clone(&file);
        disk.remove("segment").unwrap();
        file.close_removed();
        std::thread::sleep(10 * FREE_PAUSE);
        let mut end = [0; 3];
        reader.read_at(BYTES, &mut end).unwrap();
        assert_eq!(&end, b"end");
    }
}
