//! Stores the queued changes as segments.

use prost::Message as _;
use tailwater_api::archive::Segment;
use tokio::time::Instant;

use super::Writer;
use super::collect::Batch;
use crate::archive::{Stored, segment_name};

impl Writer {
    /// Empties the queue. Returns once another writer has created the next segment.
    pub(super) async fn append(&self) {
        let mut written: Option<Instant> = None;
        loop {
            let next = self.queue.borrow_mut().pop_front();
            let Some(batch) = next else {
                self.queued.notified().await;
                continue;
            };
            let round = batch.round;
            if !batch.is_empty() || written.is_none_or(|written| written.elapsed() >= self.archive.intervals.heartbeat)
            {
                written = Some(Instant::now());
                if !self.store(batch).await {
                    return tracing::info!("another node writes the archive; this one stands by");
                }
            }
            if let Some((round, as_of_ms)) = round {
                self.stored_round.set(round);
                self.cover(as_of_ms);
            }
        }
    }

    /// Creates the next segment. Returns `false` if another writer was first.
    async fn store(&self, batch: Batch) -> bool {
        let Stored { message: head, digest, bytes } = self.head.borrow().clone();
        let number = head.number + 1;
        let mut segment = Segment {
            life: head.life,
            number,
            previous: digest,
            from: if batch.is_gap { Some(batch.to) } else { head.to },
            to: Some(batch.to),
            since: if batch.is_gap { number } else { head.since },
            as_of_ms: batch.round.map_or(head.as_of_ms, |(_, as_of_ms)| as_of_ms),
            bytes_before: head.bytes_before + bytes,
            writer_id: self.config.id,
            by_member: self.config.is_member,
            events: batch.events,
            notes: batch.notes,
            ..Segment::default()
        };
        let name = segment_name(head.life, number);
        let object = self.archive.keys.seal(&name, &segment.encode_to_vec());
        (segment.events, segment.notes) = (Vec::new(), Vec::new());
        if !self.create(&name, &object).await {
            return false;
        }
        if batch.is_gap && number > 1 {
            let (after, before) = (head.to.map(|end| end.revision), batch.to.revision);
            tracing::warn!(
                after,
                before,
                "the archive has a gap, because the cluster dropped changes before they were stored"
            );
            metrics::counter!(crate::metrics::GAPS).increment(1);
        }
        self.head.replace(Stored::new(segment, &object));
        true
    }
}
