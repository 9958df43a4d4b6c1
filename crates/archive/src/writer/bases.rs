//! Adds bases, so that a restore needn't read all segments and old ones can be deleted.

use std::convert::Infallible;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::archive::{Base, NotesRequest, Part, PartSummary};
use tailwater_model::KeyRange;
use tokio::time::{Instant, sleep};

use super::collect::cursor;
use super::{OBJECT_BYTES, TICK, Writer};
use crate::ArchiveError;
use crate::archive::{NONE_KEPT, Stored, folder, numbered, part_name, unless_lost};
use crate::seal::digest_of;

/// A new base is made after this many segments or milliseconds at the latest.
const SEGMENTS_MAX: u64 = 20_000;
const AGE_MAX_MS: u64 = 24 * 3_600_000;
/// Bytes of keys in one read of the source.
const READ_BYTES: usize = 1 << 20;

impl Writer {
    /// Makes a base whenever one is due, and deletes what has expired.
    pub(super) async fn keep_bases(&self) -> Infallible {
        let mut expired = None::<(Instant, u64)>;
        loop {
            sleep(TICK).await;
            // Only the writer of the last segment makes bases.
            if self.head.borrow().message.writer_id != self.config.id {
                continue;
            }
            let done = if self.is_base_due() {
                self.write_base().await
            } else if expired.is_none_or(|(at, _)| at.elapsed() >= self.archive.intervals.expiry) {
                let cleared = expired.map_or(0, |(_, cleared)| cleared);
                self.review(cleared).await.map(|cleared| expired = Some((Instant::now(), cleared)))
            } else {
                Ok(())
            };
            if let Err(error) = done {
                self.pause_after(&error).await;
            }
        }
    }

    /// Like [`Writer::expire`], unless someone has deleted the newest base. Then it makes a new one due, because
    /// segments alone restore nothing.
    async fn review(&self, cleared: u64) -> Result<u64, ArchiveError> {
        let Some(Base { life, number, .. }) = *self.base.borrow() else { return Ok(cleared) };
        if unless_lost(self.archive.base(life, number).await)?.is_some() {
            return self.expire(cleared).await;
        }
        *self.base.borrow_mut() = None;
        Ok(0)
    }

    fn is_base_due(&self) -> bool {
        let head = self.head.borrow();
        let is_old = |base: &Base| {
            let bytes = (head.message.bytes_before + head.bytes).saturating_sub(base.segment_bytes_before);
            bytes >= base.bytes.max(self.config.base_after_bytes)
                || head.message.number >= base.segment + SEGMENTS_MAX
                || self.feed.now_ms() >= base.made_ms + AGE_MAX_MS
        };
        !self.has_base() || self.base.borrow().as_ref().is_some_and(is_old)
    }

    async fn write_base(&self) -> Result<(), ArchiveError> {
        let life = self.head.borrow().message.life;
        // An earlier writer may have made one meanwhile.
        let (newest, last) = self.archive.newest_base(life).await?;
        let base_bytes_before = newest.as_ref().map_or(0, |base| base.base_bytes_before + base.bytes);
        let first_kept = self.archive.first_kept(life).await?;
        if first_kept == NONE_KEPT {
            return Err(ArchiveError::Refused(format!("life {life} of the archive has expired")));
        }
        self.base.replace(newest.filter(|base| base.number >= first_kept));
        if !self.is_base_due() {
            return Ok(());
        }
        let Stored { message: head, bytes, .. } = self.head.borrow().clone();
        let mut base = Base {
            life,
            number: first_kept.max(last + 1),
            segment: head.number + 1,
            from: head.to,
            attempt: self.config.id ^ self.feed.now_ms(),
            base_bytes_before,
            segment_bytes_before: head.bytes_before + bytes,
            ..Base::default()
        };
        self.copy_rows(&mut base).await?;
        self.copy_keys(&mut base).await?;
        // Whatever was copied had been committed, so the leader's next answer is at or after it.
        let round = self.rounds.get();
        while self.stored_round.get() <= round {
            sleep(TICK).await;
        }
        let end = self.head.borrow().message.clone();
        (base.to, base.made_ms) = (end.to, self.feed.now_ms());
        let name = numbered(&folder(life, "bases"), base.number);
        if end.since == head.since && self.create(&name, &self.archive.keys.seal(&name, &base.encode_to_vec())).await {
            let revision = end.to.map(|end| end.revision);
            tracing::info!(life, number = base.number, revision, bytes = base.bytes, "added a base to the archive");
            self.base.replace(Some(base));
        }
        Ok(())
    }

    /// Stores the rows of leases, users and roles.
    async fn copy_rows(&self, base: &mut Base) -> Result<(), ArchiveError> {
        let (mut part, mut bytes, mut rows_from) = (Part::default(), 0, Some(Bytes::new()));
        while rows_from.is_some() {
            let answer = self.ask(NotesRequest { rows_from, ..NotesRequest::default() }).await?;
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
        let (mut part, mut summary, mut bytes) = (Part::default(), PartSummary::default(), 0);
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
}
