//! Inspects changes in an archive without restoring it.

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use tailwater_api::archive::Base;
use tailwater_model::{Event, EventKind, KeyRange, Revision};

use crate::archive::unless_lost;
use crate::chain::{Chain, Link};
use crate::{Archive, ArchiveError, Point};

/// A single change to a key.
#[derive(Clone, Debug)]
pub struct Change {
    /// The put or delete.
    pub event: Event,
    /// When the leader accepted the write, in Unix milliseconds; 0 if that was before the archive began.
    pub clock_ms: u64,
}

/// How a key differs between two revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The key exists only at the later revision.
    Added,
    /// The key exists at both revisions and was written in between.
    Changed,
    /// The key exists only at the earlier revision.
    Deleted,
}

impl Archive {
    /// Returns an incarnation's retained bases, newest first, skipping any that are lost.
    pub(crate) async fn whole_bases(
        &self,
        incarnation: u64,
    ) -> Result<impl Stream<Item = Result<Base, ArchiveError>>, ArchiveError> {
        Ok(self.bases(incarnation).await?.filter_map(async |base| unless_lost(base).transpose()))
    }

    /// Calls `each` with every version of `key` between revisions `from` and `to`, starting with the one that was
    /// current at `from` if it is known. Returns the revisions that are followed by a gap.
    ///
    /// # Errors
    /// Fails on an object store error, or if an object is damaged or the incarnation has no base.
    pub async fn history(
        &self,
        incarnation: Option<u64>,
        key: Bytes,
        (from, to): (Revision, Revision),
        mut each: impl FnMut(Change),
    ) -> Result<Vec<Point>, ArchiveError> {
        let incarnation = self.base_before(incarnation, to).await?.incarnation;
        let base = self.base_before(Some(incarnation), from).await?;
        let range = KeyRange::Key(key);
        let begun = base.from.unwrap_or_default().revision;
        let stored = self.load(&base, &range, BTreeMap::new()).await?.sink.into_values().next();
        // A version newer than the start of the base is reported later, from its segment.
        let mut current = stored.filter(|it| it.revision().0 <= begun).map(|event| Change { event, clock_ms: 0 });
        let mut pass_on = |change: Change| {
            if change.event.revision() <= from {
                current = Some(change);
            } else {
                current.take().into_iter().chain([change]).for_each(&mut each);
            }
        };
        let (gaps, _) = self.changes(&base, &range, to, &mut pass_on).await?;
        current.into_iter().filter(|change| change.event.revision() <= to).for_each(each);
        Ok(gaps)
    }

    /// Returns the keys in `range` that were written after revision `from`, up to and including `to`. Omits keys that
    /// were both created and deleted in that period.
    ///
    /// # Errors
    /// Fails on an object store error, or if an object is damaged or the archive lacks some of these revisions.
    pub async fn difference(
        &self,
        incarnation: Option<u64>,
        range: &KeyRange,
        (from, to): (Revision, Revision),
    ) -> Result<BTreeMap<Bytes, Difference>, ArchiveError> {
        let base = self.base_before(incarnation, from).await?;
        if base.from.unwrap_or_default().revision > from.0 {
            return Err(ArchiveError::TooOld(base.from.map(Point::from)));
        }
        let mut existed = BTreeMap::<Bytes, (bool, bool)>::new();
        let mut record = |Change { event, .. }: Change| {
            let is_put = event.kind() == EventKind::Put;
            if event.revision() > from {
                let before = !is_put || event.envelope().version > 1;
                existed.entry(Bytes::copy_from_slice(event.key())).or_insert((before, is_put)).1 = is_put;
            }
        };
        let (gaps, end) = self.changes(&base, range, to, &mut record).await?;
        if let Some(before) = gaps.first() {
            return Err(ArchiveError::Gap { before: *before, after: None });
        }
        if end.revision < to {
            return Err(ArchiveError::TooNew(end));
        }
        let difference = |(key, existed)| match existed {
            (false, true) => Some((key, Difference::Added)),
            (true, true) => Some((key, Difference::Changed)),
            (true, false) => Some((key, Difference::Deleted)),
            (false, false) => None,
        };
        Ok(existed.into_iter().filter_map(difference).collect())
    }

    /// Returns the newest base that begins at or before `revision`. Searches `incarnation` if it is given, and all
    /// incarnations otherwise. If there is no such base, returns the oldest base of the last incarnation that has one.
    pub(crate) async fn base_before(&self, incarnation: Option<u64>, revision: Revision) -> Result<Base, ArchiveError> {
        let mut nearest = None;
        for incarnation in self.incarnations(incarnation).await?.rev() {
            let mut bases = pin!(self.whole_bases(incarnation).await?);
            let mut oldest = None;
            while let Some(base) = bases.try_next().await? {
                if base.from.unwrap_or_default().revision <= revision.0 {
                    return Ok(base);
                }
                oldest = Some(base);
            }
            nearest = nearest.or(oldest);
        }
        nearest.ok_or(ArchiveError::TooOld(None))
    }

    /// Calls `each` for every change in `range` after `base`, up to `to`. Returns any gaps and the point it reached.
    async fn changes(
        &self,
        base: &Base,
        range: &KeyRange,
        to: Revision,
        each: &mut dyn FnMut(Change),
    ) -> Result<(Vec<Point>, Point), ArchiveError> {
        let mut chain = Chain::after(self, base).await?;
        let mut gaps = Vec::new();
        while chain.point.revision < to.0 {
            let before = chain.point;
            match chain.next().await? {
                Link::Changes(events, journal) => {
                    for event in events.into_iter().filter(|it| it.revision() <= to && range.contains(it.key())) {
                        let earlier = &journal[..journal.partition_point(|entry| entry.revision < event.revision().0)];
                        each(Change {
                            event,
                            clock_ms: earlier.last().map_or(before.clock_ms, |entry| entry.clock_ms),
                        });
                    }
                }
                Link::Gap => gaps.push(before.into()),
                Link::End => break,
            }
        }
        Ok((gaps, chain.point.into()))
    }
}
