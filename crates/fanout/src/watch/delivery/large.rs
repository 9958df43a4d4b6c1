//! Sends an event that is larger than a chunk, one chunk at a time.
//!
//! Between two chunks, the stream holds only an offset and a claim ([`crate::load::large_events`]). If the event had to
//! make room meanwhile, the stream fetches it again.

use bytes::Bytes;
use tailwater_model::HistoryEvent;

use super::fetch::{Fetch, Reading, Wanted};
use super::{Delivery, Step, unavailable};
use crate::StreamEnd;
use crate::hub::Hub;
use crate::load::large_events::ClaimedEvent;
use crate::store::window::Piece;
use crate::watch::encode::{event_field_len, event_field_parts};
use crate::watch::history::shared::point;

/// An event that follows the pieces in `Delivery::under_way`. Nothing else may be sent until it is complete.
pub(super) struct Large {
    claimed: ClaimedEvent,
    /// The length of the event as a field of its response.
    len: usize,
    sent: usize,
    /// What to fetch if the event has made room.
    wanted: Wanted,
    reading: Reading,
}

impl Large {
    /// Claims the event in a piece that was fetched for it. Returns `None` if it has changed, which happens when a
    /// compaction removes its previous version.
    fn claim_again(&mut self, hub: &Hub, piece: &Piece) -> Option<HistoryEvent> {
        let found = piece.events.first()?;
        if point(found) != self.wanted.from || event_field_len(&found.event, found.prev.as_deref()) != self.len {
            return None;
        }
        let (found, claimed) = hub.large_events().keep(found);
        self.claimed = claimed;
        Some(found)
    }
}

impl Delivery {
    /// Queues a large event, which was fetched for `wanted`.
    pub(super) fn begin_large(&mut self, wanted: &Wanted, found: &HistoryEvent) {
        let from = point(found);
        let wanted = Wanted {
            watch_id: wanted.watch_id,
            group: wanted.group.clone(),
            from,
            to: from.revision,
            with_prev: found.prev.is_some(),
            bytes_max: 1,
        };
        let (_, claimed) = self.hub.large_events().keep(found);
        let len = event_field_len(&found.event, found.prev.as_deref());
        self.large = Some(Box::new(Large { claimed, len, sent: 0, wanted, reading: Reading::default() }));
    }

    /// Queues the next chunk of the large event.
    pub(super) fn continue_large(&mut self, chunk: usize) -> Result<Step, StreamEnd> {
        let Some(mut large) = self.large.take() else { return Ok(Step::Drained) };
        let found = match large.claimed.get() {
            Some(found) => found,
            None => match self.fetch(&large.wanted, &mut large.reading)? {
                Fetch::Read(piece, _) => large.claim_again(&self.hub, &piece).ok_or_else(unavailable)?,
                Fetch::Waits => {
                    self.large = Some(large);
                    return Ok(Step::Waits);
                }
                Fetch::Compacted(_) => return Err(unavailable()),
            },
        };
        self.push_chunk_of(large, &found, chunk);
        Ok(Step::Sent)
    }

    /// Returns the next piece of the large event, or `None` if the event would have to be fetched again.
    pub(super) fn next_kept_piece(&mut self) -> Option<Bytes> {
        let large = self.large.take()?;
        let found = large.claimed.get()?;
        self.push_chunk_of(large, &found, self.hub.chunk_bytes());
        self.under_way.pop_front()
    }

    /// Queues up to `chunk` more bytes of `found`, and puts `large` back unless they were the last ones.
    fn push_chunk_of(&mut self, mut large: Box<Large>, found: &HistoryEvent, chunk: usize) {
        let room = self.hub.large_events();
        let end = large.len.min(large.sent + chunk);
        let mut part_start = 0;
        for part in event_field_parts(&found.event, found.prev.as_deref()) {
            let from = large.sent.saturating_sub(part_start);
            let to = end.saturating_sub(part_start).min(part.len());
            if from < to {
                self.under_way.push_back(room.for_transport(part.slice(from..to)));
            }
            part_start += part.len();
        }
        large.sent = end;
        if large.sent < large.len {
            self.large = Some(large);
        }
    }
}
