//! The tail: the stream of frames, in position order. The newest frames are kept in memory.
//!
//! A *notice* is a frame that holds only facts and has the same position as the previous frame. It reports something
//! that this source learned without a raft entry, such as the loss of its leader. Notices are numbered, because a
//! cursor can't distinguish a notice from the previous frame. Notices at the same position are merged.
//!
//! A relay's tail forwards the frames that the relay received, including frames that a source read from its log. Such
//! frames advance only the revision of the reader's cursor, not its position. So a *place* in a tail is a position
//! *and* a revision.
//!
//! Each frame carries the term of its position, and the tail remembers these terms. A reader whose cursor has a
//! different term at the same position has read a diverged log, and is rejected.
//!
//! Invariants: `begin <= place of the oldest frame kept`; the places of the frames kept increase, except for notices
//! (at most one per place); a reader whose cursor is at or above `begin` misses nothing by reading from this tail.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicBool};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::fact::LatestFacts;
use crate::terms::Terms;
use crate::{Alarm, Cursor, Fact, Frame, HistoryId, Position, Revision, Term};

mod demand;

pub use demand::Bookmark;
use demand::{Demand, SPARE_BYTES};

/// If more than this many tasks are waiting, all are woken. This clears out the wakers of tasks that have ended.
const WAITING_MAX: usize = 1024;

/// Limits for the in-memory part of the tail.
#[derive(Clone, Copy, Debug)]
pub struct TailConfig {
    /// Maximum bytes of frames kept in memory for readers that lag slightly. The newest frame is always kept, whatever
    /// its size. If the readers have [`Bookmark`]s and are keeping up, the tail uses less than this.
    pub hot_bytes_max: usize,
}

/// Why a reader can't continue from memory.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum TailError {
    /// The frames after the cursor are no longer in memory. The reader must fall back to the log or start a state
    /// transfer.
    #[error("the changes after revision {} are no longer in memory", .0.revision)]
    Behind(Cursor),
    /// The reader has read a different history, or a diverged version of this one. It needs a new transfer.
    #[error("the requested position belongs to a different history than this node's")]
    OtherHistory,
    /// Older frames can't be read from storage. The string gives the reason.
    #[error("{0}")]
    Storage(String),
    /// The tail has ended because the process is stopping.
    #[error("tail closed")]
    Closed,
}

/// The newest part of the log, kept in memory and shared by all clones. The apply thread publishes frames, and readers
/// pull them by cursor. The publisher's only work for readers is to wake them.
#[derive(Clone)]
pub struct Tail {
    shared: Arc<Shared>,
}

struct Shared {
    config: TailConfig,
    /// Guards the frames in memory. Held while appending, or while cloning the frame references for one read.
    hot: Mutex<Hot>,
    grown: Condvar,
    /// Follows `hot.facts`, for readers that can't afford the lock.
    has_auth: AtomicBool,
}

struct Slot {
    frame: Arc<Frame>,
    bytes: usize,
    /// The notice's sequence number, or 0 if the frame is not a notice.
    notice: u64,
}

/// How far a reader has read.
type Place = (Position, Revision);

struct Hot {
    /// Oldest first.
    frames: VecDeque<Slot>,
    /// Sequence number of the newest notice.
    notices: u64,
    bytes: usize,
    /// The place before the oldest frame kept. A reader at or after this place can continue from memory.
    begin: Place,
    /// The number of the notice at `begin` if that is no longer kept, or else 0.
    begin_notice: u64,
    end: Cursor,
    facts: LatestFacts,
    terms: Terms,
    demand: Demand,
    closed: bool,
    /// The async tasks that are waiting for frames. Threads wait on [`Shared::grown`].
    waiting: Vec<Waker>,
}

