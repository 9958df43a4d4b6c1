//! What moves between cells mean for one cell's archive.
//!
//! The writer stores every event of its cell, so also the target's copy of a range and the deletes of the sweep. The
//! tables of cells in the metadata journal say which of them clients could see.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_model::{CellTable, Event, KeyRange, Revision, StorageError};

use super::{Replayed, Sink, Target, table_of};
use crate::chain::{Chain, Link};
use crate::check::Discard;
use crate::{Archive, ArchiveError};

/// Forwards all keys except those of one range.
struct Except<'a, S>(S, &'a KeyRange);

impl<S: Sink> Sink for Except<'_, S> {
    fn overlay(&mut self, event: Event) -> Result<(), StorageError> {
        if self.1.contains(event.key()) { Ok(()) } else { self.0.overlay(event) }
    }
}

impl Archive {
    /// Repeats a replay if it has ended during a move, with a copy of keys that another cell owns. That isn't known
    /// before the end, and a sink can't take keys back.
    pub(super) async fn without_copy<S: Sink>(
        &self,
        replayed: Replayed<S>,
        range: &KeyRange,
        mut new_sink: impl FnMut() -> Result<S, StorageError>,
    ) -> Result<Replayed<S>, ArchiveError> {
        let Some(table) = replayed.part()? else { return Ok(replayed) };
        let (key, range_end) = range.to_etcd();
        let copied = table.open_move().filter(|open| table[open.other()].name == table.message().part);
        let Some(copied) = copied.filter(|open| open.overlaps(&key, &range_end)) else { return Ok(replayed) };
        let Replayed { sink, incarnation, point, warnings, is_incomplete, rows, merged } = replayed;
        drop(sink);
        let new_sink = || Ok(Except(new_sink()?, &copied.range));
        let sink = self.replay_stored((Some(incarnation), Target::ArchivePoint(point)), range, new_sink).await?.sink.0;
        Ok(Replayed { sink, incarnation, point, warnings, is_incomplete, rows, merged })
    }

    /// Returns the tables of cells that this archive's cell had between two revisions, roughly in order, and then its
    /// last one. Returns none if no keys have ever moved. Chooses the incarnation as [`Archive::history`] does.
    ///
    /// # Errors
    /// Fails on an object store error, or if an object is damaged or the incarnation has no base.
    pub async fn tables_of_moves(
        &self,
        incarnation: Option<u64>,
        (from, to): (Revision, Revision),
    ) -> Result<Vec<CellTable>, ArchiveError> {
        if !self.has_moves().await? {
            return Ok(Vec::new());
        }
        let incarnation = self.base_before(incarnation, to).await?.incarnation;
        let base = self.base_before(Some(incarnation), from).await?;
        let mut tables = Vec::from_iter(self.load(&base, &KeyRange::Key(Bytes::new()), Discard).await?.table()?);
        let mut chain = Chain::after(self, &base).await?;
        while chain.point.revision < to.0 {
            match chain.next().await? {
                Link::Changes(_, journal) => {
                    for row in journal.into_iter().filter_map(|entry| entry.row) {
                        tables.extend(table_of(&BTreeMap::from([(row.key, row.value)]))?);
                    }
                }
                Link::Gap => {}
                Link::End => break,
            }
        }
        // A gap may hide a change.
        let last = self.head(incarnation).await?.and_then(|head| head.table);
        tables.extend(last.and_then(|last| CellTable::new(last).ok()));
        Ok(tables)
    }

    /// Whether a move has begun in any incarnation.
    async fn has_moves(&self) -> Result<bool, ArchiveError> {
        for incarnation in self.incarnations(None).await?.rev() {
            match self.head(incarnation).await {
                Ok(Some(head)) if head.table.as_ref().is_some_and(|table| table.step > 0) => return Ok(true),
                Err(error @ ArchiveError::Store(_)) if !error.is_cold() => return Err(error),
                // A command that needs an unreadable head reports it later.
                Ok(_) | Err(_) => {}
            }
        }
        Ok(false)
    }
}
