//! State shared by a fanout's threads and streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use tailwater_model::{REUSE_PERIOD, Revision, Scope, Source, Tail};

use crate::load::census::Census;
use crate::load::large_events::LargeEvents;
use crate::metrics::Flow;
use crate::read::admission::ListMemory;
use crate::read::page_threads::PageThreads;
use crate::read::pages::Pages;
use crate::store::Published;
use crate::store::backfill::Backfill;
use crate::store::commit_times::CommitTimes;
use crate::store::window::{Piece, Window, WindowQuery};
use crate::watch::delivery::{UNAVAILABLE, text};
use crate::watch::encode::NodeIds;
use crate::watch::history::shared::SharedReads;
use crate::watch::history::{HistoryQueue, HistoryRequest, HistorySlot};
use crate::watch::inbox::Inbox;
use crate::watch::registry::Registry;
use crate::watch::wakeups::Wakeups;
use crate::{FanoutConfig, StreamEnd};

/// Lower bound on a stream's chunk size under memory pressure.
const CHUNK_BYTES_MIN: usize = 1 << 10;

/// A fanout's shared state. The field docs say which thread writes what.
pub(crate) struct Hub {
    pub(crate) config: FanoutConfig,
    pub(crate) source: Arc<dyn Source>,
    /// Written by the tail thread.
    pub(crate) published: ArcSwap<Published>,
    /// Written by the tail thread.
    pub(crate) window: Window,
    /// Filled by the history threads. The tail thread starts one with each window, and drops it.
    pub(crate) backfill: ArcSwapOption<Backfill>,
    /// Locked by the tail thread while matching events, and by streams while adding or removing a watcher.
    pub(crate) registry: Mutex<Registry>,
    pub(crate) wakeups: Wakeups,
    /// Reads for streams that are behind the window.
    pub(crate) history: HistoryQueue,
    /// Reads for streams that are within the window and lack only previous values.
    pub(crate) recent: HistoryQueue,
    /// History reads shared by several watchers.
    pub(crate) reads: SharedReads,
    pub(crate) memory: StreamMemory,
    pub(crate) flow: Flow,
    /// Written by the tail thread.
    pub(crate) times: CommitTimes,
    pub(crate) lists: ListMemory,
    pub(crate) pages: Pages,
    pub(crate) page_threads: PageThreads,
    /// Written by the census thread.
    pub(crate) census: Census,
    /// The keys that this fanout holds.
    pub(crate) scope: Scope,
    /// The tail that readers of this fanout follow. The tail thread writes it; it exists once the history is known.
    pub(crate) ring: ArcSwapOption<Tail>,
    /// The highest position that a read has waited for.
    pub(crate) awaited: AtomicU64,
    /// Set by reads at older revisions, and cleared by the tail thread.
    pub(crate) has_read_past: AtomicBool,
    /// See [`crate::Fanout::set_memory_short`].
    pub(crate) is_memory_short: AtomicBool,
    /// See [`crate::Fanout::set_resumes_quiet_watches`].
    pub(crate) resumes_quiet_watches: AtomicBool,
    /// These two replace the values in `config`, which are only the first ones.
    progress_interval_ms: AtomicU64,
    pub(crate) fragment_bytes_max: AtomicUsize,
    /// When the published state last lost its leader. Written by the tail thread, before it publishes that.
    pub(crate) leader_lost_at: Mutex<Option<Instant>>,
    /// The highest revision of the states that were discarded, and when the last one was.
    discarded: Mutex<Option<(Revision, Instant)>>,
    pub(crate) stopped: AtomicBool,
    /// See [`crate::Fanout::changes`].
    pub(crate) changes: tokio::sync::watch::Sender<()>,
    clock: Clock,
}

