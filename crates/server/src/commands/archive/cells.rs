//! Chooses the archives that a command reads, in a cluster that may have several cells.

use anyhow::{Context as _, ensure};
use tailwater_archive::{Archive, ArchiveError, CellArchives, Point, Replayed, Sink, Target};
use tailwater_model::{CellTable, KeyRange, Revision, Slot, StorageError};

use super::{remark, say};
use crate::config::open_archive;
use crate::flags::StoreFlags;

/// One archive, or those of all cells.
pub(super) struct Chosen<'a> {
    store: &'a StoreFlags,
    /// The value of `--cell`.
    cell: Option<&'a str>,
    /// The home's archive, or that of `--cell`.
    pub(super) first: Archive,
    /// The last table, if several cells are chosen.
    pub(super) table: Option<CellTable>,
}

impl<'a> Chosen<'a> {
    /// `named` is the archive that `--archive` names.
    pub(super) async fn new(
        store: &'a StoreFlags,
        cell: Option<&'a str>,
        is_restore: bool,
        named: Archive,
    ) -> anyhow::Result<Self> {
        let table = named.table().await?;
        let Some(name) = cell else {
            return Ok(Self {
                store,
                cell,
                first: named,
                table: table.filter(|it| it.message().part == it[Slot::HOME].name),
            });
        };
        // The last table may lack a cell that an earlier revision has.
        let unknown = table.as_ref().and_then(|table| table.named(name).err());
        let first = match open(store, name) {
            _ if table.as_ref().is_some_and(|table| table.message().part == name) => named,
            Ok(archive) if !archive.is_empty().await? => archive,
            _ if table.is_none() && is_restore => named,
            _ => anyhow::bail!(unknown.unwrap_or_else(|| format!("the archive has no cell {name}"))),
        };
        Ok(Self { store, cell, first, table: None })
    }

    /// Returns the archives that hold keys of `range`. They have names if several cells are chosen.
    pub(super) fn holding(&self, range: &KeyRange) -> Vec<(Option<&str>, Result<Archive, ArchiveError>)> {
        let Some(table) = &self.table else { return vec![(None, Ok(self.first.clone()))] };
        let (key, range_end) = range.to_etcd();
        let open = |slot| if slot == Slot::HOME { Ok(self.first.clone()) } else { open(self.store, &table[slot].name) };
        table.owners(&key, &range_end).iter().map(|slot| (Some(&*table[slot].name), open(slot))).collect()
    }

    /// Runs a command for each archive, under a heading. A failure doesn't stop the others.
    pub(super) async fn each(&self, run: impl AsyncFn(&Archive) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut failed = Vec::new();
        for (name, archive) in self.holding(&KeyRange::all()) {
            let Some(name) = name else { return run(&archive?).await };
            say(&format!("Cell {name}:"))?;
            if let Err(error) = async { run(&archive?).await }.await {
                remark(&format!("{error:#}"));
                failed.push(name);
            }
        }
        ensure!(failed.is_empty(), "this failed for the cells: {}", failed.join(", "));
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
        ensure!(without.is_empty(), "give either --cell or --without");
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
        for archive in self.holding(&KeyRange::all()).into_iter().filter_map(|(_, archive)| archive.ok()) {
            highest = highest.max(archive.highest_revision().await?);
        }
        Ok(highest)
    }
}

fn open(home: &StoreFlags, name: &str) -> Result<Archive, ArchiveError> {
    // The name may come from the archive, and becomes a part of a path.
    crate::flags::cell_name(name).map_err(|reason| ArchiveError::Refused(reason.into()))?;
    let archive = format!("{}/{}", home.archive.trim_end_matches('/'), CellTable::archive_folder(name));
    Ok(open_archive(&StoreFlags { archive, ..home.clone() }, false).map_err(ArchiveError::Refused)?.patient())
}
