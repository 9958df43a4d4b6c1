//! Finds out which cell owned some keys at which revisions, for the commands that show changes.
//!
//! A cell's archive also has the copies and deletes of moves. These are outside of the periods in which the cell owned
//! the keys, so reading only those periods skips them.

use std::collections::BTreeMap;

use tailwater_archive::{Archive, ArchiveError};
use tailwater_model::{CellTable, KeyRange, Revision, Slot};

use super::{Chosen, remark};

/// A period in which one cell owned some of the keys.
pub(super) struct Owner {
    pub(super) archive: Archive,
    /// The revision at which the period began, or 0 if no move came before it.
    pub(super) since: Revision,
    /// The part of the period that the command has asked for.
    pub(super) revisions: (Revision, Revision),
    /// Set if the period ended because the cell was removed. Its keys then disappeared without delete events.
    pub(super) removal: Option<Removal>,
    /// The table of the period and the cell's slot, if keys have ever moved.
    place: Option<(CellTable, Slot)>,
}

pub(super) struct Removal {
    pub(super) name: String,
    /// The first revision at which the cell is no longer part of the cluster.
    pub(super) revision: Revision,
}

impl Owner {
    /// Whether the cell's changes to `key` count in this period.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.place.as_ref().is_none_or(|(table, slot)| table.owner(key) == *slot)
    }
}

impl Chosen<'_> {
    /// Returns the owners of `range` between two revisions. A key's owners are in the order in which they had it.
    pub(super) async fn owners(
        &self,
        incarnation: Option<u64>,
        range: &KeyRange,
        revisions: (Revision, Revision),
    ) -> Result<Vec<Owner>, ArchiveError> {
        // With several cells, an incarnation is that of the cell that has the keys.
        let tables = self.first.tables_of_moves(incarnation.filter(|_| self.table.is_none()), revisions).await?;
        if tables.iter().any(CellTable::has_moves) {
            self.owners_by_period(tables, range, revisions).await
        } else {
            self.fixed_owners(range, revisions).await
        }
    }

    async fn owners_by_period(
        &self,
        tables: Vec<CellTable>,
        range: &KeyRange,
        (from, to): (Revision, Revision),
    ) -> Result<Vec<Owner>, ArchiveError> {
        let (key, range_end) = range.to_etcd();
        let last = tables.last().expect("a table has moves").clone();
        let removed_at = |table: &CellTable, slot: usize| {
            table.cells().get(slot).filter(|cell| cell.is_removed).map(|cell| Revision(cell.since))
        };
        let began = |table: &CellTable| {
            let removals = (0..table.cells().len()).filter_map(|slot| removed_at(table, slot));
            removals.fold(table.moved_at(&key, &range_end), Revision::max)
        };
        // The periods are keyed by their first revision. A cell that has lost all its ranges may be removed within a
        // period, which doesn't change that period's owners.
        let periods: BTreeMap<_, _> = tables.into_iter().map(|table| (began(&table), table)).collect();
        let mut owners = Vec::new();
        for (&since, table) in periods.range(..=to) {
            let end = periods.keys().copied().find(|next| *next > since);
            if end.is_some_and(|end| end <= from) {
                continue;
            }
            let is_chosen = |slot: &Slot| self.covers_all(table) || table[*slot].name == table.message().part;
            for slot in table.owners(&key, &range_end).iter().filter(is_chosen) {
                let name = table[slot].name.clone();
                let removed = removed_at(&last, slot.0);
                let archive = match self.open(table, slot) {
                    Ok(archive) if removed.is_none() || !archive.is_empty().await? => archive,
                    Err(error) if removed.is_none() => return Err(error),
                    _ => {
                        remark(&format!("Warning: this leaves out the removed cell {name}, whose archive is gone."));
                        continue;
                    }
                };
                owners.push(Owner {
                    archive,
                    since,
                    revisions: (from.max(since), end.map_or(to, |end| end.min(to))),
                    removal: removed.filter(|_| removed == end).map(|revision| Removal { name, revision }),
                    place: Some((table.clone(), slot)),
                });
            }
        }
        Ok(owners)
    }

    /// Returns the owners in a cluster in which no keys have moved: any removed cells, and then the current ones.
    async fn fixed_owners(
        &self,
        range: &KeyRange,
        revisions: (Revision, Revision),
    ) -> Result<Vec<Owner>, ArchiveError> {
        let owner = |archive, removal| Owner { archive, since: Revision(0), revisions, removal, place: None };
        let Some(table) = self.first.last_table().await?.filter(|table| self.covers_all(table)) else {
            return Ok(vec![owner(self.first.clone(), None)]);
        };
        let (key, range_end) = range.to_etcd();
        let mut owners = Vec::new();
        for (slot, cell) in table.cells().iter().enumerate() {
            if !cell.is_removed || cell.since <= revisions.0.0 {
                continue;
            }
            // The cell's folder may have been deleted since its removal.
            let Ok(archive) = self.open(&table, Slot(slot)) else { continue };
            // The home cell's table no longer lists the ranges of a removed cell.
            let its = archive.table().await?;
            if its.is_some_and(|its| its.owners(&key, &range_end).iter().any(|owner| owner == Slot(slot))) {
                owners.push(owner(archive, Some(Removal { name: cell.name.clone(), revision: Revision(cell.since) })));
            }
        }
        for slot in table.owners(&key, &range_end).iter() {
            owners.push(owner(self.open(&table, slot)?, None));
        }
        Ok(owners)
    }
}