/// The time source: either the operating system or a simulation.
pub type Clock = Box<dyn Fn() -> Instant + Send + Sync>;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Hub {
    pub(crate) fn new(config: FanoutConfig, source: Arc<dyn Source>, clock: Clock) -> Self {
        Self {
            history: HistoryQueue::default(),
            recent: HistoryQueue::default(),
            reads: SharedReads::new(config.history_bytes_max),
            scope: Scope::new(&config.ranges),
            ring: ArcSwapOption::empty(),
            awaited: AtomicU64::new(0),
            source,
            published: ArcSwap::default(),
            window: Window::default(),
            backfill: ArcSwapOption::empty(),
            registry: Mutex::default(),
            wakeups: Wakeups::default(),
            memory: StreamMemory::default(),
            flow: Flow::default(),
            times: CommitTimes::default(),
            census: Census::default(),
            lists: ListMemory::new(config.list_memory_bytes_max),
            pages: Pages::default(),
            page_threads: PageThreads::default(),
            has_read_past: AtomicBool::new(false),
            is_memory_short: AtomicBool::new(false),
            resumes_quiet_watches: AtomicBool::new(true),
            progress_interval_ms: AtomicU64::new(millis(config.progress_interval)),
            fragment_bytes_max: AtomicUsize::new(config.fragment_bytes_max),
            leader_lost_at: Mutex::default(),
            discarded: Mutex::default(),
            stopped: AtomicBool::new(false),
            changes: tokio::sync::watch::Sender::new(()),
            clock,
            config,
        }
    }

    pub(crate) fn now(&self) -> Instant {
        (self.clock)()
    }

    /// The interval between progress notifications.
    pub(crate) fn progress_interval(&self) -> Duration {
        Duration::from_millis(self.progress_interval_ms.load(Ordering::Relaxed).max(100))
    }

    pub(crate) fn set_progress_interval(&self, interval: Duration) {
        self.progress_interval_ms.store(millis(interval), Ordering::Relaxed);
        self.wakeups.tick_by(self.now() + self.progress_interval());
    }

    pub(crate) fn ids(&self) -> NodeIds {
        NodeIds { cluster_id: self.config.cluster_id, member_id: self.config.member_id }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Whether the fanout is serving reads and streams.
    pub(crate) fn is_serving(&self) -> bool {
        self.published.load().serves && !self.is_stopped()
    }

    /// Records that a state at `revision` is discarded, because its history was given up.
    pub(crate) fn note_discarded(&self, revision: Revision) {
        let highest = self.discarded_revision().map_or(revision, |before| before.max(revision));
        *self.discarded.lock() = Some((highest, self.now()));
    }

    /// Returns the highest revision that clients may still have from a discarded state.
    pub(crate) fn discarded_revision(&self) -> Option<Revision> {
        let (revision, at) = (*self.discarded.lock())?;
        (self.now().saturating_duration_since(at) < REUSE_PERIOD).then_some(revision)
    }

    /// Reads past events from the window or the backfill. Returns `None` if only the source has them.
    pub(crate) fn read_memory(&self, query: &WindowQuery<'_>) -> Option<Piece> {
        let in_window = self.window.read(&self.published.load().keys, query, self.large_events());
        in_window.or_else(|| self.backfill.load().as_ref()?.read(query))
    }

    /// Queues a history read; see [`HistoryQueue::submit`].
    pub(crate) fn read_history(&self, request: HistoryRequest, inbox: &Arc<Inbox>) -> Arc<HistorySlot> {
        if request.is_recent { self.recent.submit(request, inbox) } else { self.history.submit(request, inbox) }
    }

    /// Ends every stream and thread.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.wakeups.end(StreamEnd::Status(UNAVAILABLE, text::STOPPED.into()));
        self.wakeups.stop();
        self.history.stop();
        self.recent.stop();
        if let Some(ring) = &*self.ring.load() {
            ring.close();
        }
    }

    /// The memory threshold below which streams get full-size chunks: a quarter of the limit, after subtracting socket
    /// buffers. Thousands of connections reserve more than the whole limit, but hardly use it. So streams keep an eighth,
    /// without which they would send every event in tiny pieces.
    pub(crate) fn ample_bytes(&self) -> usize {
        let limit = self.config.watch_memory_bytes_max;
        limit.saturating_sub(self.memory.sockets.load(Ordering::Relaxed)).max(limit / 8) / 4
    }

    /// Returns the size limit for a stream's next piece of output, in bytes.
    pub(crate) fn chunk_bytes(&self) -> usize {
        let most = self.config.stream_chunk_bytes.max(CHUNK_BYTES_MIN);
        let quarter = self.ample_bytes();
        let held = self.memory.held.load(Ordering::Relaxed) + self.memory.large.bytes();
        if held <= quarter {
            return most;
        }
        // Divide the remaining memory among the streams, so that there is enough even if every stream takes a piece and
        // stalls. The last quarter is reserved for shared chunks.
        let memory = &self.memory;
        let streams: usize =
            [&memory.streams, &memory.lists, &memory.texts].iter().map(|count| count.load(Ordering::Relaxed)).sum();
        let streams = streams.max(1);
        ((3 * quarter).saturating_sub(held) / streams).clamp(CHUNK_BYTES_MIN, most)
    }
}

