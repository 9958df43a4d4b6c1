//! All events of some revisions, with an index by key.

use std::ops::RangeInclusive;

use tailwater_model::{History, HistoryError, HistoryEvent, HistoryPoint, Revision};

use crate::hub::Hub;
use crate::metrics;
use crate::store::window::{ENTRY_BYTES, EVENTS_PER_KEY, Piece, SCAN_EVENTS_MAX, WindowQuery};
use crate::watch::history::shared::{bytes_of, point};

/// Number of event bytes to fetch per source read. Each read takes a round trip.
const READ_BYTES: usize = 4 << 20;

pub(super) struct Block {
    pub(super) revisions: RangeInclusive<Revision>,
    pub(super) bytes: usize,
    /// In revision order.
    events: Vec<HistoryEvent>,
    /// Indexes into `events`, in key order.
    by_key: Vec<usize>,
}

impl Block {
    /// Reads `revisions` from the source. Returns `None` if they take more than `bytes_max`.
    pub(super) fn fetch(
        hub: &Hub,
        revisions: RangeInclusive<Revision>,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<Option<Self>, HistoryError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut next = Some(HistoryPoint { revision: *revisions.start(), sub: 0 });
        while let Some(from) = next {
            let asked = (bytes_max - bytes).clamp(1, READ_BYTES);
            metrics::history_read();
            let chunk = History::read(&*hub.source, hub.scope.spans(), from, *revisions.end(), with_prev, asked)?;
            if from.revision < chunk.compacted {
                return Err(HistoryError::Compacted(chunk.compacted));
            }
            bytes += chunk.events.iter().map(|found| bytes_of(found) + ENTRY_BYTES).sum::<usize>();
            if bytes > bytes_max {
                return Ok(None);
            }
            events.extend(chunk.events);
            next = chunk.next;
        }
        let mut by_key: Vec<usize> = (0..events.len()).collect();
        by_key.sort_unstable_by_key(|at| events[*at].event.key());
        Ok(Some(Self { revisions, bytes, events, by_key }))
    }

    /// Number of revisions.
    pub(super) fn length(&self) -> i64 {
        self.revisions.end().0 - self.revisions.start().0 + 1
    }

    /// Returns the matching events from `query.from` on, at most to the end of the block.
    pub(super) fn read(&self, query: &WindowQuery<'_>) -> Piece {
        let begin = self.events.partition_point(|found| point(found) < query.from);
        match self.look_up(query, begin) {
            Some(places) => self.pick(places.into_iter(), query),
            None => self.pick(begin..self.events.len(), query),
        }
    }

    /// Returns the places of a narrow range's events from `begin` on, or `None` if a scan is cheaper.
    fn look_up(&self, query: &WindowQuery<'_>, begin: usize) -> Option<Vec<usize>> {
        let [range] = query.ranges else { return None };
        let key = |at: &usize| self.events[*at].event.key();
        let from_start = &self.by_key[self.by_key.partition_point(|at| key(at) < &range.start()[..])..];
        let within = &from_start[..from_start.partition_point(|at| !range.ends_before(key(at)))];
        if within.len() > SCAN_EVENTS_MAX / EVENTS_PER_KEY {
            return None;
        }
        let mut places: Vec<usize> = within.iter().copied().filter(|at| *at >= begin).collect();
        places.sort_unstable();
        Some(places)
    }

    fn pick(&self, places: impl Iterator<Item = usize>, query: &WindowQuery<'_>) -> Piece {
        let mut events = Vec::new();
        let mut bytes = 0;
        let candidates = places.map(|at| &self.events[at]).take_while(|found| found.event.revision() <= query.to);
        for (scanned, found) in candidates.enumerate() {
            if (bytes >= query.bytes_max && !events.is_empty()) || scanned >= SCAN_EVENTS_MAX {
                return Piece::new(events, Some(point(found)));
            }
            if query.matches(&found.event) {
                bytes += bytes_of(found);
                events.push(found.clone());
            }
        }
        let end = HistoryPoint { revision: self.revisions.end().next(), sub: 0 };
        Piece::new(events, (end.revision <= query.to).then_some(end))
    }
}
