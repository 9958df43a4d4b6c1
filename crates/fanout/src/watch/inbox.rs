//! Notifies a stream of pending work. Uses a leaf lock that is held for a few instructions.

use std::sync::Arc;
use std::task::Waker;

use parking_lot::Mutex;
use tailwater_model::Revision;

use crate::StreamEnd;
use crate::watch::sweep::Connection;

/// Maximum capacity that an empty inbox keeps in its list of watch IDs.
const KEPT_MAX: usize = 8;

#[derive(Debug, Default)]
struct State {
    /// IDs of ready watchers. May contain duplicates.
    ready: Vec<i64>,
    tick: bool,
    follow_up: bool,
    compacted: bool,
    end: Option<StreamEnd>,
    waker: Option<Waker>,
    /// Whether the stream waits for the [sweep](super::sweep).
    is_waiting: bool,
    /// The stream's approximate oldest undelivered revision, or `None` if it is up to date.
    oldest: Option<Revision>,
}

impl State {
    fn add(&mut self, watch_id: i64, revision: Revision) {
        self.oldest.get_or_insert(revision);
        // A stalled stream is notified about the same few watchers repeatedly, so remove duplicates before growing the
        // list.
        if self.ready.len() == self.ready.capacity() {
            self.ready.sort_unstable();
            self.ready.dedup();
            // If there were few duplicates, grow anyway, or the list would soon be full again.
            if self.ready.len() > self.ready.capacity() / 4 * 3 {
                self.ready.reserve(self.ready.len());
            }
        }
        if self.ready.last() != Some(&watch_id) {
            self.ready.push(watch_id);
        }
    }
}

/// The contents of an inbox.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// Watchers that may have something to send.
    pub(crate) ready: Vec<i64>,
    /// The progress interval has elapsed.
    pub(crate) tick: bool,
    /// Something was published during the stream's follow-up period.
    pub(crate) follow_up: bool,
    /// The compacted revision has advanced.
    pub(crate) compacted: bool,
    /// The stream must end.
    pub(crate) end: Option<StreamEnd>,
}

/// A stream's inbox. Its size is bounded by the number of watchers in the stream.
#[derive(Debug)]
pub(crate) struct Inbox {
    stream: u64,
    connection: Option<Arc<Connection>>,
    state: Mutex<State>,
}

impl Inbox {
    pub(crate) fn new(stream: u64) -> Self {
        Self { stream, connection: None, state: Mutex::default() }
    }

    /// Sets the stream's connection. Without one, the stream is always woken at once.
    pub(crate) fn on(self, connection: Option<Arc<Connection>>) -> Self {
        Self { connection, ..self }
    }

    pub(crate) fn connection(&self) -> Option<&Arc<Connection>> {
        self.connection.as_ref()
    }

    /// The stream's ID.
    pub(crate) fn stream(&self) -> u64 {
        self.stream
    }

    /// Signals that a watcher may have events to send, at `revision` or later.
    pub(crate) fn ready(&self, watch_id: i64, revision: Revision) {
        self.change(|state| state.add(watch_id, revision));
    }

    /// Like [`Inbox::ready`], but the caller wakes the stream.
    pub(crate) fn note_ready(&self, watch_id: i64, revision: Revision) {
        self.state.lock().add(watch_id, revision);
    }

    /// Records the stream's oldest undelivered revision after a pull. Also takes back the emptied `mail` to reuse its
    /// allocation.
    pub(crate) fn stands(&self, oldest: Option<Revision>, mail: Mail) {
        let mut state = self.state.lock();
        if state.ready.capacity() == 0 && mail.ready.capacity() <= KEPT_MAX {
            state.ready = mail.ready;
        }
        // Don't clear the oldest revision if it was set by notifications that arrived during the pull.
        if oldest.is_some() || state.ready.is_empty() {
            state.oldest = oldest;
        }
    }

    /// The stream's approximate oldest undelivered revision.
    pub(crate) fn oldest(&self) -> Option<Revision> {
        self.state.lock().oldest
    }

    /// Notes that the progress interval has elapsed. The caller wakes the stream.
    pub(crate) fn note_tick(&self) {
        self.state.lock().tick = true;
    }

    /// Notes that a follow-up is due. The caller wakes the stream.
    pub(crate) fn note_follow_up(&self) {
        self.state.lock().follow_up = true;
    }

    /// Notes that the compacted revision has advanced. The caller wakes the stream.
    pub(crate) fn note_compacted(&self) {
        self.state.lock().compacted = true;
    }

    /// Notes that the stream waits for the sweep. Returns `false` if it did already.
    pub(crate) fn begin_waiting(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().is_waiting, true)
    }

    /// Wakes a stream that has waited for the sweep.
    pub(crate) fn end_waiting(&self) {
        self.change(|state| state.is_waiting = false);
    }

    /// Ends the stream. The first reason given wins.
    pub(crate) fn end(&self, end: StreamEnd) {
        self.change(|state| {
            state.end.get_or_insert(end);
        });
    }

    /// Wakes the stream without changing the inbox.
    pub(crate) fn wake(&self) {
        self.change(|_| {});
    }

    /// Registers the waker for later notifications. Returns whether the stream must end.
    pub(crate) fn leave(&self, waker: &Waker) -> bool {
        let mut state = self.state.lock();
        if !state.waker.as_ref().is_some_and(|w| w.will_wake(waker)) {
            state.waker = Some(waker.clone());
        }
        state.end.is_some()
    }

    /// Takes all pending notifications.
    pub(crate) fn take(&self) -> Mail {
        let mut state = self.state.lock();
        Mail {
            ready: std::mem::take(&mut state.ready),
            tick: std::mem::take(&mut state.tick),
            follow_up: std::mem::take(&mut state.follow_up),
            compacted: std::mem::take(&mut state.compacted),
            end: state.end.clone(),
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let waker = {
            let mut state = self.state.lock();
            change(&mut state);
            state.waker.clone()
        };
        // Wake after releasing the lock, because the stream's task may start running immediately on another thread.
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
