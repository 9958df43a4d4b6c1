//! Collects changes for the archive. The leader specifies a mark and supplies the metadata journal up to it. The events
//! come from this node's own data, so the members send nothing twice.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::archive::{ArchivePoint, JournalEntry, JournalRequest, JournalResponse, journal_response::Sequel};
use tailwater_model::{Cursor, Fact, HistoryId, Position, Revision, TailError, Term};
use tokio::time::{Instant, sleep, sleep_until};

use super::health::Task;
use super::succession::peers;
use super::{OBJECT_BYTES, Writer};
use crate::ArchiveError;

/// How long this node may take to reach the leader's mark, and the delay between checks.
const BEHIND_MAX: Duration = Duration::from_secs(5);
const BEHIND_PAUSE: Duration = Duration::from_millis(5);
/// How many bytes of frames to fetch per read.
const READ_BYTES: usize = 1 << 20;
/// Memory overhead per event or journal entry, on top of its payload.
const OVERHEAD_BYTES: usize = 64;

/// The changes between two marks.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) to: ArchivePoint,
    pub(super) events: Vec<Bytes>,
    pub(super) journal: Vec<JournalEntry>,
    /// Approximate memory use.
    pub(super) bytes: usize,
    /// Whether the changes before `to` are lost. Such a batch is empty.
    pub(super) is_gap: bool,
    /// The request to the leader, if the batch reaches the mark that the leader returned.
    pub(super) round: Option<Round>,
    /// Hashes of the members' peer URLs; empty after a gap.
    pub(super) peers: Vec<u64>,
}

/// A request to the leader, timestamped with both the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) number: u64,
    pub(super) asked: Instant,
    pub(super) asked_ms: u64,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.journal.is_empty() && !self.is_gap
    }

    /// Appends the next batch, which must not be a gap.
    pub(super) fn extend(&mut self, next: Self) {
        self.events.extend(next.events);
        self.journal.extend(next.journal);
        (self.to, self.bytes, self.round) = (next.to, self.bytes + next.bytes, next.round.or(self.round));
    }
}

pub(super) fn diverged_error() -> ArchiveError {
    ArchiveError::Refused("the cluster's history has diverged from the archive".into())
}

pub(super) fn cursor(point: ArchivePoint) -> Cursor {
    let ArchivePoint { history_id, revision, position, term, .. } = point;
    Cursor {
        history: HistoryId(history_id),
        revision: Revision(revision),
        position: Position(position),
        term: Term(term),
    }
}

impl Writer {
    /// Fills the queue, starting from the head. Returns once the cell's log history has diverged from the archive.
    pub(super) async fn collect(&self) -> ArchiveError {
        let mut after = self.head.borrow().message.to;
        loop {
            // A longer interval delays only the puts, not the collection, because changes left in the event log could
            // be compacted.
            let next = Instant::now() + self.interval.min(Self::INTERVAL);
            if self.queue_bytes() >= self.config.queue_bytes_max {
                sleep_until(next).await;
                continue;
            }
            self.rounds.set(self.rounds.get() + 1);
            let round = Round { number: self.rounds.get(), asked: Instant::now(), asked_ms: self.feed.now_ms() };
            let batch = match self.ask(JournalRequest { after, ..JournalRequest::default() }).await {
                Ok(answer) if answer.sequel() == Sequel::OtherHistory => return diverged_error(),
                Ok(answer) => self.batch(after, answer, round).await,
                Err(error) => Err(error),
            };
            if let Some(batch) = self.health.note(Task::Collect, batch).await {
                let is_complete = batch.round.is_some();
                after = Some(batch.to);
                self.enqueue(batch);
                sleep_until(if is_complete { next } else { Instant::now() }).await;
            }
        }
    }

    fn enqueue(&self, batch: Batch) {
        let mut queue = self.queue.borrow_mut();
        match queue.back_mut().filter(|last| !last.is_gap && !batch.is_gap && last.bytes + batch.bytes <= OBJECT_BYTES)
        {
            Some(last) => last.extend(batch),
            None => queue.push_back(batch),
        }
        self.queued.notify_one();
    }

