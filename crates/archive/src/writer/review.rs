//! Maintains the stored objects: detects lost ones so that a new base can replace them, and deletes expired ones.

use std::convert::Infallible;

use tailwater_api::archive::{Base, Segment};
use tokio::time::{Instant, sleep};

use super::Writer;
use super::health::Task;
use crate::archive::{INCARNATIONS, base_name, damaged, folder, if_whole, numbered, segment_name};
use crate::requests::wanted_name;
use crate::{ArchiveError, Damage, Retention};

/// How often the archive's records are rewritten. Lifecycle rules count in days.
const RENEWAL_MS: u64 = 12 * 3_600_000;

impl Writer {
    /// Reviews the archive periodically. Returns once another writer has taken over.
    pub(super) async fn keep_reviewing(&self) {
        let intervals = self.archive.intervals;
        let mut reviewed = None::<Instant>;
        loop {
            let attempt = async {
                if reviewed.is_some_and(|at| at.elapsed() < intervals.expiry) && !self.has_base_changed().await? {
                    return Ok(true);
                }
                self.review().await.inspect(|_| reviewed = Some(Instant::now()))
            };
            match self.health.note(Task::Review, attempt.await).await {
                Some(false) => return,
                _ => sleep(intervals.incarnation_check).await,
            }
        }
    }

    /// Checks the newest base's record, and whether a new base has been requested.
    async fn has_base_changed(&self) -> Result<bool, ArchiveError> {
        let Some(base) = self.base.borrow().clone() else { return Ok(false) };
        if self.archive.exists(&wanted_name(base.incarnation, base.number + 1)).await? {
            self.wanted.set(base.number + 1);
        }
        Ok(if_whole(self.archive.base(base.incarnation, base.number).await)? != Some(base))
    }

    /// Compares the object store with this writer's view of it. Returns `false` if another writer has written beyond
    /// the head.
    pub(super) async fn review(&self) -> Result<bool, ArchiveError> {
        let _alone = self.reviewing.lock().await;
        let Segment { incarnation, number, .. } = self.head.borrow().message;
        let (newest, last) = self.archive.newest_base(incarnation).await?;
        // Allow one segment beyond the head: a base begins at a segment that may not exist yet, and the segment after
        // the head may be this node's own.
        let beyond = self.archive.last_listed(&folder(incarnation, "segments"), number).await?;
        if newest.as_ref().map_or(0, |base| base.segment).max(beyond) > self.head.borrow().message.number + 1
            || self.archive.last_incarnation().await? > incarnation
        {
            return Ok(false);
        }
        if let Some(reason) = self.adopt_base(newest, last).await? {
            tracing::error!(%reason, "an archive object is missing or damaged; a new base will be written");
            metrics::counter!(crate::metrics::LOSSES).increment(1);
        }
        self.keep_incarnation_record().await
    }

    /// Adopts the newest base if the store has everything needed to restore the head. `last` is the highest base
    /// number. If an object is lost, returns a description of it, unless the loss has already been reported.
    pub(super) async fn adopt_base(&self, newest: Option<Base>, last: u64) -> Result<Option<String>, ArchiveError> {
        let incarnation = self.head.borrow().message.incarnation;
        let first_kept = self.archive.first_kept(incarnation).await?;
        let known = self.base.borrow().clone();
        let found = match (newest.filter(|base| base.number == last && last >= first_kept), &known) {
            (Some(base), _) => self.find_objects(&base, known.as_ref() != Some(&base)).await.map(|()| Some(base)),
            (None, Some(known)) => Err(damaged(&base_name(incarnation, known.number), Damage::Missing)),
            (None, None) => Ok(None),
        };
        let loss = found.as_ref().err().map(ToString::to_string);
        self.base.replace(if_whole(found)?.flatten());
        if self.base.borrow().is_some() {
            self.cover(None)
        } else {
            self.health.uncover()
        }
        let was_lost = self.is_lost.replace(self.base.borrow().is_none());
        Ok(loss.filter(|_| !was_lost))
    }

    async fn find_objects(&self, base: &Base, is_new: bool) -> Result<(), ArchiveError> {
        let Segment { incarnation, number, since, .. } = self.head.borrow().message;
        self.archive.find_parts(base).await?;
        if let Some(missing) = self.archive.first_missing(incarnation, base.segment..=number).await? {
            return Err(damaged(&segment_name(incarnation, missing), Damage::Missing));
        }
        let is_followed = since < base.segment && base.segment <= number;
        if is_new && is_followed && self.archive.segment(incarnation, base.segment).await?.message.from != base.from {
            return Err(damaged(&segment_name(incarnation, base.segment), Damage::Foreign));
        }
        Ok(())
    }

    /// Rewrites the incarnation's record if it is lost or cold. Returns `false` if another writer has created a
    /// different one.
    async fn keep_incarnation_record(&self) -> Result<bool, ArchiveError> {
        let own = self.incarnation.borrow().clone();
        match self.archive.incarnation(own.number).await {
            Err(ArchiveError::Object { damage: Damage::Missing, .. }) => {
                Ok(self.archive.begin_incarnation(&own).await?)
            }
            Err(error) if error.is_cold() => {
                // A store with immutable objects rejects this put, but that must not prevent new bases from being
                // created.
                self.archive.put(&numbered(INCARNATIONS, own.number), &own).await.ok();
                Ok(true)
            }
            Err(error) if error.is_loss() => {
                Ok(self.archive.put(&numbered(INCARNATIONS, own.number), &own).await.map(|()| true)?)
            }
            stored => Ok(stored? == own),
        }
    }

    /// Deletes expired objects. This needs no put, so it also frees space in a full object store.
    pub(super) async fn keep_expiring(&self) -> Infallible {
        // Schedule renewals based on the incarnation's uptime, which survives restarts.
        let mut done = None;
        let mut renewed = self.uptime_ms() / RENEWAL_MS;
        loop {
            // Renewal runs in the same loop as retention, because both write the `kept` record.
            let period = self.uptime_ms() / RENEWAL_MS;
            if std::mem::replace(&mut renewed, period) != period {
                self.renew_records().await;
            }
            let attempt = async {
                let head = Segment { uptime_ms: self.uptime_ms(), ..self.head.borrow().message.clone() };
                if let Some(expiry) = self.archive.expiry(&head, self.retention(), None, done.as_ref()).await? {
                    self.archive.expire(&expiry).await?;
                    done = Some(expiry);
                }
                Ok::<_, ArchiveError>(())
            };
            let result = attempt.await.map_err(|error| format!("expired history can't be deleted: {error}"));
            let has_worked = self.health.note(Task::Retention, result).await.is_some();
            let intervals = self.archive.intervals;
            sleep(if has_worked { intervals.expiry } else { intervals.heartbeat }).await;
        }
    }

    /// Keeps the records out of cold storage. A failure is harmless, because the archive also works without them.
    async fn renew_records(&self) {
        let (incarnation, Retention { age, bytes }) = (self.head.borrow().message.incarnation, self.retention());
        if let Err(reason) = self.archive.renew_records(incarnation, age.is_some() || bytes.is_some()).await {
            tracing::info!(%reason, "can't rewrite the archive's records to keep them out of cold storage");
        }
    }
}
