//! Reserves a data directory for a restore.
//!
//! A restore creates `IDENTITY.tmp` first, keeps it locked, and renames it to `IDENTITY` last. So if the file is locked,
//! a restore is running. If it isn't, one was interrupted, unless there is a `LOCK`: a member's first start also writes
//! that file for a moment.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use tailwater_consensus::first_start::Founding;

use super::{DataDir, DataDirError, IDENTITY_FILE, IDENTITY_STAGED, LOCK_FILE, access, write};

/// The subdirectory in which a restore may build its store.
const SCRATCH: &str = ".restoring";

/// A data directory that no other restore and no member will use until this value is dropped.
#[derive(Debug)]
pub struct Restore {
    path: PathBuf,
    _staged: File,
}

impl Restore {
    /// Creates the directory if necessary, and reserves it.
    ///
    /// # Errors
    /// See [`DataDir::found`].
    pub fn begin(path: &Path) -> anyhow::Result<Self> {
        DataDir::check_vacant(path)?;
        let unusable = |reason| unusable(path, reason);
        let staged = File::options().append(true).create(true).open(path.join(IDENTITY_STAGED)).map_err(unusable)?;
        // Other errors mean that the file system has no locks, which doesn't prevent a restore.
        if matches!(staged.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(DataDirError::Locked { path: path.display().to_string() }.into());
        }
        let restore = Self { path: path.to_owned(), _staged: staged };
        restore.remove_scratch().map_err(unusable)?;
        access::close(path);
        Ok(restore)
    }

    /// Creates a subdirectory for temporary files. If this process is killed, the next restore removes it.
    ///
    /// # Errors
    /// Fails if the data directory can't be written.
    pub fn scratch(&self) -> Result<PathBuf, DataDirError> {
        let scratch = self.path.join(SCRATCH);
        fs::create_dir(&scratch).map_err(|reason| unusable(&self.path, reason))?;
        Ok(scratch)
    }

    /// Gives the directory its identity. The change is durable on return.
    ///
    /// # Errors
    /// Fails if the data directory can't be written.
    pub fn finish(self, founding: &Founding) -> Result<(), DataDirError> {
        write(&self.path, &self.path.join(IDENTITY_FILE), &founding.beginning())
            .map_err(|reason| unusable(&self.path, reason))
    }

    fn remove_scratch(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.path.join(SCRATCH)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

impl Drop for Restore {
    /// A restore that fails before it has begun the store leaves nothing behind.
    fn drop(&mut self) {
        if self.remove_scratch().is_ok() && !self.path.join("state").exists() {
            fs::remove_file(self.path.join(IDENTITY_STAGED)).ok();
        }
    }
}

/// Whether a restore is using the directory now.
pub(super) fn is_running(path: &Path) -> bool {
    let staged = File::open(path.join(IDENTITY_STAGED));
    staged.is_ok_and(|staged| matches!(staged.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Whether a restore has begun in this directory, which has no identity.
pub(super) fn has_begun(path: &Path) -> bool {
    path.join(IDENTITY_STAGED).exists() && !path.join(LOCK_FILE).exists()
}

fn unusable(path: &Path, reason: io::Error) -> DataDirError {
    DataDirError::Unusable { path: path.display().to_string(), reason }
}
