//! `tailwater snapshot restore`: creates a member's data directory from a snapshot, or from a running etcd.

mod online;

use std::fs::File;
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, anyhow, bail, ensure};
use tailwater_consensus::first_start::Founding;
use tailwater_data_dir::DataDir;
use tailwater_model::{CellTable, KeyRange, Revision, Slot};
use tailwater_service::snapshot::{Restoration, RestoreError, Restored, Restoring};
use tailwater_snapshot::{Shape, SnapshotReader};
use tailwater_state::revision_clock::Backup;

use self::online::Download;
use crate::commands::archive;
use crate::commands::bump::{self, prepare_for_others};
use crate::commands::cells::{AWAITS_PLACE, layout};
use crate::commands::print::say;
use crate::commands::snapshot::Partial;
use crate::commands::snapshot::file::SnapshotFile;
use crate::commands::snapshot::flags::{Bump, RestoreFlags};

/// Creates the data directory. Each founding member is restored from the same file, except with
/// `--bump-revision=auto`.
///
/// # Errors
/// Fails if the flags conflict, the file is corrupt, or the directory can't be created.
pub(super) fn run(flags: &RestoreFlags) -> anyhow::Result<()> {
    match (flags.bump_revision, flags.mark_compacted) {
        (Bump::By(1..), false) => bail!("--mark-compacted required if --bump-revision > 0"),
        (Bump::By(0) | Bump::AtLeast(0), true) => bail!("--mark-compacted disallowed without --bump-revision"),
        _ => {}
    }
    ensure!(
        flags.store.archive.is_empty() || !matches!(chosen_bump(flags), Bump::By(_)),
        "--archive has no effect with --from, with an amount for --bump-revision, or with --cell unless \
         --bump-revision=auto"
    );
    flags.spans.warn();
    let config = flags.member.config()?;
    let founding = config.founding.as_ref().ok_or_else(|| tailwater_data_dir::has_member(&config.data_dir))?;
    let Restored { numbers, rows, leases, cut } = match (&flags.file, &flags.from) {
        (Some(path), _) => {
            let file = SnapshotFile::open(path, flags.skip_hash_check)?;
            file.require_newest(flags.accept_loss)?;
            file.while_checking(|| restore_file(flags, &file, &config.data_dir, founding))?
        }
        (None, _) if founding.members.len() > 1 => bail!(
            "--from can only create a single-member cluster, because each member's copy would end at a different \
             revision; add the other members afterwards with `member add`, or start all members with `tailwater \
             serve --follow-etcd`"
        ),
        (None, endpoints) => {
            let download = Download::begin(endpoints.as_deref().unwrap_or_default(), &flags.connect, &config.data_dir)?;
            tracing::info!(data_dir = %config.data_dir.display(), "restoring snapshot");
            let restoring =
                Restoring { state_dir: &config.data_dir.join("state"), bump_revision: 0, pending_raise: None };
            DataDir::found(&config.data_dir, founding, || download.restore(&restoring, flags.until_quiet))?
        }
    };
    if rows == 0 && (flags.cell.is_some() || !flags.spans.spans().is_empty()) {
        tracing::warn!(
            "the snapshot has no keys in the selected cell or ranges; if that is unexpected, check the ranges and \
             restore again"
        );
    }
    if let Some(cut) = cut {
        tracing::warn!(
            revision = cut.0,
            "some earlier revisions are missing from the snapshot, so the restored history is compacted up to this \
             revision"
        );
    }
    tracing::info!(
        data_dir = %config.data_dir.display(),
        revision = numbers.revision.0,
        compacted = numbers.compacted.0,
        rows,
        leases,
        "restored snapshot"
    );
    if flags.bump_revision == Bump::Auto {
        say(&format!("The revision is raised to {}.", numbers.revision))?;
    }
    Ok(())
}

