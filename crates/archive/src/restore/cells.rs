//! Restores several cells at one revision or time.
//!
//! Each cell has an archive of its own, and their writers don't cooperate. They needn't: a cell that has reached a
//! revision never writes at or below it, so the cells' states at any one revision are what a list would show there.
//!
//! A time has no such revision, because a cell that is away or idle stays behind. So each cell is read at that time.

use std::cell::RefCell;

use tailwater_model::{CellTable, Event, KeyRange, Revision, Slot, StorageError};

use super::{Merged, Replayed, Sink, Target};
use crate::check::Discard;
use crate::{Archive, ArchiveError, Point};

/// The archives of a cluster that may have several cells.
pub struct CellArchives<'a> {
    /// The archive of the home, or of the only cell.
    pub home: &'a Archive,
    /// Opens the archive of another cell by its name.
    pub open: &'a dyn Fn(&str) -> Result<Archive, ArchiveError>,
    /// The names of the cells to leave out.
    pub without: &'a [String],
}

/// Passes one cell's keys on to the sink of all.
struct Owned<'a, S>(&'a RefCell<&'a mut S>, &'a CellTable, Slot);

impl<S: Sink> Sink for Owned<'_, S> {
    fn overlay(&mut self, event: Event) -> Result<(), StorageError> {
        if self.1.owner(event.key()) == self.2 { self.0.borrow_mut().overlay(event) } else { Ok(()) }
    }
}

impl Archive {
    /// Returns the table at the end of the archive, if its cell is one of several. The table's `part` names that cell.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn table(&self) -> Result<Option<CellTable>, ArchiveError> {
        for life in self.lives(None).await?.rev() {
            match self.head(life).await {
                Ok(Some(head)) => {
                    return Ok(head.table.and_then(|it| CellTable::new(it).ok()).filter(CellTable::has_several));
                }
                Err(error @ ArchiveError::Store(_)) => return Err(error),
                // Whoever reads the archive next reports that.
                Ok(None) | Err(_) => {}
            }
        }
        Ok(None)
    }
}

impl CellArchives<'_> {
    /// Like [`Archive::replay`], for all cells that hold keys of `range`. The latest point is the lowest revision at
    /// which any of them ends. `life` is the home's.
    ///
    /// # Errors
    /// Fails if any of these archives lacks the point, or if one ends long before another.
    pub async fn replay<S: Sink>(
        &self,
        (life, target): (Option<u64>, Target),
        range: &KeyRange,
        mut new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> Result<Replayed<S>, ArchiveError> {
        let mut all = self.home.replay((life, target), range, &mut new_sink).await?;
        let Some(table) = table_of_home(&all)? else { return Ok(all) };
        for name in self.without {
            if table.named(name).map_err(ArchiveError::Refused)? == Slot::HOME {
                return Err(ArchiveError::Refused("the home can't be left out; restore each cell with --cell".into()));
            }
        }
        let (revision, warnings) = self.cut(&table, &all, target, range).await?;
        if revision.0 < all.mark.revision {
            drop(all);
            all = self.home.replay((life, Target::Revision(revision)), range, new_sink).await?;
        }
        all.warnings.extend(warnings);
        let Some(table) = table_of_home(&all)? else { return Ok(all) };
        let (sink, mut merged) = (RefCell::new(&mut all.sink), Merged { slots: 1, ..Merged::default() });
        let target = if matches!(target, Target::Time(_)) { target } else { Target::Revision(revision) };
        for slot in self.others(&table, range) {
            // A second attempt from an older base overwrites all that the first has passed on.
            let (name, new_sink) = (&table[slot].name, || Ok(Owned(&sink, &table, slot)));
            let reading = async { (self.open)(name)?.replay((None, target), range, new_sink).await };
            let part = reading.await.map_err(|error| of_cell(name, &error))?;
            if !part.part()?.is_some_and(|its| its.agrees(&table, slot) && its.message().part == *name) {
                return Err(of_cell(name, &format!("its archive has another cluster at revision {revision}")));
            }
            all.mark.revision = all.mark.revision.max(part.mark.revision);
            all.mark.clock_ms = all.mark.clock_ms.max(part.mark.clock_ms);
            merged.slots |= 1 << slot.0;
            merged.leases.extend(part.state()?.leases);
            merged.quotas.extend(part.quotas()?.into_iter().filter(|quota| !quota.prefix.is_empty()));
            all.warnings.extend(part.warnings.iter().map(|warning| format!("cell {name}: {warning}")));
        }
        Ok(Replayed { merged: Some(merged), ..all })
    }

    /// Returns the latest point at which all cells can be restored.
    ///
    /// # Errors
    /// See [`CellArchives::replay`].
    pub async fn latest(&self) -> Result<Point, ArchiveError> {
        Ok(self.replay((None, Target::Latest), &KeyRange::all(), || Ok(Discard)).await?.mark.into())
    }

    /// Returns the revision at which the home is read for `target`, and warnings about it.
    async fn cut<S>(
        &self,
        table: &CellTable,
        home: &Replayed<S>,
        target: Target,
        range: &KeyRange,
    ) -> Result<(Revision, Vec<String>), ArchiveError> {
        let written = async |archive: &Archive, life| archive.head(life).await.map(|it| it.map_or(0, |it| it.as_of_ms));
        let mut ends = vec![(home.mark.revision, written(self.home, home.life).await?, &table[Slot::HOME].name)];
        let (mut warnings, no_keys) = (Vec::new(), KeyRange::Key(bytes::Bytes::new()));
        for slot in self.others(table, range).filter(|_| target == Target::Latest) {
            let name = &table[slot].name;
            let archive = (self.open)(name).map_err(|error| of_cell(name, &error))?;
            let end =
                archive.replay((None, target), &no_keys, || Ok(Discard)).await.map_err(|it| of_cell(name, &it))?;
            ends.push((end.mark.revision, written(&archive, end.life).await?, name));
            warnings.extend(end.warnings.iter().map(|warning| format!("cell {name}: {warning}")));
        }
        ends.sort();
        let ((revision, first_ms, first), (highest, last_ms, last)) = (ends[0], ends[ends.len() - 1]);
        // An idle cell writes only its heartbeats.
        let apart = std::time::Duration::from_millis(last_ms.saturating_sub(first_ms));
        if target == Target::Latest && revision < highest && apart > 2 * self.home.intervals.heartbeat {
            return Err(ArchiveError::Refused(format!(
                "the archive of the cell {first} ends {} s before that of the cell {last}. Take all cells back to there \
                 with --revision={revision}, leave one out with --without, or restore each with --cell",
                apart.as_secs()
            )));
        }
        Ok((Revision(revision), warnings))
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