/// Memory that watch streams and streamed lists hold for their clients.
#[derive(Debug, Default)]
pub(crate) struct StreamMemory {
    pub(crate) streams: AtomicUsize,
    /// Number of streamed lists.
    pub(crate) lists: AtomicUsize,
    /// Number of responses being converted to text; see [`crate::TextMemory`].
    pub(crate) texts: AtomicUsize,
    /// Bytes that streams have passed to the transport, have queued to send next, or have yet to take from a history
    /// thread.
    pub(crate) held: Arc<AtomicUsize>,
    pub(crate) large: LargeEvents,
    /// Total size of the chunks that groups share. Written by the tail thread.
    pub(crate) shared: AtomicUsize,
    /// Memory that the operating system may hold for clients' connections.
    pub(crate) sockets: AtomicUsize,
    /// Number of watchers, by [`WatcherState`].
    watchers: [AtomicUsize; WatcherState::ALL.len()],
}

/// The state of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatcherState {
    /// Waiting for its start revision to be published.
    Future,
    /// Reading past events from the window or from history. Has not been live yet.
    CatchingUp,
    /// Up to date, or served from its group's shared chunks.
    Live,
    /// Was live, but is catching up again because its client reads too slowly.
    Slow,
}

impl WatcherState {
    pub(crate) const ALL: [Self; 4] = [Self::Future, Self::CatchingUp, Self::Live, Self::Slow];

    /// The state's label in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Future => "future",
            Self::CatchingUp => "catching_up",
            Self::Live => "live",
            Self::Slow => "slow",
        }
    }

    /// Whether the watcher is reading past events from the window or from history.
    pub(crate) fn is_behind(self) -> bool {
        matches!(self, Self::CatchingUp | Self::Slow)
    }
}

impl StreamMemory {
    /// Total bytes held by streams, their large events, and shared chunks.
    pub(crate) fn bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed) + self.large.bytes() + self.shared.load(Ordering::Relaxed)
    }

    /// Number of watchers in `state`.
    pub(crate) fn watchers_in(&self, state: WatcherState) -> usize {
        self.watchers[state as usize].load(Ordering::Relaxed)
    }

    /// Returns the total number of watchers and the number that are behind.
    pub(crate) fn watchers(&self) -> (usize, usize) {
        let count =
            |states: &mut dyn Iterator<Item = &WatcherState>| states.map(|state| self.watchers_in(*state)).sum();
        let mut all = WatcherState::ALL.iter();
        (count(&mut all), count(&mut WatcherState::ALL.iter().filter(|state| state.is_behind())))
    }

    pub(crate) fn watcher_added(&self, state: WatcherState) {
        self.watchers[state as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn watcher_removed(&self, state: WatcherState) {
        self.watchers[state as usize].fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn watcher_moved(&self, from: WatcherState, to: WatcherState) {
        if from != to {
            self.watcher_added(to);
            self.watcher_removed(from);
        }
    }
}