impl Tail {
    /// An empty tail at `start`.
    #[must_use]
    pub fn new(config: TailConfig, start: Cursor, facts: Vec<Fact>) -> Self {
        let mut latest = LatestFacts::default();
        latest.apply(&facts);
        let mut terms = Terms::default();
        terms.note(start.position, start.term);
        let hot = Hot {
            frames: VecDeque::new(),
            notices: 0,
            bytes: 0,
            begin: place(start),
            begin_notice: 0,
            end: start,
            facts: latest,
            terms,
            demand: Demand::default(),
            closed: false,
            waiting: Vec::new(),
        };
        let has_auth = AtomicBool::new(hot.facts.has_auth());
        Self { shared: Arc::new(Shared { config, hot: Mutex::new(hot), grown: Condvar::new(), has_auth }) }
    }

    /// Sets the terms up to the tail's end. `begun` lists each term with its first position, in order.
    #[must_use]
    pub fn knowing(self, begun: impl IntoIterator<Item = (Position, Term)>) -> Self {
        let mut hot = self.shared.hot.lock();
        let end = hot.end;
        hot.terms.learn(begun, end);
        drop(hot);
        self
    }

    /// Records that `term` starts at `position`, within a frame that is not published yet. Without this call, a cursor
    /// that points inside that frame can't always be checked for divergence.
    pub fn begin_term(&self, position: Position, term: Term) {
        self.shared.hot.lock().terms.begin(position, term);
    }

    /// Rejects cursors before the start of this tail with [`TailError::OtherHistory`]. A source calls this after
    /// discarding a diverged log, because it can't know whether such a cursor refers to the old log or the new one.
    pub fn refuse_earlier(&self) {
        let mut hot = self.shared.hot.lock();
        let begin = hot.begin.0;
        hot.terms.refuse_below(begin);
    }

    /// Appends frames and wakes readers once. Positions must increase, but a frame that holds only facts may repeat the
    /// newest position. Such a frame reaches readers that use [`Tail::wait_noticing`]. Revisions must not decrease.
    /// Does nothing after [`Tail::close`].
    ///
    /// # Panics
    /// Panics if a position does not increase or a revision decreases, because readers would miss the frame's contents.
    pub fn publish(&self, frames: Vec<Arc<Frame>>) {
        self.append(frames, false);
    }

    /// Like [`Tail::publish`], for frames received from another source. A frame that the source read from its log may
    /// repeat the newest position with a newer revision.
    ///
    /// # Panics
    /// Panics if a position or a revision decreases.
    pub fn pass_on(&self, frames: Vec<Arc<Frame>>) {
        self.append(frames, true);
    }

    fn append(&self, frames: Vec<Arc<Frame>>, is_passed_on: bool) {
        if frames.is_empty() {
            return;
        }
        let sized: Vec<_> = frames.into_iter().map(|frame| (frame.memory_bytes(), frame)).collect();
        let mut hot = self.shared.hot.lock();
        if hot.closed {
            return;
        }
        for (bytes, frame) in sized {
            hot.append(frame, bytes, is_passed_on);
        }
        let dropped = hot.trim(self.shared.config.hot_bytes_max);
        if !is_passed_on {
            metrics::gauge!(crate::metrics::TAIL_HOT_BYTES).set(hot.bytes as f64);
        }
        self.wake_readers(hot);
        // Free the frames outside the lock, so that readers don't wait while millions of events are deallocated.
        drop(dropped);
    }

    /// Registers a reader. Until it sets its bookmark, the reader is assumed to need every frame.
    #[must_use]
    pub fn bookmark(&self) -> Bookmark {
        self.shared.hot.lock().demand.bookmark()
    }

    /// Total size of the frames in memory.
    #[must_use]
    pub fn hot_bytes(&self) -> usize {
        self.shared.hot.lock().bytes
    }

    /// The newest cursor.
    #[must_use]
    pub fn end(&self) -> Cursor {
        self.shared.hot.lock().end
    }

    /// The newest cursor, and the newest fact of each kind that was published up to it.
    #[must_use]
    pub fn snapshot(&self) -> (Cursor, Vec<Fact>) {
        let hot = self.shared.hot.lock();
        (hot.end, hot.facts.to_vec())
    }

