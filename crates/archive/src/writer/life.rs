//! Decides which life of the archive a cell writes, and which of its writers does that.

use std::time::Duration;

use bytes::Bytes;
use tailwater_api::archive::{Life, NotesRequest, NotesResponse, Segment, notes_response::Sequel};
use tokio::time::{Instant, sleep};

use super::Writer;
use super::collect::other_past;
use crate::ArchiveError;
use crate::archive::{LIVES, Stored, folder, numbered, persist, unless_lost};
use crate::restore::life_digest;

/// A fanout takes over when changes have waited this long for a segment. A member waits three times as long.
const TAKEOVER: Duration = Duration::from_secs(2);
/// How often a writer that stands by looks at the archive.
const LOOK: Duration = Duration::from_secs(1);
/// The object that tests conditional puts.
const PROBE: &str = "probe";

fn refused<T>(reason: String) -> Result<T, ArchiveError> {
    Err(ArchiveError::Refused(reason))
}

impl Writer {
    /// Returns the life that the cell continues or begins, and loads its head.
    pub(super) async fn find_life(&self) -> Result<u64, ArchiveError> {
        let cell = self.ask(NotesRequest::default()).await?;
        self.check_store().await?;
        let last = self.archive.last_life().await?;
        let mut is_restored_since = false;
        for number in (1..=last).rev() {
            let life = unless_lost(self.archive.life(number).await)?;
            if self.is_own(number, life.as_ref(), &cell).await? {
                if number < last {
                    return self.step_back(last, is_restored_since).await;
                }
                let after = self.head.borrow().message.to;
                match self.ask(NotesRequest { after, ..NotesRequest::default() }).await?.sequel() {
                    // The members' disks were rolled back.
                    Sequel::OtherPast => break,
                    Sequel::Follows | Sequel::Lost => return Ok(number),
                }
            }
            is_restored_since |= life.is_some_and(|life| life.origin.is_some());
        }
        self.begin_life(last, &cell).await
    }

    /// Refuses a store that lets two writers create the same object.
    async fn check_store(&self) -> Result<(), ArchiveError> {
        let create = async || persist(|| self.archive.objects.create(PROBE, Bytes::from_static(b"tailwater\n"))).await;
        match create().await? && create().await? {
            true => refused("the store ignores If-None-Match, so it can't hold an archive".into()),
            false => Ok(()),
        }
    }

    /// Whether the cell has begun or written this life. If so, its head is loaded. If the life's record is lost, only
    /// the head can tell.
    async fn is_own(&self, number: u64, life: Option<&Life>, cell: &NotesResponse) -> Result<bool, ArchiveError> {
        let history_id = cell.end.unwrap_or_default().history_id;
        if life.is_some_and(|life| life.history_id != history_id && life_digest(life) != cell.restored) {
            return Ok(false);
        }
        self.base.replace(self.archive.newest_base(number).await?.0);
        self.load_head(number, self.archive.last_segment(number).await?).await?;
        Ok(self.head.borrow().message.to.map_or(life.is_some(), |end| end.history_id == history_id))
    }

    async fn load_head(&self, life: u64, number: u64) -> Result<(), ArchiveError> {
        let bytes_before = self.base.borrow().as_ref().map_or(0, |base| base.segment_bytes_before);
        let broken =
            Stored { message: Segment { life, number, bytes_before, ..Segment::default() }, ..Stored::default() };
        let mut head = match self.archive.segment(life, number).await {
            Err(ArchiveError::Object { .. }) if number == 0 => broken,
            Err(ArchiveError::Object { name, damage }) if damage.is_loss() => {
                tracing::error!(name, %damage, "the last segment of the archive is lost; a gap and a new base follow it");
                broken
            }
            head => head?,
        };
        // Copy the digest, which would keep all changes in memory.
        let previous = Bytes::copy_from_slice(&head.message.previous);
        head.message = Segment { previous, events: Vec::new(), notes: Vec::new(), ..head.message };
        *self.head.borrow_mut() = head;
        self.cover(self.head.borrow().message.as_of_ms);
        Ok(())
    }

    /// Handles a cell whose life has ended. If a cluster was restored in its place, the two must not both take writes.
    async fn step_back(&self, last: u64, is_restored: bool) -> Result<u64, ArchiveError> {
        if is_restored && !self.has_stopped_writes.get() {
            self.feed.stop_writes().await.map_err(ArchiveError::Refused)?;
            self.has_stopped_writes.set(true);
            tracing::error!(life = last, "another cluster was restored from this one's archive; raising CORRUPT");
        }
        refused(format!(
            "another cluster has begun life {last} of the archive; stop this one, or give it another --archive"
        ))
    }

    async fn begin_life(&self, last: u64, cell: &NotesResponse) -> Result<u64, ArchiveError> {
        if last > 0 {
            let owner = unless_lost(self.archive.life(last).await)?.map_or(cell.cluster_id, |life| life.cluster_id);
            if owner != cell.cluster_id {
                return refused(format!("the archive belongs to cluster {owner:x}; give this one another --archive"));
            }
            tracing::warn!(
                seconds = self.archive.intervals.quiet.as_secs(),
                "the archive ends in another history; waiting to see if that goes on"
            );
            let end = self.archive.end().await?;
            sleep(self.archive.intervals.quiet).await;
            if end.0 != last || self.archive.end().await? != end {
                return refused("another cluster with this ID writes to the archive".into());
            }
        }
        let (number, history_id) = (last + 1, cell.end.unwrap_or_default().history_id);
        let life = Life { number, cluster_id: cell.cluster_id, history_id, began_ms: self.feed.now_ms(), origin: None };
        if !self.archive.begin_life(&life).await? {
            return refused("another writer has just begun a life".into());
        }
        *self.base.borrow_mut() = None;
        self.load_head(number, 0).await.map(|()| number)
    }

    /// Returns once the archive has a life after this one.
    pub(super) async fn await_next_life(&self, life: u64) {
        // The other loops report a store that fails.
        while !self.archive.objects.exists(&numbered(LIVES, life + 1)).await.unwrap_or(false) {
            sleep(self.archive.intervals.life_check).await;
        }
    }

    /// Follows the head while another writer keeps up. Returns when this one should write the next segment.
    pub(super) async fn stand_by(&self) -> Result<(), ArchiveError> {
        let (mut grown, mut awaited) = (Instant::now(), None);
        loop {
            let Segment { life, number, to: after, writer_id, by_member, .. } = self.head.borrow().message.clone();
            let Some(end) = after.filter(|_| writer_id != self.config.id) else { return Ok(()) };
            let asked_ms = self.feed.now_ms();
            let answer = self.ask(NotesRequest { after, ..NotesRequest::default() }).await?;
            if answer.sequel() == Sequel::OtherPast {
                return Err(other_past());
            }
            if answer.end.is_some_and(|now| (now.revision, now.notes) == (end.revision, end.notes)) {
                self.cover(asked_ms);
            } else {
                awaited = awaited.or(Some(Instant::now()));
            }
            let patience = if self.config.is_member { TAKEOVER * 3 } else { TAKEOVER };
            let is_late = awaited.is_some_and(|since| since.elapsed() >= patience)
                || grown.elapsed() >= self.archive.intervals.heartbeat + patience;
            if is_late || by_member && !self.config.is_member {
                return Ok(());
            }
            sleep(LOOK).await;
            if !self.has_base() {
                self.base.replace(self.archive.newest_base(life).await?.0);
            }
            let last = self.archive.probe(&folder(life, "segments"), number).await?;
            if last > number {
                self.load_head(life, last).await?;
                (grown, awaited) = (Instant::now(), None);
            }
        }
    }
}
