//! Opens and checks a snapshot, or the database in etcd's data directory.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, anyhow, bail};
use tailwater_node::data_dir::{ETCD_DATABASE, IDENTITY_FILE};
use tailwater_snapshot::{Limits, SnapshotError, SnapshotReader};

use crate::commands::print::remark;

/// An open file, which may not have been checked yet.
pub(in crate::commands) struct SnapshotFile {
    pub(in crate::commands) reader: SnapshotReader<File>,
    pub(super) path: PathBuf,
    checks_hash: bool,
    checked: OnceLock<Result<(), SnapshotError>>,
}

impl SnapshotFile {
    /// Opens the file, and makes only the checks that take no time.
    pub(in crate::commands) fn open(path: &Path, skips_hash_check: bool) -> anyhow::Result<Self> {
        if path.join(IDENTITY_FILE).exists() && path.join(ETCD_DATABASE).exists() {
            remark(
                "Warning: this reads etcd's folder `member`. For Tailwater's data beside it, use `tailwater snapshot export`.",
            );
        }
        let checks_hash = !path.is_dir() && !skips_hash_check;
        let path = if path.is_dir() { path.join(ETCD_DATABASE) } else { path.to_owned() };
        let name = path.display().to_string();
        let file = File::open(&path).context(name.clone())?;
        // A running etcd locks its database and keeps writing to it. Other lock errors are ignored, because etcd can't be
        // running on a file system that has no locks.
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            bail!("{name} is in use by another process; stop etcd first, or take a snapshot of the running etcd");
        }
        let reader = SnapshotReader::open(file, Limits::default()).context(name.clone())?;
        if checks_hash && !reader.has_trailer() {
            let hint = "Use --skip-hash-check for a database that was copied from a data directory";
            bail!("{name}: {}. {hint}", SnapshotError::NoTrailer);
        }
        Ok(Self { reader, path, checks_hash, checked: OnceLock::new() })
    }

    /// Returns the file's name, for messages.
    pub(in crate::commands) fn name(&self) -> String {
        self.path.display().to_string()
    }

    /// Checks the whole file. Further calls wait for the first one, and return its result.
    pub(in crate::commands) fn check(&self) -> anyhow::Result<()> {
        let checked = self.checked.get_or_init(|| {
            if self.checks_hash {
                self.reader.verify_trailer()?;
            }
            Ok(self.reader.bolt().check()?)
        });
        checked.as_ref().copied().map_err(|damage| anyhow!("{}: {damage}", self.name()))
    }

    /// Runs `work` while another thread checks the file. Damage is reported in place of any error that it may have
    /// caused. `work` must call [`SnapshotFile::check`] before it makes its result final.
    pub(super) fn while_checking<T>(&self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        std::thread::scope(|scope| {
            // Without that thread, this one does the check.
            drop(std::thread::Builder::new().name("check".into()).spawn_scoped(scope, || self.check()));
            let result = work();
            self.check().and(result)
        })
    }
}