    /// Like [`Tail::snapshot`], but also returns the number of the newest notice, to pass to [`Tail::wait_noticing`].
    #[must_use]
    pub fn snapshot_noticing(&self) -> (Cursor, Vec<Fact>, u64) {
        let hot = self.shared.hot.lock();
        (hot.end, hot.facts.to_vec(), hot.notices)
    }

    /// Whether auth is on at the end of the tail. This changes before any reader gets the frame that changes it.
    #[must_use]
    pub fn has_auth(&self) -> bool {
        self.shared.has_auth.load(atomic::Ordering::Relaxed)
    }

    /// Returns the alarms that are raised at the end of the tail.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.shared.hot.lock().facts.alarms()
    }

    /// Returns the newest [`Fact::Leader`], unless this tail has another history.
    #[must_use]
    pub fn leader(&self, history: HistoryId) -> Option<Fact> {
        let hot = self.shared.hot.lock();
        hot.facts.leader().filter(|_| hot.end.history == history)
    }

    /// Returns about `bytes_max` bytes of frames after `cursor`, and at least one frame if any exists. A cursor ahead
    /// of this tail (its reader came from a faster source) gets nothing until the tail has passed it.
    ///
    /// # Errors
    /// See [`TailError`].
    pub fn read(&self, cursor: Cursor, bytes_max: usize) -> Result<Vec<Arc<Frame>>, TailError> {
        self.shared.hot.lock().read(cursor, u64::MAX, bytes_max).map(|(frames, _)| frames)
    }

    /// Like [`Tail::read`], but blocks up to `timeout` for the first frame. Returns no frames on timeout.
    ///
    /// # Errors
    /// See [`TailError`].
    pub fn wait(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        self.wait_for(cursor, u64::MAX, bytes_max, timeout).map(|(frames, _)| frames)
    }

    /// Like [`Tail::wait`], but includes a notice at the cursor's own position if its number is above `noticed`. Also
    /// returns the `noticed` value for the next call. A new reader passes 0.
    ///
    /// # Errors
    /// See [`TailError`].
    pub fn wait_noticing(
        &self,
        cursor: Cursor,
        noticed: u64,
        bytes_max: usize,
        timeout: Duration,
    ) -> Result<(Vec<Arc<Frame>>, u64), TailError> {
        self.wait_for(cursor, noticed, bytes_max, timeout)
    }

    /// Like [`Tail::wait_noticing`], for an async task. Returns `None` instead of an error.
    pub fn poll_noticing(
        &self,
        cursor: Cursor,
        noticed: u64,
        bytes_max: usize,
        cx: &Context<'_>,
    ) -> Poll<Option<(Vec<Arc<Frame>>, u64)>> {
        let mut hot = self.shared.hot.lock();
        if !hot.must_wait(cursor, noticed) {
            return Poll::Ready(hot.read(cursor, noticed, bytes_max).ok());
        }
        if !hot.waiting.iter().any(|task| task.will_wake(cx.waker())) {
            hot.waiting.push(cx.waker().clone());
        }
        if hot.waiting.len() > WAITING_MAX {
            self.wake_readers(hot);
        }
        Poll::Pending
    }

    fn wait_for(
        &self,
        cursor: Cursor,
        noticed: u64,
        bytes_max: usize,
        timeout: Duration,
    ) -> Result<(Vec<Arc<Frame>>, u64), TailError> {
        let mut hot: MutexGuard<'_, Hot> = self.shared.hot.lock();
        // A timeout needs no handling: the read below returns whatever is available.
        let _ = self.shared.grown.wait_while_for(&mut hot, |hot| hot.must_wait(cursor, noticed), timeout);
        let read = hot.read(cursor, noticed, bytes_max);
        if matches!(read, Err(TailError::Behind(_))) {
            hot.demand.missed(self.shared.config.hot_bytes_max);
        }
        read
    }

    /// Continues at `start` after this member has installed a later state. The frames in between are unknown, so a
    /// reader before `start` gets [`TailError::Behind`]. Does nothing after [`Tail::close`].
    ///
    /// # Panics
    /// Panics if `start` is before the current end.
    pub fn restart(&self, start: Cursor, facts: &[Fact]) {
        self.restart_knowing(start, facts, &[]);
    }

    /// Like [`Tail::restart`], but also replaces the known terms. `begun` lists the later state's terms, each with its
    /// first position, in order. If it is empty, the known terms are kept.
    ///
    /// # Panics
    /// Panics if `start` is before the current end. The revision may decrease only if the history ID changes.
    pub fn restart_knowing(&self, start: Cursor, facts: &[Fact], begun: &[(Position, Term)]) {
        let mut hot = self.shared.hot.lock();
        if hot.closed {
            return;
        }
        let is_other = start.history != hot.end.history;
        assert!(
            start.position >= hot.end.position && (is_other || start.revision >= hot.end.revision),
            "a tail must not move backwards: {start:?} after {:?}",
            hot.end
        );
        let dropped = std::mem::take(&mut hot.frames);
        hot.bytes = 0;
        hot.begin = place(start);
        hot.begin_notice = 0;
        hot.end = start;
        match begun {
            [] => hot.terms.note(start.position, start.term),
            begun => hot.terms.learn(begun.iter().copied(), start),
        }
        hot.facts = LatestFacts::default();
        hot.facts.apply(facts);
        self.wake_readers(hot);
        drop(dropped);
    }

    /// Closes the tail. Readers get [`TailError::Closed`] once they have read everything.
    pub fn close(&self) {
        let mut hot = self.shared.hot.lock();
        hot.closed = true;
        self.wake_readers(hot);
    }

    fn wake_readers(&self, mut hot: MutexGuard<'_, Hot>) {
        self.shared.has_auth.store(hot.facts.has_auth(), atomic::Ordering::Relaxed);
        let waiting = std::mem::take(&mut hot.waiting);
        drop(hot);
        self.shared.grown.notify_all();
        for task in waiting {
            task.wake();
        }
    }
}

