//! `tailwater archive restore`.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use tailwater_api::cells::Table;
use tailwater_archive::{Directory, Target, bump_above};
use tailwater_data_dir::Restore;
use tailwater_eventlog::{EventLog, EventLogConfig};
use tailwater_model::{CellTable, KeyRange, Revision};
use tailwater_node::peers::snapshots;
use tailwater_state::revision_clock::{Backup, Raise};

use super::cells::describe;
use super::{Chosen, escaped, prefix, remark, say};
use crate::commands::archive::flags::PointFlags;
use crate::commands::bump::{announce, plan, prepare_for_others};
use crate::commands::cells::AWAITS_PLACE;

/// Size of the memtable, and of the block cache, for a store that is only read once.
const STORE_MEMORY_BYTES: usize = 16 << 20;
/// Minimum revision bump when restoring one cell of a multi-cell cluster. It ensures that all members of the cell start
/// at the same revision, even if the archive grows between their restores.
const CELL_BUMP: u64 = 1_000_000_000;

pub(super) async fn run(archive: &Chosen<'_>, flags: &PointFlags) -> anyhow::Result<()> {
    let target = flags.revision.map(Revision).map(Target::Revision).or(flags.time.map(Target::Time));
    let point = (flags.incarnation, target.unwrap_or(Target::Latest));
    if !flags.keys.prefix.is_empty() {
        // Reject `--without`, because the keys of the omitted cells would be deleted.
        ensure!(flags.without.is_empty(), prefix::FINDS_CELLS);
        return match &flags.snapshot {
            Some(file) => prefix::export(archive, point, &flags.keys.prefix, file).await,
            None => prefix::run(archive, point, &flags.keys, &flags.cluster).await,
        };
    }
    // The store is built next to its destination, so that a failed restore leaves nothing at the destination.
    let build = async |scratch: &Path| {
        let state = scratch.join("state");
        let mut replayed = archive.replay((point, &flags.without), &KeyRange::all(), || Directory::new(&state)).await?;
        if let Err(error) = replayed.check_complete() {
            bail!(
                "{error}. To restore that point anyway, replace --latest by --incarnation={} --revision={}",
                replayed.incarnation,
                replayed.point.revision
            );
        }
        let restored = describe(&replayed);
        let (revision, highest) = (Revision(replayed.point.revision), archive.highest_revision().await?);
        let cell = replayed.part()?.filter(|_| flags.snapshot.is_none());
        let has_leader = cell.is_none() && flags.snapshot.is_none();
        let chosen = if has_leader { flags.bump_revision } else { flags.bump_revision.without_leader() };
        // A replay to the end has shown where that is.
        if point != (None, Target::Latest) {
            archive.require_known_end(chosen).await?;
        }
        let backup = Backup { revision, archived: highest.max(revision), ..Backup::default() };
        let (Raise { amount: asked, is_from_clock }, pending) = plan(chosen, || Ok(backup))?;
        let bump = match cell {
            // The cell's revision is raised again when it is added to the table of cells. Still raise it above the
            // archive's here, because the archive may be the only record of the cell's highest revision.
            Some(table) => {
                remark(&format!("The cell {} {AWAITS_PLACE}.", escaped(table.message().part.as_bytes())));
                bump_above(revision, highest, asked.max(CELL_BUMP))
            }
            None if pending.is_some() => 0,
            None => bump(revision, highest, asked),
        };
        if is_from_clock && bump == asked {
            replayed.sink.note_unused_revisions();
        }
        let table = table_without(replayed.table()?, &flags.without);
        let revision = replayed.finish(bump, pending)?;
        pending.iter().for_each(announce);
        let raised = if asked > 0 { format!(", raised to revision {revision},") } else { String::new() };
        anyhow::Ok((table, format!("Restored {restored}{raised}")))
    };
    if let Some(file) = &flags.snapshot {
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let scratch = tempfile::Builder::new().prefix(".restoring-").tempdir_in(parent);
        let scratch = scratch.with_context(|| parent.display().to_string())?;
        let (table, restored) = build(scratch.path()).await?;
        save(&scratch.path().join("state"), file, table).await?;
        return say(&format!("{restored} to the snapshot {}", file.display()));
    }
    let config = flags.member.config()?;
    let path = &config.data_dir;
    let founding = config.founding.as_ref().ok_or_else(|| tailwater_data_dir::has_member(path))?;
    let restore = Restore::begin(path)?;
    let scratch = restore.scratch()?;
    let (_, restored) = build(&scratch).await?;
    tailwater_data_dir::move_contents(&scratch, path)?;
    prepare_for_others(flags.bump_revision, path, founding)?;
    restore.finish(founding)?;
    say(&format!("{restored} to {}", path.display()))
}

/// Returns the amount by which to raise the restored revision, and tells the operator if `asked` is too low.
fn bump(restored: Revision, highest: Revision, asked: u64) -> u64 {
    let bump = if asked == 0 { 0 } else { bump_above(restored, highest, asked) };
    if bump > asked {
        remark(&format!(
            "Clients may have seen revision {highest}, so the revision is raised by {bump}. If other members of this \
             restore are already running, start this one with an empty directory instead."
        ));
    } else if bump == 0 && highest > restored {
        remark(&format!(
            "Warning: clients may have seen revision {highest}. If they will use this data, restore with --bump-revision=auto."
        ));
    }
    bump
}

/// Returns the table that records which cells were left out of a snapshot, if any were.
fn table_without(restored: Option<CellTable>, without: &[String]) -> Option<Table> {
    let mut table = restored.filter(|_| !without.is_empty())?.without_secret().without_moves();
    table.part.clear();
    for cell in &mut table.cells {
        cell.is_left_out = without.contains(&cell.name);
    }
    Some(table)
}

async fn save(state: &Path, file: &Path, table: Option<Table>) -> anyhow::Result<()> {
    let memtable_bytes = STORE_MEMORY_BYTES;
    let block_cache_bytes = STORE_MEMORY_BYTES;
    let (log, _) = EventLog::open(&EventLogConfig { path: state.to_owned(), memtable_bytes, block_cache_bytes })?;
    Ok(tailwater_client::store_snapshot(snapshots::of_store(log, table)?, file).await.map(drop)?)
}
