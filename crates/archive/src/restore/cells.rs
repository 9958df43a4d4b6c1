//! Restores several cells at one revision or time.
//!
//! Each cell has its own archive, and their writers don't coordinate. They don't need to: a cell that has reached a
//! revision never writes at or below it, so the cells' states at any one revision match what a range read at that
//! revision would return.
//!
//! A time doesn't map to a single revision, because a cell that is down or idle lags behind. So each cell is read at
//! that time.
//!
//! The home cell's table at the restored point says which cell has which keys. Another cell's own table may lack the
//! last step of a move.

use std::cell::RefCell;
use std::time::Duration;

use tailwater_model::{CellTable, Event, KeyRange, Revision, Slot, StorageError};

use super::{Merged, Replayed, Sink, Target};
use crate::check::Discard;
use crate::{Archive, ArchiveError, Point};

/// The archives of a cluster that may have several cells.
pub struct CellArchives<'a> {
    /// The archive of the home cell, or of the only cell.
    pub home: &'a Archive,
    /// Opens the archive of another cell by its name.
    pub open: &'a dyn Fn(&str) -> Result<Archive, ArchiveError>,
    /// The names of the cells to leave out.
    pub without: &'a [String],
}

/// Forwards the keys that one cell owns to the shared sink.
struct Owned<'a, S>(&'a RefCell<&'a mut S>, &'a CellTable, Slot);

impl<S: Sink> Sink for Owned<'_, S> {
    fn overlay(&mut self, event: Event) -> Result<(), StorageError> {
        if self.1.owner(event.key()) == self.2 { self.0.borrow_mut().overlay(event) } else { Ok(()) }
    }
}

impl Archive {
    /// Returns the latest archived table of cells, or `None` if the cluster has only one cell. The table's `part`
    /// identifies this archive's cell.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn table(&self) -> Result<Option<CellTable>, ArchiveError> {
        Ok(self.last_table().await?.filter(CellTable::has_several))
    }

    /// Like [`Archive::table`], but also returns the table of a home cell with no other cells. That table still lists
    /// the removed cells.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn last_table(&self) -> Result<Option<CellTable>, ArchiveError> {
        for incarnation in self.incarnations(None).await?.rev() {
            match self.head(incarnation).await {
                Ok(Some(head)) => return Ok(head.table.and_then(|it| CellTable::new(it).ok())),
                Err(error @ ArchiveError::Store(_)) => return Err(error),
                // Ignore a damaged head here. The next read of the archive will report it.
                Ok(None) | Err(_) => {}
            }
        }
        Ok(None)
    }

    /// Returns the time up to which an incarnation contains every write, or 0 if its last segment is lost.
    async fn written_ms(&self, incarnation: u64) -> Result<u64, ArchiveError> {
        Ok(self.head(incarnation).await?.map_or(0, |head| head.as_of_ms))
    }
}

