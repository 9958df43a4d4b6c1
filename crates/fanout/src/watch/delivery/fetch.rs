//! Fetches a watcher's past events: from memory if possible, and otherwise from the source, on another thread.

use std::sync::Arc;

use tailwater_model::{HistoryError, HistoryPoint, Revision};

use super::turns::Need;
use super::{Delivery, quiet, unavailable};
use crate::StreamEnd;
use crate::hub::{Hub, WatcherState};
use crate::store::window::{Piece, WindowQuery};
use crate::watch::group::SharedGroup;
use crate::watch::history::answer::Answer;
use crate::watch::history::shared::Slice;
use crate::watch::history::{HistoryRequest, HistorySlot};
use crate::watch::inbox::Inbox;

/// The past events that one watcher needs next.
pub(super) struct Wanted {
    pub(super) watch_id: i64,
    pub(super) group: SharedGroup,
    pub(super) from: HistoryPoint,
    pub(super) to: Revision,
    pub(super) with_prev: bool,
    pub(super) bytes_max: usize,
}

/// The outcome of reading past events.
pub(super) enum Fetch {
    /// The events, and the last revision that the read asked for.
    Read(Piece, Revision),
    Waits,
    Compacted(Revision),
}

/// What a reader of the source remembers from one fetch to the next.
#[derive(Default)]
pub(super) struct Reading {
    job: Option<Job>,
    /// Where the source's first read for this reader has ended.
    kept_until: Option<HistoryPoint>,
}

/// A history read in progress.
struct Job {
    from: HistoryPoint,
    to: Revision,
    slot: Arc<HistorySlot>,
}

impl Delivery {
    /// Fetches events for a watcher that takes turns with the others. Returns `None` if it has been put in line.
    pub(super) fn fetch_in_turn(&mut self, wanted: &Wanted) -> Result<Option<Fetch>, StreamEnd> {
        if let Some(piece) = self.read_memory(wanted) {
            self.turns.end(wanted.watch_id);
            return Ok(Some(Fetch::Read(piece, wanted.to)));
        }
        let request = self.request_for(wanted);
        let need = if request.is_recent {
            Need::PreviousValues
        } else if self.watchers[wanted.watch_id].state == WatcherState::Slow {
            Need::FellBehind
        } else {
            Need::StartedLate
        };
        let Some(reading) = self.turns.enter(need, wanted.watch_id, wanted.from) else { return Ok(None) };
        reading.read(&self.hub, &self.inbox, wanted, request).map(Some)
    }

    /// Fetches events for a message, which needs no turn because the whole stream waits for it.
    pub(super) fn fetch(&mut self, wanted: &Wanted, reading: &mut Reading) -> Result<Fetch, StreamEnd> {
        if let Some(piece) = self.read_memory(wanted) {
            reading.job = None;
            return Ok(Fetch::Read(piece, wanted.to));
        }
        let request = self.request_for(wanted);
        reading.read(&self.hub, &self.inbox, wanted, request)
    }

    fn read_memory(&self, wanted: &Wanted) -> Option<Piece> {
        let Wanted { from, to, with_prev, bytes_max, .. } = *wanted;
        let range = wanted.group.key().range();
        let filter = wanted.group.key().filter();
        let query = WindowQuery { ranges: std::slice::from_ref(&range), filter, from, to, with_prev, bytes_max };
        quiet::skip(&self.hub, &range, from, to).or_else(|| self.hub.read_memory(&query))
    }

    /// Builds the request for events that aren't in memory, and counts the miss.
    fn request_for(&mut self, wanted: &Wanted) -> HistoryRequest {
        let Wanted { watch_id, from, to, with_prev, bytes_max, .. } = *wanted;
        self.count_miss(watch_id, from.revision);
        // If all values stay in memory, a miss can only mean that the events are older than the window.
        let leaves_values = self.hub.config.unread_value_bytes_min.is_some();
        let is_recent = leaves_values && self.hub.window.floor() < from.revision;
        HistoryRequest { range: wanted.group.key().range(), from, to, with_prev, bytes_max, is_recent }
    }

    /// Counts a watcher only once, so that a single late one can't make the window look too short.
    fn count_miss(&mut self, watch_id: i64, revision: Revision) {
        if let Some(watcher) = self.watchers.get_mut(watch_id).filter(|watcher| !watcher.has_missed_window) {
            watcher.has_missed_window = self.hub.count_window_miss(revision);
        }
    }
}

impl Reading {
    /// Whether a fetch that begins at `from` is beyond the source's first read for this reader.
    pub(super) fn is_used_up(&self, from: HistoryPoint) -> bool {
        self.kept_until.is_some_and(|until| until <= from)
    }

    /// Takes the answer of the job in progress, or of the cache. Starts a job if there is neither.
    fn read(
        &mut self,
        hub: &Hub,
        inbox: &Arc<Inbox>,
        wanted: &Wanted,
        request: HistoryRequest,
    ) -> Result<Fetch, StreamEnd> {
        if let Some(job) = self.job.take().filter(|job| job.from == wanted.from && job.to <= wanted.to) {
            let Some(answer) = job.slot.take() else {
                self.job = Some(job);
                return Ok(Fetch::Waits);
            };
            if let Some(answer) = answer.map(Answer::into_slice).transpose() {
                return self.accept(answer, wanted, job.to);
            }
        }
        if let Some(answer) = request.answer_at_once(hub) {
            return self.accept(answer, wanted, wanted.to);
        }
        self.job = Some(Job { from: wanted.from, to: wanted.to, slot: hub.read_history(request, inbox) });
        Ok(Fetch::Waits)
    }

    fn accept(
        &mut self,
        answer: Result<Slice, HistoryError>,
        wanted: &Wanted,
        to: Revision,
    ) -> Result<Fetch, StreamEnd> {
        match answer {
            Ok(slice) if wanted.from.revision < slice.compacted => Ok(Fetch::Compacted(slice.compacted)),
            Ok(Slice { mut piece, kept_until, .. }) => {
                self.kept_until.get_or_insert(kept_until);
                let filter = wanted.group.key().filter();
                piece.events.retain(|found| filter.wants(&found.event));
                Ok(Fetch::Read(piece, to))
            }
            Err(HistoryError::Compacted(at)) => Ok(Fetch::Compacted(at)),
            Err(error) => {
                tracing::warn!(%error, "closing a watch stream because the event history could not be read");
                Err(unavailable())
            }
        }
    }
}
