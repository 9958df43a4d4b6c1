//! Creates bases, so that a restore doesn't have to read every segment and old segments can be deleted.

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::archive::{Base, JournalRequest, Part, PartSummary};
use tailwater_model::KeyRange;
use tokio::time::sleep;

use super::collect::cursor;
use super::health::Task;
use super::{OBJECT_BYTES, TICK, Writer};
use crate::ArchiveError;
use crate::archive::{Stored, base_name, part_name};
use crate::retention::BASE_AGE_MAX_MS;
use crate::seal::digest_of;

/// Maximum number of segments before a new base is created.
const SEGMENTS_MAX: u64 = 20_000;
/// How many bytes of key data to fetch from this node per read.
const READ_BYTES: usize = 1 << 20;

impl Writer {
    /// Creates a base whenever one is due. Returns once another writer has taken over.
    pub(super) async fn keep_bases(&self) {
        loop {
            sleep(TICK).await;
            if !self.has_written_head() || !self.is_base_due() {
                self.health.succeed(Task::Base);
                continue;
            }
            let attempt = async {
                // The review finds any base that an earlier writer or the last attempt created.
                let goes_on = self.review().await?;
                if goes_on && self.is_base_due() {
                    self.write_base().await?;
                }
                Ok::<_, ArchiveError>(goes_on)
            };
            if self.health.note(Task::Base, attempt.await).await == Some(false) {
                return;
            }
        }
    }

    pub(super) fn is_base_due(&self) -> bool {
        let head = self.head.borrow();
        // Only history before a base can be deleted, so a low limit on the size requires frequent bases.
        let after_bytes = self.config.base_after_bytes.min(self.retention().bytes.unwrap_or(u64::MAX).div_ceil(4));
        let is_old = |base: &Base| {
            let bytes = (head.message.bytes_before + head.bytes).saturating_sub(base.segment_bytes_before);
            bytes >= base.bytes.max(after_bytes)
                || head.message.number >= base.segment + SEGMENTS_MAX
                || self.uptime_ms().saturating_sub(base.uptime_ms) >= BASE_AGE_MAX_MS
                // Check the wall clock too, because after a long shutdown the parts of the base may be in cold storage.
                || self.feed.now_ms().saturating_sub(base.made_ms) >= BASE_AGE_MAX_MS
                || base.number + 1 == self.wanted.get()
        };
        !self.is_restorable() || self.base.borrow().as_ref().is_some_and(is_old)
    }

    async fn write_base(&self) -> Result<(), ArchiveError> {
        let incarnation = self.head.borrow().message.incarnation;
        let number = self.archive.next_base(incarnation).await?;
        let (newest, _) = self.archive.newest_base(incarnation).await?;
        let base_bytes_before = newest.map_or(0, |base| base.base_bytes_before + base.bytes);
        let Stored { message: head, bytes, .. } = self.head.borrow().clone();
        let mut base = Base {
            incarnation,
            number,
            segment: head.number + 1,
            from: head.to,
            attempt: self.config.id ^ self.feed.now_ms(),
            base_bytes_before,
            segment_bytes_before: head.bytes_before + bytes,
            ..Base::default()
        };
        self.copy_rows(&mut base).await?;
        self.copy_keys(&mut base).await?;
        // Wait until the segments cover everything that was copied. All of it was already committed, so it is enough to
        // wait until the leader's next response has been archived.
        let round = self.rounds.get();
        while self.stored_round.get() <= round {
            sleep(TICK).await;
        }
        let end = self.head.borrow().message.clone();
        base.to = end.to;
        base.made_ms = self.feed.now_ms();
        base.uptime_ms = self.uptime_ms();
        let name = base_name(incarnation, number);
        if end.since == head.since && self.create(&name, &self.archive.keys.seal(&name, &base.encode_to_vec())).await {
            let revision = end.to.map(|end| end.revision);
            tracing::info!(
                incarnation,
                number = base.number,
                revision,
                bytes = base.bytes,
                "added a base to the archive"
            );
        }
        Ok(())
    }

    /// Stores the rows of leases, users and roles.
    async fn copy_rows(&self, base: &mut Base) -> Result<(), ArchiveError> {
        let mut part = Part::default();
        let mut bytes = 0;
        let mut rows_from = Some(Bytes::new());
        while rows_from.is_some() {
            let answer = self.ask(JournalRequest { rows_from, ..JournalRequest::default() }).await?;
            bytes += answer.encoded_len();
            part.rows.extend(answer.rows);
            rows_from = answer.rows_next;
            if bytes >= OBJECT_BYTES || rows_from.is_none() && !part.rows.is_empty() {
                self.store_part(base, std::mem::take(&mut part), PartSummary::default()).await?;
                bytes = 0;
            }
        }
        Ok(())
    }

    /// Stores the live keys.
    async fn copy_keys(&self, base: &mut Base) -> Result<(), ArchiveError> {
        let mut part = Part::default();
        let mut summary = PartSummary::default();
        let mut bytes = 0;
        let mut after: Option<Bytes> = None;
        loop {
            self.await_source(cursor(base.from.unwrap_or_default())).await?;
            let chunk = self.read(move |source| source.transfer(&KeyRange::all(), after.as_ref(), READ_BYTES)).await?;
            let chunk =
                chunk.map_err(|error| ArchiveError::Refused(format!("this node can't read its keys: {error}")))?;
            if let (Some(first), Some(last)) = (chunk.events.first(), chunk.events.last()) {
                if part.events.is_empty() {
                    summary.first_key = Bytes::copy_from_slice(first.key());
                }
                summary.last_key = Bytes::copy_from_slice(last.key());
            }
            bytes += chunk.events.iter().map(|event| event.bytes().len()).sum::<usize>();
            part.events.extend(chunk.events.iter().map(|event| Bytes::from(event.to_row())));
            after = chunk.resume_after;
            if bytes >= OBJECT_BYTES || after.is_none() && !part.events.is_empty() {
                self.store_part(base, std::mem::take(&mut part), std::mem::take(&mut summary)).await?;
                bytes = 0;
            }
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn store_part(&self, base: &mut Base, part: Part, summary: PartSummary) -> Result<(), ArchiveError> {
        let name = part_name(base, base.parts.len());
        let object = self.archive.keys.seal(&name, &part.encode_to_vec());
        if !self.create(&name, &object).await {
            return Err(ArchiveError::Refused(format!("another writer has created {name}")));
        }
        base.bytes += object.len() as u64;
        base.parts.push(PartSummary { digest: digest_of(&object), ..summary });
        Ok(())
    }

    /// Creates an object, retrying until the object store responds successfully. Returns `false` if another writer
    /// created it first.
    async fn create(&self, name: &str, object: &Bytes) -> bool {
        loop {
            if let Some(is_own) = self.health.note(Task::Base, self.archive.create(name, object).await).await {
                return is_own;
            }
        }
    }
}