impl Slot {
    /// Whether a reader at `cursor` already has this frame's contents. Compares both position and revision, because a
    /// frame that another source read from its log can advance the revision without advancing the position.
    fn is_behind(&self, cursor: Cursor, noticed: u64) -> bool {
        let has_facts = match self.frame.position.cmp(&cursor.position) {
            Ordering::Less => true,
            // The cursor covers the regular frame at its position, but not necessarily the notice after it.
            Ordering::Equal => self.notice <= noticed,
            Ordering::Greater => false,
        };
        has_facts && self.frame.revision <= cursor.revision
    }
}

impl Hot {
    /// Whether `cursor` provably comes from a different or diverged log.
    fn is_of_other_log_history(&self, cursor: Cursor) -> bool {
        cursor.history != self.end.history || self.terms.contradict(cursor)
    }

    /// Whether a reader at `cursor` would get neither frames nor an error.
    fn must_wait(&self, cursor: Cursor, noticed: u64) -> bool {
        !self.is_of_other_log_history(cursor) && !self.is_ahead_of(cursor, noticed) && !self.closed
    }

    /// Whether there is anything new for a reader at `cursor`.
    fn is_ahead_of(&self, cursor: Cursor, noticed: u64) -> bool {
        place(self.end) > place(cursor) || self.frames.back().is_some_and(|slot| !slot.is_behind(cursor, noticed))
    }

