//! Saves a mirror's data as a [kept] snapshot, before a new copy of etcd replaces it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, stream};
use tailwater_data_dir::kept;
use tailwater_eventlog::EventLog;
use tailwater_report::runbook::see;

use crate::peers::snapshots;

/// Temporary file name for the snapshot while it is being written. The name is fixed, so files from interrupted
/// attempts don't pile up.
const UNFINISHED: &str = "mirror-snapshot.tmp";
/// Disk space that the snapshot must leave free, because a full disk stops the member.
const SPARE_BYTES: u64 = 128 << 20;

/// Saves a snapshot of the store, unless the file already exists. The file is durable on return.
///
/// # Errors
/// Fails if there isn't enough disk space or the snapshot can't be written.
pub(super) async fn save(log: EventLog, data_dir: PathBuf) -> Result<(), String> {
    let state = log.state();
    let name = format!("{}{:x}-{}.db", kept::MIRROR, state.history.0, state.revision);
    let file = data_dir.join(&name);
    if file.is_file() {
        return Ok(());
    }
    write(log, &data_dir, &file)
        .await
        .map_err(|error| format!("{name} can't be written: {error:#}. {}", see("Kept data")))
}

async fn write(log: EventLog, data_dir: &Path, file: &Path) -> anyhow::Result<()> {
    let mut pieces = snapshots::of_store(log, None)?;
    let first = pieces.next().await.context("the snapshot is empty")??;
    let space = rustix::fs::statvfs(data_dir)?;
    let needed = first.remaining_bytes + SPARE_BYTES;
    ensure!(
        space.f_bavail.saturating_mul(space.f_frsize) >= needed,
        "at least {} MiB of free disk space is required",
        needed >> 20
    );
    let unfinished = data_dir.join(UNFINISHED);
    tailwater_client::store_snapshot(stream::iter([Ok(first)]).chain(pieces), &unfinished).await?;
    fs::rename(unfinished, file)?;
    Ok(File::open(data_dir)?.sync_all()?)
}
