//! The API server's interface to a watch stream.

pub(crate) mod delivery;
pub(crate) mod encode;
pub(crate) mod follow_ups;
pub(crate) mod group;
pub(crate) mod history;
pub(crate) mod inbox;
pub(crate) mod interval;
pub(crate) mod registry;
pub(crate) mod sweep;
pub(crate) mod wakeups;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{Event, EventKind, KeyRange, Revision};

use crate::hub::{Hub, StreamMemory};
use crate::load::held::{Held, Sender};
use crate::metrics::Ended;
use crate::watch::delivery::{Delivery, Next, UNAVAILABLE, quiet, text};
use crate::watch::inbox::Inbox;

/// The kinds of events that a watcher filters out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WatchFilter {
    /// Leave out puts.
    pub no_put: bool,
    /// Leave out deletes.
    pub no_delete: bool,
}

impl WatchFilter {
    pub(crate) fn wants(self, event: &Event) -> bool {
        match event.kind() {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

/// A decoded etcd WatchCreateRequest. All validation happens in [`WatchControl::create`].
#[derive(Clone, Debug)]
pub struct CreateWatch {
    /// The keys to watch. An empty range is rejected with a response on the stream.
    pub range: KeyRange,
    /// The first revision to send; 0 means from now on. As in etcd, a negative value is rejected with a response on the
    /// stream.
    pub start: Revision,
    /// Whether to send periodic progress notifications.
    pub progress_notify: bool,
    /// The kinds of events to omit.
    pub filter: WatchFilter,
    /// Whether to send the previous version with each event.
    pub prev_kv: bool,
    /// The watch ID, or 0 to let the server assign one.
    pub watch_id: i64,
    /// Allows large responses to be split.
    pub fragment: bool,
}

impl CreateWatch {
    /// Returns the reason for rejecting the watcher, if any. `denied` is the reason from the auth check, and `is_taken`
    /// says whether its ID is already in use on the stream. The checks run in the same order as in etcd.
    #[must_use]
    pub fn refusal(&self, denied: Option<String>, is_taken: bool) -> Option<String> {
        if self.start.0 < 0 {
            return Some(text::COMPACTED.to_owned());
        }
        let invalid =
            if self.range.is_empty() { Some(text::EMPTY_RANGE) } else { is_taken.then_some(text::DUPLICATE_ID) };
        denied.or(invalid.map(str::to_owned))
    }
}

/// How the server ends a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The client closed its side. Queued responses are dropped, and the stream ends with OK.
    ClientClosed,
    /// The stream ends with this gRPC code and message.
    Status(i32, String),
}

/// State shared by both halves of a stream. Freed when both are dropped.
pub(crate) struct Shared {
    hub: Arc<Hub>,
    /// The client's address, if known.
    pub(crate) peer: Option<SocketAddr>,
    inbox: Arc<Inbox>,
    /// Locked to handle one request or produce one piece of output. Never locked by the tail thread or the delivery
    /// worker.
    delivery: Mutex<Delivery>,
    held: Arc<Held<Pieces>>,
    /// Total size of the pieces that are queued to be sent next.
    under_way: AtomicUsize,
}

/// Charges a stream's pieces against the hub's memory budget, and wakes the stream when there is room.
struct Pieces {
    hub: Arc<Hub>,
    inbox: Arc<Inbox>,
}

impl Sender for Pieces {
    fn memory(&self) -> Option<&StreamMemory> {
        Some(&self.hub.memory)
    }

    fn wake(&self) {
        self.inbox.wake();
    }
}

impl Shared {
    pub(crate) fn held_bytes(&self) -> usize {
        self.held.bytes() + self.under_way.load(Ordering::Relaxed)
    }

    /// The range of the watcher that is furthest behind, or `None` if the stream has no watchers.
    pub(crate) fn furthest_behind(&self) -> Option<KeyRange> {
        self.delivery.lock().furthest_behind()
    }

    fn set_under_way(&self, bytes: usize) {
        let memory = &self.hub.memory;
        memory.held.fetch_add(bytes, Ordering::Relaxed);
        memory.held.fetch_sub(self.under_way.swap(bytes, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Frees all of the stream's resources. Safe to call twice.
    fn close(&self, ended: Ended) {
        self.hub.wakeups.remove_stream(self.inbox.stream());
        self.delivery.lock().close(ended);
    }
}

/// Handles a stream's requests. Never waits for the client.
pub struct WatchControl {
    shared: Arc<Shared>,
}

impl WatchControl {
    /// Adds a watcher and queues the created (or rejected) response, in request order. `denied` is the cancel reason if
    /// the API server's auth check rejected the request.
    pub fn create(&self, create: CreateWatch, denied: Option<String>) {
        self.shared.delivery.lock().create(create, denied);
    }

    /// Cancels a watcher. Unknown IDs get no response.
    pub fn cancel(&self, watch_id: i64) {
        self.shared.delivery.lock().cancel(watch_id);
    }

    /// Calls `reason` with each watcher's range. If it returns a reason, the watcher is cancelled with that reason and
    /// gets no more events.
    pub fn deny(&self, reason: &dyn Fn(&KeyRange) -> Option<String>) {
        self.shared.delivery.lock().deny(reason);
    }

    /// Requests progress for the whole stream. The response has watch ID -1.
    pub fn progress(&self) {
        self.shared.delivery.lock().request_progress();
    }

    /// For the next [`crate::FOLLOW_UP_PERIOD`], sends progress whenever the revision advances, as long as the stream
    /// has exactly one watcher. Call this before [`WatchControl::progress`], so that no revision is missed between the
    /// two calls.
    pub fn follow_up(&self) {
        let Shared { hub, inbox, .. } = &*self.shared;
        hub.wakeups.begin_follow_ups(inbox, hub.now());
    }

    /// Whether the stream has exactly one watcher, and that watcher has asked for progress notifications.
    #[must_use]
    pub fn is_one_with_progress_notify(&self) -> bool {
        self.shared.delivery.lock().is_one_with_progress_notify()
    }

    /// Requests progress for a stream that is about to end. Stream-wide progress may be delayed or never sent if a
    /// watcher is behind or starts at a future revision. In that case, each watcher with an ID up to `last_id` gets its
    /// own progress notification.
    pub fn last_progress(&self, last_id: i64) {
        self.shared.delivery.lock().request_last_progress(last_id);
    }

    /// Sends a progress notification to each watcher that has `progress_notify`.
    pub fn notify_progress(&self) {
        self.shared.delivery.lock().notify_progress();
    }

    /// Returns a function that tells whether all watchers could resume if the stream ended now. Its argument says whether
    /// [`WatchControl::notify_progress`] would be called first.
    pub fn resume_check(&self) -> impl Fn(bool) -> bool + Send + Sync + use<> {
        let shared = self.shared.clone();
        move |gets_last_progress| {
            let points = shared.delivery.lock().resume_points(gets_last_progress);
            points.iter().all(|(range, start)| quiet::can_resume(&shared.hub, range, *start))
        }
    }

    /// Sends stream-wide progress after each compaction, so that the reader always has a revision to resume from.
    pub fn follow_compactions(&self) {
        self.shared.hub.wakeups.follow_compactions(self.shared.inbox.stream());
    }

    /// Wakes the stream whenever the cell loses or gains its leader, or permissions change.
    pub fn require_leader(&self) {
        self.shared.hub.wakeups.require_leader(self.shared.inbox.stream());
    }

    /// Names the user whose permissions the stream's watchers depend on.
    pub fn set_user(&self, name: &str) {
        self.shared.hub.wakeups.set_user(self.shared.inbox.stream(), name);
    }

    /// Whether a running watcher has this ID and exactly this range.
    #[must_use]
    pub fn is_watching(&self, watch_id: i64, range: &KeyRange) -> bool {
        self.shared.delivery.lock().is_watching(watch_id, range)
    }

    /// Number of queued responses that the client hasn't read. The caller can apply back-pressure by not reading
    /// requests while this is large. Above 16,384 the stream ends with RESOURCE_EXHAUSTED.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.shared.delivery.lock().backlog()
    }

    /// Number of watchers.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.shared.delivery.lock().watcher_count()
    }

    /// Ends the stream.
    pub fn end(&self, end: StreamEnd) {
        self.shared.inbox.end(end);
    }

    /// Frees the stream's resources immediately. Called when the API server ends the stream with its own status,
    /// because the client requires a leader and there is none.
    pub fn end_without_leader(&self) {
        self.shared.close(Ended::NoLeader);
    }
}

impl Drop for WatchControl {
    fn drop(&mut self) {
        self.shared.inbox.end(StreamEnd::ClientClosed);
        self.shared.close(Ended::Closed);
    }
}

/// Yields the bytes for the client in order: gRPC frames (5-byte prefix and an encoded WatchResponse), whole or in
/// pieces. Output is produced on demand, only when the transport has room.
pub struct WatchStream {
    shared: Arc<Shared>,
    ended: Option<StreamEnd>,
}

impl WatchStream {
    /// Returns the next piece, or `None` after a [`StreamEnd`]. [`WatchStream::status`] then reports how the stream
    /// ended.
    pub fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.ended.is_some() {
            return Poll::Ready(None);
        }
        // Register the waker before checking any state, so that no wake-up is lost.
        if !self.shared.inbox.leave(cx.waker()) && self.shared.held.is_full(self.shared.hub.chunk_bytes()) {
            return Poll::Pending;
        }
        let mut mail = self.shared.inbox.take();
        let (next, under_way) = {
            let mut delivery = self.shared.delivery.lock();
            let next = delivery.next(&mut mail);
            self.shared.inbox.stands(delivery.oldest_wanted(), mail);
            (next, delivery.under_way_bytes())
        };
        // Queued pieces count towards the memory limit even while the stream waits, because they stay in memory until
        // the client takes them.
        self.shared.set_under_way(under_way);
        match next {
            Next::Piece(piece) => Poll::Ready(Some(self.shared.held.hand_out(piece))),
            Next::Idle => Poll::Pending,
            Next::Again => {
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Next::Ended(end) => {
                self.shared.close(Ended::by(&end));
                self.ended = Some(end);
                Poll::Ready(None)
            }
        }
    }

    /// Returns the gRPC code and message of a stream that has ended; (0, "") for OK.
    #[must_use]
    pub fn status(&self) -> (i32, String) {
        match &self.ended {
            Some(StreamEnd::Status(code, message)) => (*code, message.clone()),
            Some(StreamEnd::ClientClosed) | None => (0, String::new()),
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.shared.set_under_way(0);
        self.shared.hub.memory.streams.fetch_sub(1, Ordering::Relaxed);
        if let Some(peer) = self.shared.peer {
            self.shared.hub.wakeups.sweep.leave(peer);
        }
        self.shared.close(Ended::Closed);
    }
}

/// Opens a stream on `hub`.
pub(crate) fn open(hub: &Arc<Hub>, peer: Option<SocketAddr>) -> (WatchControl, WatchStream) {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let inbox = Arc::new(Inbox::new(id).on(peer.map(|peer| hub.wakeups.sweep.enter(peer))));
    hub.memory.streams.fetch_add(1, Ordering::Relaxed);
    let delivery = Mutex::new(Delivery::new(hub.clone(), inbox.clone()));
    let held = Held::new(Pieces { hub: hub.clone(), inbox: inbox.clone() });
    let under_way = AtomicUsize::new(0);
    let shared = Arc::new(Shared { hub: hub.clone(), peer, inbox: inbox.clone(), delivery, held, under_way });
    let first_tick = hub.now() + hub.progress_interval();
    hub.wakeups.add_stream(id, inbox.clone(), Arc::downgrade(&shared), first_tick);
    // Check after registering the stream. If the fanout stops serving later, the delivery worker ends the stream.
    if hub.is_stopped() {
        inbox.end(StreamEnd::Status(UNAVAILABLE, text::STOPPED.into()));
    } else if !hub.is_serving() {
        inbox.end(StreamEnd::Status(UNAVAILABLE, text::HISTORY_UNAVAILABLE.into()));
    }
    (WatchControl { shared: shared.clone() }, WatchStream { shared, ended: None })
}