    fn append(&mut self, mut frame: Arc<Frame>, mut bytes: usize, is_passed_on: bool) {
        let is_notice =
            frame.position == self.end.position && frame.events.is_empty() && frame.revision == self.end.revision;
        let is_of_a_log = is_passed_on && frame.position == self.end.position && frame.revision > self.end.revision;
        assert!(
            is_notice || is_of_a_log || frame.position > self.end.position,
            "a frame at position {} follows one at {}",
            frame.position,
            self.end.position
        );
        assert!(
            frame.revision >= self.end.revision,
            "a frame at revision {} follows one at {}",
            frame.revision,
            self.end.revision
        );
        self.end = self.end.after(&frame);
        self.terms.note(self.end.position, self.end.term);
        self.facts.apply(&frame.facts);
        if is_notice {
            self.notices += 1;
            let before = self.frames.pop_back_if(|slot| slot.notice > 0 && slot.frame.position == frame.position);
            if let Some(before) = before {
                self.bytes -= before.bytes;
                let mut latest = LatestFacts::default();
                latest.apply(&before.frame.facts);
                latest.apply(&frame.facts);
                frame = Arc::new(Frame { facts: latest.to_vec(), ..Frame::clone(&frame) });
                bytes = frame.memory_bytes();
            }
        }
        self.bytes += bytes;
        self.demand.published(bytes);
        self.frames.push_back(Slot { frame, bytes, notice: if is_notice { self.notices } else { 0 } });
    }

    /// Removes and returns the oldest frames that exceed `bytes_max` or that no reader needs. Always keeps the newest
    /// frame.
    fn trim(&mut self, bytes_max: usize) -> Vec<Arc<Frame>> {
        let mut dropped = Vec::new();
        let wanted_from = self.demand.wanted_from();
        while self.frames.len() > 1 {
            let is_spare = self.frames[0].frame.position < wanted_from;
            if self.bytes <= if is_spare { SPARE_BYTES.min(bytes_max) } else { bytes_max } {
                break;
            }
            let slot = self.frames.pop_front().expect("there are at least two");
            self.bytes -= slot.bytes;
            self.begin = (slot.frame.position, slot.frame.revision);
            self.begin_notice = slot.notice;
            dropped.push(slot.frame);
        }
        dropped
    }

    /// Returns the frames after `cursor`, and the sequence number of the newest notice that the reader will then have
    /// seen.
    fn read(&self, cursor: Cursor, noticed: u64, bytes_max: usize) -> Result<(Vec<Arc<Frame>>, u64), TailError> {
        if self.is_of_other_log_history(cursor) {
            return Err(TailError::OtherHistory);
        }
        let lacks_notice = cursor.position == self.begin.0 && noticed < self.begin_notice;
        if cursor.position < self.begin.0 || cursor.revision < self.begin.1 || lacks_notice {
            return Err(TailError::Behind(cursor));
        }
        let first = self.frames.partition_point(|slot| slot.is_behind(cursor, noticed));
        let mut answer = Vec::new();
        let mut total = 0;
        let mut reached = noticed;
        for slot in self.frames.range(first..) {
            total += slot.bytes;
            if !answer.is_empty() && total > bytes_max {
                break;
            }
            answer.push(behind(&slot.frame, cursor));
            reached = reached.max(slot.notice);
        }
        if answer.is_empty() && self.closed { Err(TailError::Closed) } else { Ok((answer, reached)) }
    }
}

fn place(cursor: Cursor) -> Place {
    (cursor.position, cursor.revision)
}

/// Returns the part of `frame` that is new to a reader at `cursor`. The reader may already have some of the events,
/// because a read from the log can advance the revision without advancing the position. A reader at a later position
/// already has the frame's facts, except that a frame from the log has a table of cells from beyond its position.
fn behind(frame: &Arc<Frame>, cursor: Cursor) -> Arc<Frame> {
    let Cursor { revision, position, .. } = cursor;
    let is_new = frame.events.first().is_none_or(|event| event.revision() > revision);
    if frame.position >= position && frame.revision >= revision && is_new {
        return Arc::clone(frame);
    }
    let first = frame.events.partition_point(|event| event.revision() <= revision);
    let facts = if frame.position < position { Fact::for_catch_up(frame.facts.clone()) } else { frame.facts.clone() };
    Arc::new(Frame {
        events: frame.events[first..].to_vec(),
        facts,
        revision: frame.revision.max(revision),
        position: frame.position.max(position),
        term: if frame.position < position { cursor.term } else { frame.term },
        ..Frame::clone(frame)
    })
}

#[cfg(test)]
mod tests;
