//! Keeps a new snapshot from replacing one that may be the last copy of some keys.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use tailwater_snapshot::{Limits, Shape, SnapshotReader};

use crate::commands::snapshot::flags::SaveFlags;

/// Fails if the file must be kept, whatever revision the cluster has.
pub(super) fn check(flags: &SaveFlags) -> anyhow::Result<()> {
    let Some(Ok(reader)) = flags.file.is_file().then(|| read(&flags.file)) else { return Ok(()) };
    let name = flags.file.display();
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

/// Returns the revision of the snapshot in `file`, if it is above what the cluster has `reported`.
pub(super) fn later_revision(file: &Path, reported: i64) -> Option<i64> {
    file.is_file().then(|| revision_of(file))?.ok().filter(|stored| *stored > reported)
}

/// Returns where a snapshot goes that may be below the one in `file`.
pub(super) fn lower_path(file: &Path) -> PathBuf {
    file.with_added_extension("lower")
}

pub(super) fn read(file: &Path) -> anyhow::Result<SnapshotReader<File>> {
    Ok(SnapshotReader::open(File::open(file)?, Limits::default())?)
}

pub(super) fn revision_of(file: &Path) -> anyhow::Result<i64> {
    let reader = read(file)?;
    Ok(Shape::of(&reader, &reader.facts()?)?.revision)
}
