//! Opens and checks a snapshot, or the database in etcd's data directory.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, anyhow, bail, ensure};
use tailwater_data_dir::{ETCD_DATABASE, etcd_folder};
use tailwater_snapshot::{Limits, SnapshotError, SnapshotReader};

use super::etcd_log;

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

    /// Fails if this is the database in a data directory that has later writes, in Tailwater's data or in etcd's log.
    pub(in crate::commands) fn check_is_newest(&self) -> anyhow::Result<()> {
        let path = std::path::absolute(&self.path)?;
        if let Some(data_dir) = path.ancestors().nth(3).filter(|_| path.ends_with(ETCD_DATABASE)) {
            ensure!(
                !etcd_folder::is_outdated(data_dir),
                "{} is etcd's old data, and Tailwater has newer data beside it. Save that with `tailwater snapshot \
                 export {} FILE`, and restore the file",
                self.name(),
                data_dir.display()
            );
        }
        let member = path.ancestors().nth(2).filter(|_| path.ends_with("snap/db"));
        let Some(log) = member.map(|member| member.join("wal")).filter(|log| log.is_dir()) else { return Ok(()) };
        let applied = self.reader.facts()?.consistent_index;
        let writes = etcd_log::writes_after(&log, applied).with_context(|| format!("can't read {}", log.display()))?;
        ensure!(
            writes == 0,
            "{} lacks writes that are only in etcd's log: {writes}. Start that etcd with its other members, keep \
             clients away, and stop it with SIGTERM",
            self.name()
        );
        Ok(())
    }

    /// Like [`SnapshotFile::check_is_newest`], for a command that has the flag `--accept-loss`.
    pub(super) fn require_newest(&self, accepts_loss: bool) -> anyhow::Result<()> {
        match self.check_is_newest() {
            Err(lack) if accepts_loss => tracing::warn!("{lack:#}"),
            Err(lack) => bail!("{lack:#}. To restore the database as it is, add --accept-loss"),
            Ok(()) => {}
        }
        Ok(())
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
