//! `tailwater snapshot export`: writes a snapshot of a data directory. It works on a copy, and uses no network.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use tailwater_consensus::{Salvaged, salvage};
use tailwater_data_dir::lock_file::LOCK_FILE;
use tailwater_data_dir::{check_readable, is_written_here};
use tailwater_model::Revision;
use tailwater_node::host::{Ending, end_at_once, end_by, told_to_end};
use tailwater_node::peers::snapshots;

use crate::commands::snapshot::flags::ExportFlags;

/// The snapshot's temporary file name in the scratch directory.
const STAGED: &str = "snapshot.db";
/// Number of attempts to delete the scratch directory. An attempt fails if the export adds a file at the same moment.
const DELETE_TRIES: usize = 10;

/// Writes the snapshot, which includes the entries that the member hadn't applied yet.
///
/// # Errors
/// Fails if the directory is in use or unreadable, or the file exists or can't be written. If only the raft log is
/// damaged, saves the data up to the damage and then fails.
#[expect(clippy::print_stdout, reason = "a command for a terminal")]
pub(super) fn run(ExportFlags { directory, file }: &ExportFlags) -> anyhow::Result<()> {
    let from = directory.display();
    let to = file.display();
    fs::read_dir(directory).with_context(|| from.to_string())?;
    check_readable(directory)?;
    ensure!(!file.exists(), "{to} already exists; specify a different file name");
    let lock = File::open(directory.join(LOCK_FILE));
    if lock.as_ref().is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
        bail!("{from} is in use by another process; stop that process, or use `tailwater snapshot save`");
    }
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let scratch = tempfile::Builder::new().prefix("exporting-").tempdir_in(parent).with_context(|| to.to_string())?;
    let (revision, damage) = runtime.block_on(async {
        tokio::select! {
            biased;
            Ok(Ending::Signal(signal)) = told_to_end() => abandon(scratch.path(), signal),
            staged = stage(directory, scratch.path()) => staged,
        }
    })?;
    fs::rename(scratch.path().join(STAGED), file)
        .and_then(|()| File::open(parent)?.sync_all())
        .with_context(|| to.to_string())?;
    if let Some(damage) = damage {
        bail!("{to} contains the data up to revision {revision}, but later writes may be missing: {damage}");
    }
    println!("Snapshot of revision {revision} saved at {to}");
    Ok(())
}

/// Writes the snapshot into `scratch`. Returns its revision and, if later writes may be missing, the reason.
async fn stage(directory: &Path, scratch: &Path) -> anyhow::Result<(Revision, Option<String>)> {
    let from = directory.to_owned();
    let to = scratch.to_owned();
    let Salvaged { events, damage } = tokio::task::spawn_blocking(move || salvage_copy(&from, &to)).await??;
    tailwater_client::store_snapshot(snapshots::of_store(events.clone(), None)?, &scratch.join(STAGED)).await?;
    Ok((events.state().revision, damage))
}

fn salvage_copy(directory: &Path, scratch: &Path) -> anyhow::Result<Salvaged> {
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if name.to_str().is_some_and(is_written_here) {
            let path = directory.join(&name);
            copy(&path, &scratch.join(name)).with_context(|| format!("cannot copy {}", path.display()))?;
        }
    }
    let remedy = "if it is damaged, use another member's directory or a backup";
    salvage(scratch).map_err(|error| anyhow!("cannot read {}: {error}; {remedy}", directory.display()))
}

/// Deletes the copy and exits the process, without waiting for the threads that are still using the copy.
fn abandon(scratch: &Path, signal: i32) -> ! {
    if !(0..DELETE_TRIES).any(|_| fs::remove_dir_all(scratch).is_ok()) {
        tailwater_ctl::complain(&format!("error: interrupted; delete {}", scratch.display()));
    }
    let _ = end_by(signal);
    end_at_once(1)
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
