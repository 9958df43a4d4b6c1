//! Chooses the archives that a command reads, in a cluster that may have several cells.

use anyhow::{Context as _, ensure};
use tailwater_archive::{Archive, ArchiveError, CellArchives, Point, Replayed, Sink, Stretch, Target};
use tailwater_config::flags::StoreFlags;
use tailwater_config::open_archive;
use tailwater_model::{CellTable, KeyRange, Revision, Slot, StorageError};

use super::{remark, say};
use crate::commands::bump::require_amount;
use crate::commands::snapshot::flags::Bump;

/// The archives that a command reads: a single one, or one for each cell.
pub(super) struct Chosen<'a> {
    store: &'a StoreFlags,
    /// The value of `--cell`.
    pub(super) cell: Option<&'a str>,
    /// The archive of the home cell, or of the cell named by `--cell`.
    pub(super) first: Archive,
    /// The latest table of cells, if the command reads several cells.
    pub(super) table: Option<CellTable>,
}

impl<'a> Chosen<'a> {
    /// `named` is the archive specified by `--archive`.
    pub(super) async fn new(
        store: &'a StoreFlags,
        cell: Option<&'a str>,
        is_restore: bool,
        named: Archive,
    ) -> anyhow::Result<Self> {
        let last = named.last_table().await?;
        let table = last.clone().filter(CellTable::has_several);
        let Some(name) = cell else {
            return Ok(Self { store, cell, first: named, table: table.filter(is_of_home) });
        };
        // The latest table may lack a cell that existed at an earlier revision.
        let unknown = table.as_ref().and_then(|table| table.named(name).err());
        let first = match open(store, name) {
            _ if last.is_some_and(|last| last.message().part == name) => named,
            Ok(archive) if !archive.is_empty().await? => archive,
            _ if table.is_none() && is_restore => named,
            _ => anyhow::bail!(unknown.unwrap_or_else(|| format!("the archive has no cell {name}"))),
        };
        Ok(Self { store, cell, first, table: None })
    }

    /// Returns all archives, each with its cell's name if several cells are selected. A cell without ranges counts too,
    /// because it may have had some.
    pub(super) fn all(&self) -> Vec<(Option<&str>, Result<Archive, ArchiveError>)> {
        let Some(table) = &self.table else { return vec![(None, Ok(self.first.clone()))] };
        table.all().iter().map(|slot| (Some(&*table[slot].name), self.open(table, slot))).collect()
    }

    /// Opens the archive of a cell in `table`, which must come from the first archive.
    pub(super) fn open(&self, table: &CellTable, slot: Slot) -> Result<Archive, ArchiveError> {
        let name = &table[slot].name;
        if *name == table.message().part { Ok(self.first.clone()) } else { open(self.store, name) }
    }

    /// Whether the command covers all cells of `table`, which must come from the first archive.
    pub(super) fn covers_all(&self, table: &CellTable) -> bool {
        self.cell.is_none() && is_of_home(table)
    }

    /// Runs a command for each archive, under a heading. A failure doesn't stop the others.
    pub(super) async fn each(&self, run: impl AsyncFn(&Archive) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut failed = Vec::new();
        for (name, archive) in self.all() {
            let Some(name) = name else { return run(&archive?).await };
            say(&format!("Cell {name}:"))?;
            if let Err(error) = async { run(&archive?).await }.await {
                remark(&format!("{error:#}"));
                failed.push(name);
            }
        }
        ensure!(failed.is_empty(), "the command failed for these cells: {}", failed.join(", "));
        Ok(())
    }

    pub(super) async fn replay<S: Sink>(
        &self,
        (point, without): ((Option<u64>, Target), &[String]),
        range: &KeyRange,
        new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> anyhow::Result<Replayed<S>> {
        let Some(name) = self.cell else {
            let open = &|name: &str| open(self.store, name);
            return Ok(CellArchives { home: &self.first, open, without }.replay(point, range, new_sink).await?);
        };
        ensure!(without.is_empty(), "--cell and --without can't be used together");
        let replayed = self.first.replay(point, range, new_sink).await?;
        let part = replayed.part()?.filter(|table| table.message().part == name);
        part.map(|_| replayed).with_context(|| format!("the archive has no cell {name} at that point"))
    }

    pub(super) async fn latest(&self) -> Result<Point, ArchiveError> {
        CellArchives { home: &self.first, open: &|name| open(self.store, name), without: &[] }.latest().await
    }

    /// See [`Archive::highest_revision`].
    pub(super) async fn highest_revision(&self) -> Result<Revision, ArchiveError> {
        let mut highest = Revision(0);
        for archive in self.all().into_iter().filter_map(|(_, archive)| archive.ok()) {
            highest = highest.max(archive.highest_revision().await?);
        }
        Ok(highest)
    }

    /// Fails if `bump` relies on the highest revision, and an archive can't show it.
    pub(super) async fn require_known_end(&self, bump: Bump) -> anyhow::Result<()> {
        for archive in self.all().into_iter().filter_map(|(_, archive)| archive.ok()) {
            if let Some(reason) = archive.unknown_end().await? {
                require_amount(
                    bump,
                    &format!("the archive's highest revision is unknown, because {reason}. Make that readable"),
                )?;
            }
        }
        Ok(())
    }
}

/// Returns the lowest revision at which any of these archives ends, provided that all of them can restore it. Empty
/// archives are ignored.
pub(super) fn shared_end(archives: &[Vec<Stretch>]) -> Option<Revision> {
    let end = archives.iter().filter_map(|stretches| Some(stretches.last()?.last.revision)).min()?;
    let has_end = |stretch: &Stretch| (stretch.first.revision..=stretch.last.revision).contains(&end);
    archives.iter().all(|stretches| stretches.is_empty() || stretches.iter().any(has_end)).then_some(end)
}

fn is_of_home(table: &CellTable) -> bool {
    table.message().part == table[Slot::HOME].name
}

fn open(home: &StoreFlags, name: &str) -> Result<Archive, ArchiveError> {
    // Validate the name, because it may come from the archive and becomes part of a path.
    crate::commands::cells::flags::name(name).map_err(|reason| ArchiveError::Refused(reason.into()))?;
    let archive = format!("{}/{}", home.archive.trim_end_matches('/'), CellTable::archive_folder(name));
    Ok(open_archive(&StoreFlags { archive, ..home.clone() }, false).map_err(ArchiveError::Refused)?.patient())
}

/// Logs a replay's warnings, and describes the point that the replay reached.
pub(super) fn describe<S>(replayed: &Replayed<S>) -> String {
    for reason in &replayed.warnings {
        tracing::warn!(reason, "the restored point may not be the one that you asked for");
    }
    format!("{} of incarnation {}", Point::from(replayed.point), replayed.incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_share_the_lowest_end_only_while_all_archives_have_it() {
        let point = |revision| Point { revision: Revision(revision), clock_ms: 0 };
        let stretch = |first, last| Stretch { first: point(first), last: point(last), bases: 1, segments: 1, bytes: 1 };
        assert_eq!(shared_end(&[vec![stretch(1, 9), stretch(20, 30)], vec![stretch(2, 5)], vec![]]), Some(Revision(5)));
        assert_eq!(shared_end(&[vec![stretch(6, 9)], vec![stretch(2, 5)]]), None);
        assert_eq!(shared_end(&[]), None);
    }
}
