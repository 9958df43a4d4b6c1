//! The source that a fanout follows: the event log in the same process, another node, or another fanout.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use crate::{
    Cursor, DeleteSummary, Event, Fact, Frame, History, HistoryId, KeyRange, Position, Revision, StorageError,
    StoredChunk, TailError, TransferPoint,
};

/// Provides the current state, all later changes, and older history.
///
/// ```text
///           fold point        compacted revision          revision
///  ─────────────┼─────────────────────┼──────────────────────┼────────────▶
///   only live   │ hidden from readers │ every event is kept  │ new frames
///   keys remain │ and not yet folded  │ `History::read`      │ `follow`
///  └──────────── `transfer`: the live keys ──────────────────┘
/// ```
///
/// A new reader gets a cursor from [`Source::transfer_begin`], reads the live keys with [`Source::transfer`], and then
/// calls [`Source::follow`] from that cursor. Its state is complete once it has passed [`Source::transfer_end`].
///
/// All calls block, so make them on a dedicated thread. Each reader needs its own instance.
pub trait Source: History {
    /// Returns the key ranges that this source holds. Empty means all keys.
    fn ranges(&self) -> &[KeyRange] {
        &[]
    }

    /// Whether revisions may have jumped in the frames returned so far. If not, every revision has a record.
    fn has_jumps(&self) -> bool {
        false
    }

    /// Signals that a read has been waiting a long time for `position`. A remote source may then switch to a node that
    /// has reached that position.
    fn is_awaited(&self, position: Position) {
        let _ = position;
    }

    /// Returns the newest [`Fact::Leader`], unless this source has another history. It must be at least as new as any
    /// that [`Source::follow`] has returned, so a source whose transfers can begin at an older state overrides this.
    fn leader(&self, history: HistoryId) -> Option<Fact> {
        let (_, facts) = self.transfer_begin().ok().filter(|(at, _)| at.history == history)?;
        facts.into_iter().find(|fact| matches!(fact, Fact::Leader(..)))
    }

    /// Starts a transfer. Returns the cursor to follow from afterwards, and the facts at that cursor.
    ///
    /// # Errors
    /// See [`SourceError`]. A local source never fails here.
    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError>;

    /// Returns a delete summary that covers at least the deletes up to the transfer's cursor, if the source has one.
    /// Call it once, after [`Source::transfer_begin`].
    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        None
    }

    /// Returns the revision that storage has reached, which may be ahead of the tail. Call it after the last row.
    ///
    /// A key that was deleted during the transfer may be missing from the rows, although it was live at earlier
    /// revisions. So the reader can serve history only from the returned revision on.
    fn transfer_end(&self) -> Revision;

    /// Returns the live keys after `resume_after`. Their versions may be newer than the transfer's cursor.
    ///
    /// # Errors
    /// See [`SourceError`].
    fn transfer(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<LiveChunk, SourceError>;

    /// Like [`Source::transfer`], but may omit values that are unlikely to be needed and have at least
    /// `unread_bytes_min` bytes (see [`Event::is_whole`]). The reader fetches such a value when a client asks for it.
    ///
    /// # Errors
    /// See [`SourceError`].
    fn transfer_leaving_values(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
        unread_bytes_min: usize,
    ) -> Result<LiveChunk, SourceError> {
        let _ = unread_bytes_min;
        self.transfer(range, resume_after, bytes_max)
    }

    /// Like [`Source::transfer_leaving_values`], but may also omit values that are likely to be needed.
    ///
    /// # Errors
    /// See [`SourceError`].
    fn transfer_keys(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        bytes_max: usize,
        unread_bytes_min: usize,
    ) -> Result<LiveChunk, SourceError> {
        self.transfer_leaving_values(range, resume_after, bytes_max, unread_bytes_min)
    }

    /// Like [`Source::transfer`], but returns the keys in whichever order is fastest to read. Keys that have changed
    /// since `begun` may be missing, because the tail delivers them. Returns `None` if this source can only read in key
    /// order.
    fn transfer_stored(
        &self,
        range: &KeyRange,
        begun: Cursor,
        from: &TransferPoint,
        bytes_max: usize,
    ) -> Option<Result<StoredChunk, SourceError>> {
        let _ = (range, begun, from, bytes_max);
        None
    }

    /// Returns the frames after `cursor`, waiting up to `timeout` for the first one. The result is empty if none
    /// arrived or the source is unreachable.
    ///
    /// Frames come from memory if possible, and otherwise from the log. A frame from the log holds many records. Unless
    /// it reaches the end of the log, it advances the revision but keeps the cursor's position. A frame with only facts
    /// may also keep the position, because a source learns some facts without applying anything.
    ///
    /// # Errors
    /// [`TailError::Behind`] if the log was compacted past the cursor, and [`TailError::OtherHistory`] if the reader
    /// has followed a log that differs from the source's. In both cases the reader must start a new transfer.
    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError>;

    /// Like [`Source::follow`], but for a reader in an async task. Returns only frames that are in memory. If it
    /// returns `None`, the reader must call `follow` on a thread that may block.
    fn poll_follow(&self, cursor: Cursor, bytes_max: usize, cx: &Context<'_>) -> Poll<Option<Vec<Arc<Frame>>>> {
        let _ = (cursor, bytes_max, cx);
        Poll::Ready(None)
    }
}

/// A chunk of the live keys, in key order.
#[derive(Debug, Default)]
pub struct LiveChunk {
    /// One event (a put) per live key.
    pub events: Vec<Arc<Event>>,
    /// The next read continues after this key. `None` at the end.
    pub resume_after: Option<Bytes>,
}

/// Why a transfer can't continue.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The source is unreachable. Retry the same call.
    #[error("source unavailable: {0}")]
    Unavailable(String),
    /// The transfer can't be resumed. Start a new one.
    #[error("the transfer must restart: {0}")]
    Restart(String),
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
