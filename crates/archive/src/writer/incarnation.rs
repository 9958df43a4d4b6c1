//! Finds the incarnation that a cell writes to, and its last segment.

use std::convert::Infallible;
use std::time::Duration;

use tailwater_api::archive::{Base, Incarnation, JournalRequest, JournalResponse, Segment, journal_response::Sequel};
use tokio::time::{Instant, sleep};

use super::Writer;
use super::health::Task;
use crate::ArchiveError;
use crate::archive::{INCARNATIONS, NONE_KEPT, Stored, folder, if_whole, numbered};
use crate::restore::incarnation_digest;
use crate::retention::segment_before;

impl Writer {
    /// Returns the incarnation that the cell continues or begins, and loads its head.
    pub(super) async fn find_incarnation(&self) -> Result<u64, ArchiveError> {
        self.base.take();
        self.reported.set(None);
        let cell = self.ask(JournalRequest::default()).await?;
        let last = self.archive.last_incarnation().await?;
        let mut is_restored_since = false;
        for number in (1..=last).rev() {
            let incarnation = if_whole(self.archive.incarnation(number).await)?;
            let has_expired = self.archive.first_kept(number).await? == NONE_KEPT;
            if self.is_own(number, incarnation.as_ref(), &cell).await? {
                if number < last {
                    let is_replaced = is_restored_since || self.is_replaced(number, last, &cell).await?;
                    return self.step_back(last, is_replaced, &cell).await;
                }
                let after = self.head.borrow().message.to;
                // A different log history means that the members' disks were rolled back.
                if has_expired
                    || self.ask(JournalRequest { after, ..JournalRequest::default() }).await?.sequel()
                        == Sequel::OtherHistory
                {
                    break;
                }
                self.incarnation.replace(incarnation.unwrap_or_else(|| self.new_incarnation(number, &cell)));
                return Ok(number);
            }
            is_restored_since |= incarnation.is_some_and(|incarnation| incarnation.origin.is_some());
        }
        self.ask_for_incarnation(last, &cell).await
    }

    pub(super) fn new_incarnation(&self, number: u64, cell: &JournalResponse) -> Incarnation {
        Incarnation {
            number,
            cluster_id: cell.cluster_id,
            history_id: history_of(cell),
            began_ms: self.feed.now_ms(),
            origin: None,
        }
    }

    /// Whether the cell began or has written to this incarnation. If so, loads its head. If the incarnation's record is
    /// lost, this can only be determined from the head or a base.
    async fn is_own(
        &self,
        number: u64,
        incarnation: Option<&Incarnation>,
        cell: &JournalResponse,
    ) -> Result<bool, ArchiveError> {
        if incarnation.is_some_and(|incarnation| {
            incarnation.history_id != history_of(cell) && incarnation_digest(incarnation) != cell.restored
        }) {
            return Ok(false);
        }
        let (_, newest) = self.load_end(number).await?;
        let end = self.head.borrow().message.to.or(newest.and_then(|base| base.to));
        Ok(end.map_or(incarnation.is_some(), |end| end.history_id == history_of(cell)))
    }

    /// Makes the last segment of an incarnation the head, even if others before it are missing. Returns its number, and
    /// the newest base.
    pub(super) async fn load_end(&self, incarnation: u64) -> Result<(u64, Option<Base>), ArchiveError> {
        let (newest, _) = self.archive.newest_base(incarnation).await?;
        let earlier = newest.as_ref().map_or_else(|| Segment { incarnation, ..Segment::default() }, segment_before);
        let number = self.archive.last(&folder(incarnation, "segments"), earlier.number).await?;
        self.load_head(number, &earlier).await.map(|()| (number, newest))
    }

    /// Makes a segment the head. If it is lost, a gap will follow it, and the counters continue from an `earlier`
    /// segment.
    pub(super) async fn load_head(&self, number: u64, earlier: &Segment) -> Result<(), ArchiveError> {
        let Segment { incarnation, bytes_before, uptime_ms, .. } = *earlier;
        let lost = Stored {
            message: Segment { incarnation, number, bytes_before, ..Segment::default() },
            ..Stored::default()
        };
        let head = if_whole(self.archive.segment(incarnation, number).await)?.map_or(lost, Stored::without_changes);
        self.uptime.set((head.message.uptime_ms.max(uptime_ms), Instant::now()));
        if head.message.to.is_some() {
            self.health.begin_behind(Duration::from_millis(self.feed.now_ms().saturating_sub(head.message.as_of_ms)));
        }
        if self.head.replace(head).message.since != self.head.borrow().message.since {
            // A report received before a gap says nothing about the segments after the gap.
            self.reported.set(None);
        }
        Ok(())
    }

    /// Keeps reporting a problem while the previous incarnation holds writes that the cell lost in a rollback.
    pub(super) async fn report_rollback(&self, incarnation: u64) -> Infallible {
        let earlier = incarnation - 1;
        loop {
            match self.rolled_back_from(earlier).await {
                Ok(None) => break,
                Ok(Some(revision)) => self.health.show(
                    Task::Rollback,
                    format!(
                        "the cluster's disks were rolled back, and only incarnation {earlier} of the archive has its \
                     writes up to revision {revision}. Read them with `tailwater archive restore \
                     --incarnation={earlier}` before they expire. `tailwater archive prune --keep-latest` deletes \
                     them"
                    ),
                ),
                // The other loops report object store errors.
                Err(_) => {}
            }
            sleep(self.archive.intervals.expiry).await;
        }
        self.health.succeed(Task::Rollback);
        std::future::pending().await
    }

    /// Returns the last revision of an earlier incarnation, provided that it is still retained and has the same history
    /// ID as this one.
    async fn rolled_back_from(&self, earlier: u64) -> Result<Option<i64>, ArchiveError> {
        if earlier == 0 || self.archive.first_kept(earlier).await? == NONE_KEPT {
            return Ok(None);
        }
        let end = self.archive.head(earlier).await?.and_then(|head| head.to);
        Ok(end.filter(|end| end.history_id == self.incarnation.borrow().history_id).map(|end| end.revision))
    }

    /// Returns once the archive has an incarnation after this one.
    pub(super) async fn await_next_incarnation(&self, incarnation: u64) {
        // The other loops report object store errors.
        while !self.archive.objects.exists(&numbered(INCARNATIONS, incarnation + 1)).await.unwrap_or(false) {
            sleep(self.archive.intervals.incarnation_check).await;
        }
    }
}

pub(super) fn history_of(cell: &JournalResponse) -> u64 {
    cell.end.unwrap_or_default().history_id
}