impl CellArchives<'_> {
    /// Like [`Archive::replay`], for all cells that overlap `range`. The latest point is the lowest revision at which
    /// any of their archives ends. `incarnation` refers to the home cell's archive.
    ///
    /// # Errors
    /// Fails if any of these archives lacks the point, or if one ends long before another.
    pub async fn replay<S: Sink>(
        &self,
        (incarnation, target): (Option<u64>, Target),
        range: &KeyRange,
        mut new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> Result<Replayed<S>, ArchiveError> {
        let mut all = self.home.replay((incarnation, target), range, &mut new_sink).await?;
        let Some(table) = table_of_home(&all)? else { return Ok(all) };
        for name in self.without {
            if table.named(name).map_err(ArchiveError::Refused)? == Slot::HOME {
                return Err(ArchiveError::Refused(
                    "the home cell can't be excluded; to restore cells individually, use --cell".into(),
                ));
            }
        }
        let mut unchecked = (target == Target::Latest).then_some(table);
        while let Some(table) = unchecked {
            let revision = self.shared_end(&table, &mut all, range).await?;
            if revision.0 < all.point.revision {
                let Replayed { sink, warnings, is_incomplete, .. } = all;
                drop(sink);
                all = self.home.replay((incarnation, Target::Revision(revision)), range, &mut new_sink).await?;
                all.warnings.extend(warnings);
                all.is_incomplete = is_incomplete;
            }
            // Before a move, the keys were in a cell whose archive may end even earlier.
            unchecked = table_of_home(&all)?.filter(|earlier| earlier.last_moved_at() < table.last_moved_at());
        }
        let point = (Some(all.incarnation), Target::Revision(Revision(all.point.revision)));
        if let Some(all) = self.add_others(all, target, range).await? {
            return Ok(all);
        }
        let mut all = self.home.replay(point, range, new_sink).await?;
        all.warnings.push("keys were moving at that time, so all cells are read at the home cell's revision".into());
        Ok(self.add_others(all, point.1, range).await?.expect("only a time can be ambiguous"))
    }

    /// Adds the other cells to a replay of the home cell. Returns `None` if `target` is a time at which a cell and the
    /// home cell are on different sides of a move, because the cell may then lack the moved keys.
    async fn add_others<S: Sink>(
        &self,
        mut all: Replayed<S>,
        target: Target,
        range: &KeyRange,
    ) -> Result<Option<Replayed<S>>, ArchiveError> {
        let Some(table) = table_of_home(&all)? else { return Ok(Some(all)) };
        let (target, wanted_ms) = match target {
            Target::Time(time) => (target, time),
            _ => (Target::Revision(Revision(all.point.revision)), all.point.clock_ms),
        };
        let last_cells = self.home.head(all.incarnation).await?.and_then(|head| head.table).unwrap_or_default().cells;
        let sink = RefCell::new(&mut all.sink);
        let mut merged = Merged { slots: 1, ..Merged::default() };
        for slot in self.others(&table, range) {
            // Retrying with the same sink is safe, because a second attempt overwrites everything that the first one
            // wrote.
            let name = &table[slot].name;
            let new_sink = || Ok(Owned(&sink, &table, slot));
            let is_removed = last_cells.get(slot.0).is_some_and(|cell| cell.is_removed);
            let reading = async {
                let archive = (self.open)(name)?;
                match archive.replay_stored((None, target), range, new_sink).await {
                    Err(ArchiveError::TooNew(end)) if is_removed => {
                        self.end_of_removed(&archive, end, wanted_ms, range, new_sink).await
                    }
                    part => part,
                }
            };
            let part = reading.await.map_err(|error| of_cell(name, &error))?;
            let Some(its) = part.part()?.filter(|its| its.agrees(&table, slot) && its.message().part == *name) else {
                return Err(of_cell(
                    name,
                    &"at the requested point, the cell's archive belongs to a different cluster",
                ));
            };
            if matches!(target, Target::Time(_)) && its[slot].spans != table[slot].spans {
                return Ok(None);
            }
            all.point.revision = all.point.revision.max(part.point.revision);
            all.point.clock_ms = all.point.clock_ms.max(part.point.clock_ms);
            merged.slots |= 1 << slot.0;
            merged.leases.extend(part.state()?.leases);
            merged.quotas.extend(part.quotas()?.into_iter().filter(|quota| !quota.prefix.is_empty()));
            all.warnings.extend(part.warnings.iter().map(|warning| format!("cell {name}: {warning}")));
        }
        Ok(Some(Replayed { merged: Some(merged), ..all }))
    }

    /// Returns the latest point at which all cells can be restored.
    ///
    /// # Errors
    /// See [`CellArchives::replay`].
    pub async fn latest(&self) -> Result<Point, ArchiveError> {
        Ok(self.replay((None, Target::Latest), &KeyRange::all(), || Ok(Discard)).await?.point.into())
    }

    /// Reads the `end` of a removed cell's archive, if that is close to the requested time. The archive stops growing
    /// when the cell is removed, so it never covers the time after its last heartbeat.
    async fn end_of_removed<S: Sink>(
        &self,
        archive: &Archive,
        end: Point,
        wanted_ms: u64,
        range: &KeyRange,
        new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> Result<Replayed<S>, ArchiveError> {
        let mut part = archive.replay_stored((None, Target::Revision(end.revision)), range, new_sink).await?;
        let written_ms = archive.written_ms(part.incarnation).await?;
        if Duration::from_millis(wanted_ms.saturating_sub(written_ms)) > self.silence_max() {
            return Err(ArchiveError::TooNew(end));
        }
        let end = Point { clock_ms: written_ms, ..end };
        part.warnings.push(format!("it was removed, and its archive ends at {end}, so any later writes are missing"));
        Ok(part)
    }

    /// Returns the lowest revision at which any cell's archive ends. Adds the problems of these ends to `home`.
    async fn shared_end<S>(
        &self,
        table: &CellTable,
        home: &mut Replayed<S>,
        range: &KeyRange,
    ) -> Result<Revision, ArchiveError> {
        let mut ends =
            vec![(home.point.revision, self.home.written_ms(home.incarnation).await?, &table[Slot::HOME].name)];
        let no_keys = KeyRange::Key(bytes::Bytes::new());
        for slot in self.others(table, range) {
            let name = &table[slot].name;
            let archive = (self.open)(name).map_err(|error| of_cell(name, &error))?;
            let end = archive.replay_stored((None, Target::Latest), &no_keys, || Ok(Discard)).await;
            let end = end.map_err(|error| of_cell(name, &error))?;
            ends.push((end.point.revision, archive.written_ms(end.incarnation).await?, name));
            home.warnings.extend(end.warnings.iter().map(|warning| format!("cell {name}: {warning}")));
            home.is_incomplete |= end.is_incomplete;
        }
        ends.sort();
        let (revision, first_ms, first) = ends[0];
        let (highest, last_ms, last) = ends[ends.len() - 1];
        let apart = Duration::from_millis(last_ms.saturating_sub(first_ms));
        if revision < highest && apart > self.silence_max() {
            return Err(ArchiveError::Refused(format!(
                "the archive of the cell {first} ends {} s before that of the cell {last}. Restore all cells to that \
                 point with --revision={revision}, leave one out with --without, or restore each with --cell",
                apart.as_secs()
            )));
        }
        Ok(Revision(revision))
    }

    /// Returns how far one healthy archive may lag behind another. An idle cell writes only heartbeats.
    fn silence_max(&self) -> Duration {
        2 * self.home.intervals.heartbeat
    }

    fn others(&self, table: &CellTable, range: &KeyRange) -> impl Iterator<Item = Slot> {
        let (key, range_end) = range.to_etcd();
        table
            .owners(&key, &range_end)
            .without(Slot::HOME)
            .iter()
            .filter(|slot| !self.without.contains(&table[*slot].name))
    }
}

fn table_of_home<S>(replayed: &Replayed<S>) -> Result<Option<CellTable>, StorageError> {
    Ok(replayed.part()?.filter(|table| table.message().part == table[Slot::HOME].name))
}

fn of_cell(name: &str, error: &impl std::fmt::Display) -> ArchiveError {
    ArchiveError::Refused(format!("cell {name}: {error}; a restore can leave it out with --without={name}"))
}
