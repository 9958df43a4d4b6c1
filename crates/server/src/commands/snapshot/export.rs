//! `tailwater snapshot export`: writes a snapshot of a data directory. It works on a copy, and uses no network.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use tailwater_consensus::{Salvaged, salvage};

use crate::data_dir::lock_file::LOCK_FILE;
use crate::data_dir::{DataDir, is_written_here};
use crate::flags::ExportFlags;
use crate::peers::snapshots;

/// Writes the snapshot, which includes the entries that the member hadn't applied yet.
///
/// # Errors
/// Fails if the directory is in use or unreadable, or the file exists or can't be written. If only the raft log is
/// damaged, fails after it has saved the data before the damage.
#[expect(clippy::print_stdout, reason = "a command for a terminal")]
pub(super) fn run(ExportFlags { directory, file }: &ExportFlags) -> anyhow::Result<()> {
    let (from, to) = (directory.display(), file.display());
    let entries = fs::read_dir(directory).with_context(|| from.to_string())?;
    ensure!(DataDir::is_founded(directory), "{from} is not a member's data directory: it has no file IDENTITY");
    ensure!(!file.exists(), "{to} exists; name a new file");
    let lock = File::open(directory.join(LOCK_FILE));
    if lock.as_ref().is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
        bail!("{from} is used by another process; stop that one, or use `tailwater snapshot save`");
    }
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let scratch = tempfile::Builder::new().prefix("exporting-").tempdir_in(parent).with_context(|| to.to_string())?;
    for entry in entries {
        let name = entry?.file_name();
        if name.to_str().is_some_and(is_written_here) {
            let path = directory.join(&name);
            copy(&path, &scratch.path().join(name)).with_context(|| format!("cannot copy {}", path.display()))?;
        }
    }
    let Salvaged { events, damage } = salvage(scratch.path()).with_context(|| format!("cannot read {from}"))?;
    let revision = events.state().revision;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        anyhow::Ok(tailwater_client::store_snapshot(snapshots::of_store(events.clone())?, file).await?)
    })?;
    if let Some(damage) = damage {
        bail!("{to} has the data up to revision {revision}, but later writes may be missing: {damage}");
    }
    println!("Snapshot of revision {revision} saved at {to}");
    Ok(())
}

/// Copies a file, or the files in a directory. Follows symlinks. The copies are writable even if the originals aren't.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if !from.is_dir() {
        return std::io::copy(&mut File::open(from)?, &mut File::create(to)?).map(drop);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.path().is_file() {
            copy(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
