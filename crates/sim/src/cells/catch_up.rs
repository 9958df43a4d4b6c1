//! The source of a member's fanout. After a lag, it can make the fanout catch up from the log in many small frames, as
//! it would if the tail had dropped the frames in between.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tailwater_eventlog::LocalSource;
use tailwater_model::{
    Cursor, DeleteSummary, Fact, Frame, History, HistoryChunk, HistoryError, HistoryPoint, KeyRange, LiveChunk,
    Revision, Source, SourceError, StateChunk, StateQuery, Tail, TailConfig, TailError,
};

use super::World;
use super::moves::MovesBug;

pub(super) struct CatchUp {
    world: Weak<World>,
    source: LocalSource,
    reads_log: AtomicBool,
}

impl CatchUp {
    pub(super) fn new(world: &Arc<World>, source: LocalSource) -> Self {
        Self { world: Arc::downgrade(world), source, reads_log: AtomicBool::new(false) }
    }

    /// Makes the next frames come from the log.
    pub(super) fn begin(&self) {
        self.reads_log.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.reads_log.load(Ordering::Relaxed)
    }

    fn follow_log(&self, cursor: Cursor) -> Result<Vec<Arc<Frame>>, TailError> {
        let world = self.world.upgrade().expect("the world outlives its tasks");
        let (end, facts) = self.source.tail.snapshot();
        let has_moves = facts.iter().any(|fact| matches!(fact, Fact::Cells(table) if table.has_moves()));
        let without_frames = Tail::new(TailConfig { hot_bytes_max: 0 }, end, facts);
        let source = LocalSource::new(self.source.log.clone(), without_frames);
        let mut frames = source.follow(cursor, [1, 1, 200][world.index(3)], Duration::ZERO)?;
        let Some(partial) = frames.last_mut().filter(|frame| frame.position < end.position) else { return Ok(frames) };
        world.oracle.lock().moves.partial_frames += u64::from(has_moves);
        if world.moves_bug() == Some(MovesBug::LateTable) {
            Arc::make_mut(partial).facts.clear();
        }
        // Sometimes continue from the tail, like a fanout that changes to a source with more frames in memory.
        self.reads_log.store(!world.chance(30), Ordering::Relaxed);
        Ok(frames)
    }
}

impl Source for CatchUp {
    fn has_jumps(&self) -> bool {
        self.source.has_jumps()
    }

    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        self.source.transfer_begin()
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        self.source.transfer_deletes()
    }

    fn transfer_end(&self) -> Revision {
        self.source.transfer_end()
    }

    fn transfer(&self, range: &KeyRange, after: Option<&Bytes>, bytes_max: usize) -> Result<LiveChunk, SourceError> {
        self.source.transfer(range, after, bytes_max)
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        if self.reads_log.swap(false, Ordering::Relaxed) {
            self.follow_log(cursor)
        } else {
            self.source.follow(cursor, bytes_max, timeout)
        }
    }
}

impl History for CatchUp {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        self.source.read(ranges, from, to, with_prev, bytes_max)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.source.state_at(query)
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.source.changed_state_at(query, until)
    }
}
