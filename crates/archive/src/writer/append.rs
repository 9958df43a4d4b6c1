//! Stores the queued changes as segments.

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::archive::Segment;
use tokio::time::{Instant, timeout};

use super::Writer;
use super::collect::Batch;
use super::health::Task;
use crate::archive::{PROBE, Stored, if_whole, segment_name};
use crate::{ArchiveError, Retention, clock};

impl Writer {
    /// Drains the queue. Returns once another writer has created the next segment.
    pub(super) async fn append(&self) {
        let begun = Instant::now();
        let mut written = None::<Instant>;
        loop {
            let next = if self.may_wait(written) { None } else { self.queue.borrow_mut().pop_front() };
            let Some(batch) = next else {
                // Use a timeout, because a batch held back until the interval ends must be stored even if no further
                // batch arrives.
                timeout(Self::INTERVAL, self.queued.notified()).await.ok();
                continue;
            };
            let round = batch.round;
            let is_due = written.is_none_or(|written| written.elapsed() >= self.archive.intervals.heartbeat);
            if (self.is_news(&batch) || is_due)
                && !self.store(batch, written.replace(Instant::now()).unwrap_or(begun)).await
            {
                return;
            }
            if let Some(round) = round {
                self.stored_round.set(round.number);
                self.cover(Some(round.asked));
            }
        }
    }

    /// Whether the batch has anything to archive. In a multi-cell cluster, a cell may raise its revision without
    /// changing any keys. The new revision must be archived so that all cells can be restored together.
    fn is_news(&self, batch: &Batch) -> bool {
        !batch.is_empty() || self.head.borrow().message.to.is_some_and(|end| end.revision < batch.to.revision)
    }

    /// Whether the queued changes can be held back and batched with later ones. That only happens if the interval is
    /// longer than the default.
    fn may_wait(&self, written: Option<Instant>) -> bool {
        let queue = self.queue.borrow();
        self.interval > Self::INTERVAL
            && written.is_some_and(|written| written.elapsed() + Self::INTERVAL / 2 < self.interval)
            && queue.len() == 1
            && self.is_news(&queue[0])
            && queue[0].bytes < self.config.queue_bytes_max
    }

    /// Creates the next segment, retrying until the object store responds successfully. Returns `false` if another
    /// writer created it first. `seen` is when the head was last known to be the end of the archive.
    async fn store(&self, batch: Batch, seen: Instant) -> bool {
        let Stored { message: head, digest, bytes } = self.head.borrow().clone();
        let number = head.number + 1;
        let has_changes = !batch.is_gap && !batch.is_empty();
        let mut segment = Segment {
            incarnation: head.incarnation,
            number,
            previous: digest,
            from: if batch.is_gap { Some(batch.to) } else { head.to },
            to: Some(batch.to),
            since: if batch.is_gap { number } else { head.since },
            as_of_ms: batch.round.map_or(head.as_of_ms, |round| round.asked_ms),
            bytes_before: head.bytes_before + bytes,
            writer_id: self.config.id,
            by_member: self.config.is_member,
            events: batch.events,
            entries: batch.journal,
            uptime_ms: self.uptime_ms(),
            peers: if batch.peers.is_empty() { head.peers.clone() } else { batch.peers },
            clock_jumps: Vec::new(),
            table: self.table.borrow().clone(),
        };
        segment.clock_jumps = clock::jumps(&head, &segment);
        let name = segment_name(head.incarnation, number);
        let object = self.archive.keys.seal(&name, &segment.encode_to_vec());
        segment.events = Vec::new();
        segment.entries = Vec::new();
        let begun = Instant::now();
        loop {
            let created = self.create_segment(&segment, &object, seen).await;
            let is_full = matches!(&created, Err(ArchiveError::Store(error)) if error.is_full());
            match self.health.note(Task::Append, created).await {
                Some(true) => break,
                Some(false) => return false,
                None if is_full && has_changes && self.has_expired(batch.bytes, begun) => {
                    tracing::warn!(
                        "the archive's object store is full; skipping changes that exceed the retention limits"
                    );
                    let gap = Batch { to: batch.to, is_gap: true, round: batch.round, ..Batch::default() };
                    return Box::pin(self.store(gap, seen)).await;
                }
                None => {}
            }
        }
        if batch.is_gap && number > 1 {
            let after = head.to.map(|end| end.revision);
            let before = batch.to.revision;
            match after {
                Some(after) => tracing::warn!(
                    after,
                    before,
                    "the archive has a gap, because changes were dropped before they were stored"
                ),
                None => tracing::error!(before, "the archive has a gap, because its last segment is lost"),
            }
            metrics::counter!(crate::metrics::GAPS).increment(1);
        }
        self.head.replace(Stored::new(segment, &object));
        true
    }

    /// Whether the queued changes exceed the retention limits, so that retention would delete them as soon as a base
    /// follows them. Returns `false` for a while at first, to give retention time to free space: dropping the changes
    /// leaves a gap, and nothing after a gap can be restored until a base is stored.
    fn has_expired(&self, batch_bytes: usize, since: Instant) -> bool {
        let Retention { age, bytes } = self.retention();
        let waited = since.elapsed();
        let is_too_much = bytes.is_some_and(|max| (batch_bytes + self.queue_bytes()) as u64 > max);
        waited >= self.archive.intervals.incarnation_check && (is_too_much || age.is_some_and(|max| waited > max))
    }

    async fn create_segment(&self, segment: &Segment, object: &Bytes, seen: Instant) -> Result<bool, ArchiveError> {
        self.check_store().await?;
        // After a long pause, retention may already have deleted another writer's segment with this number.
        let is_stale = seen.elapsed() >= self.archive.intervals.quiet;
        if is_stale && self.archive.last_segment(segment.incarnation).await? > segment.number {
            return Ok(false);
        }
        Ok(self.archive.create(&segment_name(segment.incarnation, segment.number), object).await?)
    }

    /// Rejects an object store that lets two writers create the same object.
    pub(super) async fn check_store(&self) -> Result<(), ArchiveError> {
        if self.has_checked_store.get() {
            return Ok(());
        }
        if self.archive.create_marker(PROBE).await? && self.archive.create_marker(PROBE).await? {
            let reason = "the store ignores If-None-Match, so it can't hold an archive; use another store, or gs:// for Google's";
            return Err(ArchiveError::Refused(reason.into()));
        }
        if let Some(reason) = self.archive.objects.warning().await {
            tracing::warn!(reason, "check the configuration of the archive's object store");
        }
        self.has_checked_store.set(true);
        Ok(())
    }

    /// Requests a new base if the next writer's segment doesn't follow on from this node's last one. This happens when
    /// this node's segment has reused the name of a deleted one, in which case the other writer can't tell that
    /// anything is missing.
    pub(super) async fn check_successor(&self) -> Result<(), ArchiveError> {
        let Stored { message: Segment { incarnation, number, .. }, digest, .. } = self.head.borrow().clone();
        if self.has_written_head()
            && if_whole(self.archive.segment(incarnation, number + 1).await)?
                .is_some_and(|next| next.message.previous != digest)
        {
            self.archive.want_base(incarnation).await?;
        }
        Ok(())
    }
}
