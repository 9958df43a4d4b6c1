//! Keeps a new snapshot from replacing one that may be the last copy of some keys.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_client::Client;
use tailwater_ctl::complain;
use tailwater_model::{HistoryId, KeyRange};
use tailwater_snapshot::{Change, Facts, Limits, Shape, SnapshotReader};

use crate::commands::connection::reason;
use crate::commands::keys::scope_of;
use crate::commands::print::escaped;
use crate::commands::snapshot::flags::SaveFlags;

/// How many of the cluster's first keys are compared with the file.
const COMPARED_KEYS_MAX: i64 = 1000;

/// Fails if the file must be kept, whatever revision the cluster has.
pub(super) fn check(flags: &SaveFlags) -> anyhow::Result<()> {
    let Some(reader) = earlier(&flags.file) else { return Ok(()) };
    let name = flags.file.display();
    let saved = reader.facts().ok().filter(Facts::is_of_prefixes).map(|facts| facts.ranges).unwrap_or_default();
    let scope = scope_of(&flags.prefix);
    let wanted = scope.ranges().iter().map(KeyRange::to_etcd).map(|(key, end)| (key.into(), end.into()));
    ensure!(saved.into_iter().eq(wanted), "{name} has a snapshot of other keys than these. Save to another file");
    // The fanout may have restarted since, and have a higher revision without the rescued writes.
    ensure!(
        !flags.from_memory,
        "{name} has a snapshot already, which may be the last copy of some writes. Save to another file"
    );
    ensure!(
        !has_omitted_cell(&reader, flags),
        "{name} has the keys of a cell that this snapshot would leave out. Save to another file"
    );
    // A cluster that came back empty soon passes the revision of a small backup.
    let lower = lower_path(&flags.file);
    ensure!(
        !lower.exists(),
        "{name} is kept, because an earlier run found the cluster at a lower revision. Check that the cluster has its \
         data, and then delete {}",
        lower.display()
    );
    Ok(())
}

fn has_omitted_cell(reader: &SnapshotReader<File>, flags: &SaveFlags) -> bool {
    let Ok(Some(table)) = reader.cells() else { return flags.detached || !flags.without.is_empty() };
    let saved: Vec<_> = table.cells.iter().filter(|cell| !cell.is_left_out).collect();
    (flags.detached && saved.len() > 1) || saved.iter().any(|cell| flags.without.contains(&cell.name))
}

/// Fails if the cluster doesn't continue the history in `file`, although its revision may be higher.
///
/// A key that was created up to the file's revision, and still exists, must be in the file. One that isn't shows that
/// the cluster came back with older data, or is another one.
pub(super) async fn check_continued(file: &Path, client: &Client) -> anyhow::Result<()> {
    let Some(reader) = earlier(file) else { return Ok(()) };
    let (key, range_end) = KeyRange::From(Bytes::from_static(&[0])).to_etcd();
    let request = pb::RangeRequest { key, range_end, limit: COMPARED_KEYS_MAX, keys_only: true, ..Default::default() };
    // A cluster that is too busy for this list must still get its backup.
    let listed = match client.range(request).await {
        Ok(listed) => listed,
        Err(error) => {
            complain(&format!("note: {} can't be compared with the cluster: {}", file.display(), reason(&error)));
            return Ok(());
        }
    };
    // A damaged file is no backup.
    if let Ok(Some(key)) = first_unknown(&reader, listed) {
        bail!(
            "{} was kept, because the cluster doesn't continue from it: the file lacks the older key {}. Check that \
             this is the right cluster, and that it has its data. If so, move the file away",
            file.display(),
            escaped(&key)
        );
    }
    Ok(())
}

/// Returns a listed key that the snapshot should have, but lacks.
fn first_unknown(reader: &SnapshotReader<File>, listed: pb::RangeResponse) -> anyhow::Result<Option<Bytes>> {
    let facts = reader.facts()?;
    let revision = Shape::of(reader, &facts)?.revision;
    let is_whole = facts.ranges.is_empty() && reader.cells()?.iter().flat_map(|it| &it.cells).all(|it| !it.is_left_out);
    // A lower revision has its own check, which keeps the new snapshot too.
    if !is_whole || listed.header.is_none_or(|header| header.revision < revision) {
        return Ok(None);
    }
    let older = listed.kvs.into_iter().filter(|it| it.create_revision <= revision);
    let mut unknown: BTreeSet<_> = older.map(|it| (it.key, it.create_revision)).collect();
    let mut history = reader.history()?;
    while !unknown.is_empty()
        && let Some((_, change)) = history.next()?
    {
        if let Change::Put { key_value, .. } = change {
            unknown.remove(&(key_value.key.clone(), key_value.create_revision));
        }
    }
    Ok(unknown.pop_first().map(|(key, _)| key))
}

/// Renames the snapshot `new` to `file`, unless the cluster may have lost what `file` has. A snapshot that isn't current
/// is expected to be lower.
pub(in crate::commands::snapshot) fn replace(file: &Path, new: &Path, is_current: bool) -> anyhow::Result<()> {
    let name = file.display();
    let saved = revision_of(new)?;
    // A damaged file is no backup.
    if let Some(revision) = revision_of(file).ok().filter(|revision| is_current && *revision > saved) {
        let lower = lower_path(file);
        rename(new, &lower)?;
        bail!(
            "{name} has revision {revision}, but the cluster only {saved}, so the file was kept. Check that this is the \
             right cluster, and that it has its data. If so, rename the new snapshot, which is {}",
            lower.display()
        );
    }
    let history = history_of(new)?;
    let Some(before) = history_of(file).ok().filter(|before| *before != history) else { return rename(new, file) };
    if history.is_founded_empty() {
        fs::remove_file(new).with_context(|| format!("cannot remove {}", new.display()))?;
        bail!(
            "{name} was kept, because it is no snapshot of this cluster, which began empty. Check that this is the \
             right cluster, and that it has its data. If so, move the file away"
        );
    }
    // The cluster was restored or forced on purpose, so its backups go on. But it may lack writes that the file has.
    if before != HistoryId(0) {
        let aside = file.with_added_extension(format!("old-{:016x}", before.0));
        rename(file, &aside)?;
        complain(&format!("note: {name} was from before a restore or a force, and is kept as {}", aside.display()));
    }
    rename(new, file)
}

fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    let renamed = fs::rename(from, to).and_then(|()| File::open(to.with_file_name("."))?.sync_all());
    renamed.with_context(|| format!("cannot write {}", to.display()))
}

/// Returns where a snapshot goes that is below the one in `file`.
fn lower_path(file: &Path) -> PathBuf {
    file.with_added_extension("lower")
}

/// Opens the snapshot that a save to `file` would replace, if there is one.
pub(in crate::commands::snapshot) fn earlier(file: &Path) -> Option<SnapshotReader<File>> {
    file.is_file().then(|| read(file))?.ok()
}

fn history_of(file: &Path) -> anyhow::Result<HistoryId> {
    Ok(HistoryId(read(file)?.facts()?.history))
}

pub(super) fn read(file: &Path) -> anyhow::Result<SnapshotReader<File>> {
    Ok(SnapshotReader::open(File::open(file)?, Limits::default())?)
}

pub(super) fn revision_of(file: &Path) -> anyhow::Result<i64> {
    let reader = read(file)?;
    Ok(Shape::of(&reader, &reader.facts()?)?.revision)
}
