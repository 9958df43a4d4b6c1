//! Uses a member as a source: new readers get the live keys from the member's fanout, and everything else from its log.
//!
//! Frequently updated keys are scattered across the log, so fetching each one from the log costs a block read, whereas
//! the fanout holds them in memory in key order. A member without a fanout (`--roles=consensus`) serves everything from
//! its log.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tailwater_model::{
    Cursor, DeleteSummary, Fact, Frame, History, HistoryChunk, HistoryError, HistoryId, HistoryPoint, KeyRange,
    LiveChunk, Position, Revision, Source, SourceError, StateChunk, StateQuery, StoredChunk, TailError, TransferPoint,
};

use crate::Fanout;

/// One reader's view of a member.
pub struct MemberSource {
    log: Box<dyn Source>,
    fanout: Option<Fanout>,
    /// The source of the transfer, chosen when it starts. `None` means the log.
    memory: OnceLock<Option<Arc<dyn Source>>>,
}

impl MemberSource {
    /// Creates a source for one reader.
    #[must_use]
    pub fn new(log: impl Source + 'static, fanout: Option<Fanout>) -> Self {
        Self { log: Box::new(log), fanout, memory: OnceLock::new() }
    }

    fn memory(&self) -> Option<&Arc<dyn Source>> {
        self.memory.get()?.as_ref()
    }
}

impl Source for MemberSource {
    fn ranges(&self) -> &[KeyRange] {
        self.log.ranges()
    }

    fn has_jumps(&self) -> bool {
        self.log.has_jumps()
    }

    fn is_awaited(&self, position: Position) {
        self.log.is_awaited(position);
    }

    /// Asks the log, because the member's fanout may be behind the frames that the reader has received.
    fn leader(&self, history: HistoryId) -> Option<Fact> {
        self.log.leader(history)
    }

    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        // If the fanout isn't ready, use the log instead of waiting.
        let in_memory = || {
            let memory = self.fanout.as_ref()?.source();
            memory.transfer_begin().is_ok().then_some(memory)
        };
        match self.memory.get_or_init(in_memory) {
            Some(memory) => memory.transfer_begin(),
            None => self.log.transfer_begin(),
        }
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        self.log.transfer_deletes()
    }

    fn transfer_end(&self) -> Revision {
        let log = self.log.transfer_end();
        self.memory().map_or(log, |memory| memory.transfer_end().max(log))
    }

    fn transfer(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<LiveChunk, SourceError> {
        match self.memory() {
            Some(memory) => memory.transfer(range, resume_after, bytes_max),
            None => self.log.transfer(range, resume_after, bytes_max),
        }
    }

    fn transfer_stored(
        &self,
        range: &KeyRange,
        begun: Cursor,
        from: &TransferPoint,
        bytes_max: usize,
    ) -> Option<Result<StoredChunk, SourceError>> {
        self.log.transfer_stored(range, begun, from, bytes_max)
    }

    fn poll_follow(&self, cursor: Cursor, bytes_max: usize, cx: &Context<'_>) -> Poll<Option<Vec<Arc<Frame>>>> {
        self.log.poll_follow(cursor, bytes_max, cx)
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        self.log.follow(cursor, bytes_max, timeout)
    }
}

impl History for MemberSource {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        self.log.read(ranges, from, to, with_prev, bytes_max)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.log.state_at(query)
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.log.changed_state_at(query, until)
    }
}