/// Restores `file` while it is still being checked. A damaged file leaves nothing behind.
fn restore_file(
    flags: &RestoreFlags,
    file: &SnapshotFile,
    data_dir: &Path,
    founding: &Founding,
) -> anyhow::Result<Restored> {
    let reader = &file.reader;
    let (raise, pending_raise) = bump::plan(chosen_bump(flags), || backup(flags, reader, &file.path))?;
    let restoring = Restoring { state_dir: &data_dir.join("state"), bump_revision: raise.amount, pending_raise };
    tracing::info!(path = file.name(), data_dir = %data_dir.display(), "restoring snapshot");
    let ranges: Vec<KeyRange> = flags.spans.spans().iter().map(KeyRange::from).collect();
    ensure!(!ranges.iter().any(KeyRange::is_empty), "the start key of --range must sort before its end key");
    let part = |key: &[u8]| ranges.iter().any(|range| range.contains(key)) != flags.except;
    let cell = chosen_cell(flags, reader)?;
    check_rescued(flags, reader, if flags.except { &[] } else { &ranges })?;
    let is_new = !data_dir.exists();
    DataDir::found(data_dir, founding, || {
        let is_own = !restoring.state_dir.exists();
        let begun = match &cell {
            Some((table, slot)) => Restoration::begin_cell(reader, &restoring, table, *slot),
            None => Restoration::begin_part(reader, &restoring, (!ranges.is_empty()).then_some(&part)),
        };
        if let Err(damage) = file.check() {
            drop(begun);
            // Whatever remains is recognized as an interrupted restore.
            if is_own && DataDir::discard_restore(data_dir).is_ok() && is_new {
                std::fs::remove_dir(data_dir).ok();
            }
            return Err(damage);
        }
        let explain = |error: RestoreError| match error {
            RestoreError::Storage(_) => anyhow!(error).context(format!("can't write to {}", data_dir.display())),
            _ => anyhow!(error).context(file.name()),
        };
        let mut restoration = begun.map_err(explain)?;
        if raise.is_from_clock {
            restoration.note_unused_revisions();
        }
        let restored = restoration.finish().map_err(explain)?;
        prepare_for_others(flags.bump_revision, data_dir, founding)?;
        pending_raise.iter().for_each(bump::announce);
        Ok(restored)
    })
}

/// Checks that a file from a fanout's memory has the `wanted` keys, and says what becomes of its leases.
fn check_rescued(flags: &RestoreFlags, reader: &SnapshotReader<File>, wanted: &[KeyRange]) -> anyhow::Result<()> {
    let facts = reader.facts()?;
    if let Some(partial) = Partial::lacking(&facts, wanted) {
        ensure!(
            flags.accept_loss,
            "the snapshot has {partial}, so the cluster would lack the others. Restore a backup and put these keys \
             back with `tailwater restore --snapshot`, or add --accept-loss"
        );
    }
    if facts.is_from_memory() && reader.leases()?.next()?.is_some() {
        tracing::info!(
            "the snapshot lacks the TTLs of its leases, so they get an hour. If a lock's holder is gone, end its lease \
             with `tailwater lease revoke`"
        );
    }
    Ok(())
}

/// A cell is raised when it gets its place, and the copy of a running etcd lacks no revision.
fn chosen_bump(flags: &RestoreFlags) -> Bump {
    if flags.cell.is_some() || flags.from.is_some() {
        flags.bump_revision.without_leader()
    } else {
        flags.bump_revision
    }
}

/// Returns what the clock needs to know about the snapshot at `path`.
fn backup(flags: &RestoreFlags, reader: &SnapshotReader<File>, path: &Path) -> anyhow::Result<Backup> {
    let mut archived = Revision(0);
    if !flags.store.archive.is_empty() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        archived = runtime.block_on(Box::pin(archive::highest_revision(&flags.store, chosen_bump(flags))))?;
    }
    let written = path.metadata()?.modified()?.duration_since(UNIX_EPOCH);
    Ok(Backup {
        revision: Revision(Shape::of(reader, &reader.facts()?)?.revision),
        archived,
        written_ms: written.ok().and_then(|time| u64::try_from(time.as_millis()).ok()),
        has_cells: flags.cell.is_some() || reader.cells()?.is_some(),
    })
}