    /// Returns the changes after a mark, up to the end of the leader's response or the size limit.
    async fn batch(
        &self,
        after: Option<ArchivePoint>,
        answer: JournalResponse,
        round: Round,
    ) -> Result<Batch, ArchiveError> {
        let end = answer.end.unwrap_or_default();
        let gap = Batch { to: end, bytes: OVERHEAD_BYTES, is_gap: true, round: Some(round), ..Batch::default() };
        let Some(after) = after.filter(|_| answer.sequel() == Sequel::Follows) else { return Ok(gap) };
        let mut journal = answer.entries;
        // If more journal entries remain for the next response, the events must stop where this response's entries do.
        let last_noted =
            journal.last().map(|entry| entry.revision).filter(|_| after.entries + (journal.len() as u64) < end.entries);
        let wanted = last_noted.unwrap_or(end.revision);
        let Some(mut batch) = self.events(cursor(after), cursor(end), Revision(wanted)).await? else { return Ok(gap) };
        let revision = batch.to.revision;
        journal.truncate(journal.partition_point(|entry| entry.revision <= revision));
        if last_noted.is_none() && revision == end.revision {
            batch.to = end;
            batch.round = Some(round);
        } else {
            // As in the tail, a mark that falls short of the leader's end keeps the previous mark's position.
            let clock_ms = journal.last().map_or(after.clock_ms, |entry| entry.clock_ms);
            batch.to = ArchivePoint { revision, entries: after.entries + journal.len() as u64, clock_ms, ..after };
        }
        batch.bytes += journal.iter().map(|entry| entry.encoded_len() + OVERHEAD_BYTES).sum::<usize>();
        Ok(Batch { journal, ..batch })
    }

    /// Reads whole records after `from` and up to `wanted`, or fewer if they fill an object. Only the revision of the
    /// batch's mark is set. Returns `None` if the records were compacted.
    async fn events(&self, mut from: Cursor, end: Cursor, wanted: Revision) -> Result<Option<Batch>, ArchiveError> {
        let unreadable = |error: TailError| ArchiveError::Refused(format!("this node can't read the changes: {error}"));
        self.await_source(end).await?;
        let mut batch = Batch::default();
        let deadline = Instant::now() + BEHIND_MAX;
        while from.revision < wanted && batch.bytes < OBJECT_BYTES {
            let frames = match self.read(move |source| source.follow(from, READ_BYTES, Duration::ZERO)).await? {
                Err(TailError::Behind(_)) => return Ok(None),
                frames => frames.map_err(unreadable)?,
            };
            for event in frames.iter().flat_map(|frame| &frame.events).filter(|event| event.revision() <= wanted) {
                batch.bytes += event.bytes().len() + OVERHEAD_BYTES;
                batch.events.push(event.to_row().into());
            }
            from = frames.iter().fold(from, |from, frame| from.after(frame));
            if frames.is_empty() {
                wait_within(deadline).await?;
            }
        }
        // Check again, because the source may have restarted in the meantime.
        batch.peers = peers(&self.await_source(end).await?);
        batch.to.revision = from.revision.min(wanted).0;
        Ok(Some(batch))
    }

    /// Waits until this node's data has reached `end`, and checks that its log history matches the leader's. Returns
    /// the facts that the source reports.
    pub(super) async fn await_source(&self, end: Cursor) -> Result<Vec<Fact>, ArchiveError> {
        let deadline = Instant::now() + BEHIND_MAX;
        loop {
            if let Ok((at, facts)) = self.read(move |source| source.transfer_begin()).await?
                && !at.contradicts(end)
                && at.position >= end.position
                && at.revision >= end.revision
            {
                return Ok(facts);
            }
            wait_within(deadline).await?;
        }
    }
}

async fn wait_within(deadline: Instant) -> Result<(), ArchiveError> {
    if Instant::now() >= deadline {
        return Err(ArchiveError::Refused("this node hasn't caught up with the leader".into()));
    }
    sleep(BEHIND_PAUSE).await;
    Ok(())
}