/// Returns the table of cells and the slot for `--cell`, and warns about data that the restored store will lack.
fn chosen_cell(flags: &RestoreFlags, reader: &SnapshotReader<File>) -> anyhow::Result<Option<(CellTable, Slot)>> {
    let saved =
        reader.cells()?.map(CellTable::new).transpose().map_err(anyhow::Error::msg)?.filter(CellTable::has_several);
    for cell in saved.iter().flat_map(CellTable::cells).filter(|cell| cell.is_left_out) {
        ensure!(
            flags.cell.as_ref() != Some(&cell.name),
            "the snapshot was saved without the cell {}; use a snapshot that includes it, or replace the cell with \
             an empty cluster",
            cell.name
        );
        ensure!(
            flags.accept_loss || flags.cell.is_some() || !flags.spans.spans().is_empty() && !flags.except,
            "the snapshot was saved without the cell {}, so the cluster would lack its keys. Use a snapshot of all \
             cells, restore one cell with --cell, or add --accept-loss",
            cell.name
        );
        tracing::warn!(cell = cell.name, "the snapshot was saved without this cell's keys");
    }
    let Some(name) = &flags.cell else {
        if let Some((table, open)) = saved.as_ref().and_then(|table| Some((table, table.open_move()?)))
            && table[open.owner()].is_left_out
            && !table[open.other()].is_left_out
        {
            tracing::warn!(
                cell = table[open.owner()].name,
                "the snapshot was saved during a move, so it may have an incomplete copy of some of this cell's keys"
            );
        }
        if !flags.spans.spans().is_empty() {
            tracing::warn!(
                "only some of the keys are being restored, and a member started on this data will serve clients as \
                 if the rest did not exist; to split a cluster into cells, use --cell and --layout"
            );
        } else if saved.iter().flat_map(CellTable::cells).filter(|cell| !cell.is_left_out).count() > 1 {
            tracing::warn!(
                "merging the snapshot's cells into a single cell; to restore only one of them, such as the home \
                 cell, use --cell"
            );
        }
        return Ok(None);
    };
    let table = flags.layout.as_deref().map(layout::read).transpose()?.or_else(|| saved.clone());
    let table = table.context("the snapshot has no table of cells; specify the cells' key ranges with --layout")?;
    let slot = table.named(name).map_err(anyhow::Error::msg)?;
    let lacking = saved.map(|saved| lacking_ranges(&saved, &table, slot)).unwrap_or_default().join(", and ");
    if !lacking.is_empty() {
        let loss =
            format!("the snapshot lacks {lacking}. The cell {name} would have none of them, however old they are");
        ensure!(flags.accept_loss, "{loss}. Restore a backup of all cells, or add --accept-loss");
        tracing::warn!("{loss}");
    }
    tracing::info!(cell = name, "the restored cell {AWAITS_PLACE}");
    Ok(Some((table, slot)))
}

/// Describes the ranges that `layout` gives to the cell in `slot`, but that a snapshot with the table `saved` leaves out.
fn lacking_ranges(saved: &CellTable, layout: &CellTable, slot: Slot) -> Vec<String> {
    let own = layout.split(&KeyRange::all()).into_iter().filter(|(owner, _)| *owner == slot);
    let lacking = own.flat_map(|(_, range)| saved.split(&range)).filter(|(owner, _)| saved[*owner].is_left_out);
    lacking
        .map(|(owner, range)| format!("{}, which were in the cell {}", range.describe(), saved[owner].name))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// No matter how early a restore is killed, the next start must recognize the leftover files.
    #[test]
    fn startup_detects_an_interrupted_restore() {
        let home = tempfile::tempdir().expect("a directory");
        fs::create_dir(home.path().join("state")).expect("made");
        let staged = home.path().join("IDENTITY.tmp");
        fs::write(&staged, "").expect("written");
        let error = DataDir::lock(home.path()).expect_err("half restored").to_string();
        assert!(error.contains("interrupted restore"), "{error}");
        fs::remove_file(staged).expect("removed");
        // A store creates the files in this order. The first is renamed to the second.
        for name in ["FORMAT.new", "FORMAT", "CURRENT"] {
            let file = home.path().join("state").join(name);
            fs::write(&file, "").expect("written");
            let error = DataDir::lock(home.path()).expect_err("half restored").to_string();
            assert!(error.contains("interrupted restore"), "after {name}: {error}");
            fs::remove_file(file).expect("removed");
        }
    }
}
