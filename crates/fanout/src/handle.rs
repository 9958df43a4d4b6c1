//! The handle through which the API server reads and watches.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use tailwater_model::{
    Alarm, AuthFacts, Background, CellTable, Cursor, Jumps, KeyRange, Member, MemberId, NodeLoad, Position, Revision,
    Scope, Slot, Source, Term,
};
use tokio::sync::watch;

use crate::follow::{Follower, Reached};
use crate::hub::{Clock, Hub};
use crate::read::range::Plan;
use crate::source::RelaySource;
use crate::watch::delivery::{UNAVAILABLE, text};
use crate::{
    FanoutConfig, ListQuery, ListStream, RangeAnswer, RangeQuery, ReadError, SocketShare, StreamEnd, TextMemory,
    WatchControl, WatchStream, metrics,
};

mod values;

/// Number of threads that read history for streams that have fallen behind the window.
const HISTORY_THREADS: usize = 2;

/// The cursor and cluster metadata at one moment, published together with the store's root.
#[derive(Clone, Debug, Default)]
pub struct ReadSnapshot {
    /// Everything up to this cursor is visible.
    pub cursor: Cursor,
    /// Incremented whenever this fanout discards its state because the source's history is different or has diverged.
    /// Positions and revisions are comparable only while this number stays the same. Until the next state is loaded,
    /// `cursor` still belongs to the discarded state. Use [`Fanout::visible`] to get a position that matches this
    /// number.
    pub history_number: u64,
    /// The oldest readable revision; 0 before the first compaction.
    pub compacted: Revision,
    /// The leader, as reported by the tail.
    pub leader: Option<MemberId>,
    /// The raft term, as reported by the tail.
    pub term: Term,
    /// The members, sorted by ID.
    pub members: Vec<Member>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// Users and roles.
    pub auth: Arc<AuthFacts>,
    /// The cluster version as "major.minor.0". Empty until it is decided.
    pub cluster_version: String,
    /// The target version of a downgrade in progress. Empty if there is no downgrade.
    pub downgrade: String,
    /// The table of cells, or `None` if the cluster has only one cell.
    pub cells: Option<Arc<CellTable>>,
    /// The jumps that restores from other clusters have made.
    pub jumps: Arc<Jumps>,
}

impl ReadSnapshot {
    /// Returns the cluster ID for response headers: the home cell's ID in a multi-cell cluster, and otherwise `own`.
    #[must_use]
    pub fn cluster_id_or(&self, own: u64) -> u64 {
        self.cells.as_ref().map_or(own, |table| table.cells()[Slot::HOME.0].cluster_id)
    }

    /// Changes whenever a cell is added, replaced or removed, or this cell stops serving keys.
    pub(crate) fn ownership(&self) -> Ownership {
        let table = self.cells.as_ref()?;
        let message = table.message();
        Some(((message.epoch, message.version, message.cells.len()), table.is_detached()))
    }

    /// Changes with each step of a move between cells.
    pub(crate) fn move_step(&self) -> u64 {
        self.cells.as_ref().map_or(0, |table| table.message().step)
    }

    /// Returns the revision at which any key of `range` last came from another cell or cluster, or 0. The range's history
    /// below that counts as compacted.
    #[must_use]
    pub fn moved_at(&self, range: &KeyRange) -> Revision {
        if self.cells.is_none() && self.jumps.newest() == Revision(0) {
            return Revision(0);
        }
        let (key, range_end) = range.to_etcd();
        let between_cells = self.cells.as_ref().map(|table| table.moved_at(&key, &range_end));
        self.jumps.since(&key, &range_end).max(between_cells.unwrap_or_default())
    }
}

/// See [`ReadSnapshot::ownership`].
pub(crate) type Ownership = Option<((u64, i64, usize), bool)>;

/// Handle to a running fanout; clones share it. The threads exit on [`Fanout::stop`] or when the tail ends.
#[derive(Clone)]
pub struct Fanout {
    hub: Arc<Hub>,
    reached: watch::Receiver<Reached>,
    /// False in a simulation, which must run every read on the simulation's thread.
    has_threads: bool,
}

impl Fanout {
    /// Starts the tail thread, which transfers the state and then follows the tail. Returns immediately;
    /// [`Fanout::ready`] resolves once reads can be served. Call this inside the runtime that polls the watch streams,
    /// so that a crowd's deliveries leave room for its other tasks.
    ///
    /// # Panics
    /// Panics if the operating system can't start a thread.
    #[must_use]
    pub fn start(config: FanoutConfig, source: Arc<dyn Source>) -> Self {
        let (fanout, parts) = assemble(config, source, Box::new(Instant::now));
        let FanoutParts { hub, follower } = parts;
        metrics::register(&hub);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            hub.wakeups.sweep.run_on(runtime);
        }
        let packer = hub.config.packs().then(|| start_packing(hub.clone()));
        spawn("fanout-tail", move || follower.run(packer));
        let shared = hub.clone();
        spawn("fanout-deliver", move || {
            shared.wakeups.run(
                || shared.progress_interval(),
                || shared.published.load().revision(),
                || metrics::report(&shared),
            );
        });
        let shared = hub.clone();
        spawn("fanout-census", move || shared.census.run(&shared));
        let priority = if hub.config.is_beside_writes { Background::HistoryBesideWrites } else { Background::History };
        if hub.config.unread_value_bytes_min.is_some() {
            // This thread keeps normal priority, because live watches wait for it.
            let shared = hub.clone();
            spawn("fanout-values", move || shared.recent.run(&shared));
        }
        for _ in 0..HISTORY_THREADS {
            let shared = hub.clone();
            spawn("fanout-history", move || {
                priority.lower_this_thread();
                shared.history.run(&shared);
            });
        }
        hub.page_threads.start(|body| spawn("fanout-pages", body));
        Self { has_threads: true, ..fanout }
    }

    /// Waits until the state has been transferred or the fanout has stopped.
    pub async fn ready(&self) {
        let mut reached = self.reached.clone();
        // An error means that the tail thread has exited, which also ends the wait.
        let _ended = reached.wait_for(|reached| reached.ready || reached.stopped).await;
    }

    /// Whether the state is complete. False until the first transfer ends, and during any later transfer.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let reached = self.reached.borrow();
        reached.ready && !reached.stopped
    }

    /// Returns a channel that signals when [`Fanout::is_ready`], or anything in [`Fanout::snapshot`] other than the
    /// cursor, may have changed.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.hub.changes.subscribe()
    }

    /// Returns how long ago this fanout last saw its cell lose the leader, if it ever did.
    #[must_use]
    pub fn since_leader_lost(&self) -> Option<Duration> {
        self.hub.leader_lost_at.lock().map(|lost| self.hub.now().saturating_duration_since(lost))
    }

    /// Ends all open watch streams with UNAVAILABLE, so that clients resume on another node.
    pub fn end_streams(&self) {
        self.hub.wakeups.end(StreamEnd::Status(UNAVAILABLE, text::ELSEWHERE.into()));
    }

    /// Returns the visible state. Cheap: no lock, no copy.
    #[must_use]
    pub fn snapshot(&self) -> Arc<ReadSnapshot> {
        self.hub.published.load().snapshot.clone()
    }

    /// Like [`Fanout::snapshot`], but meant for brief access. It doesn't touch the reference count that all threads
    /// share. Don't hold the result across an `await`: each thread can hold only a few of these cheaply.
    #[must_use]
    #[inline]
    pub fn peek(&self) -> impl std::ops::Deref<Target = ReadSnapshot> {
        fn snapshot_of(published: &crate::store::Published) -> &ReadSnapshot {
            &published.snapshot
        }
        arc_swap::access::Access::load(&self.hub.published.map(snapshot_of))
    }

    /// Returns [`ReadSnapshot::history_number`], and the visible position in that log history. Returns `None` while
    /// there is no state.
    #[must_use]
    #[inline]
    pub fn visible(&self) -> Option<(u64, Position)> {
        let published = self.hub.published.load();
        published.serves.then(|| (published.snapshot.history_number, published.snapshot.cursor.position))
    }

    /// Whether `auth`, taken from [`ReadSnapshot::auth`], is still current. Cheaper than taking a snapshot.
    #[must_use]
    pub fn is_auth(&self, auth: &Arc<AuthFacts>) -> bool {
        Arc::ptr_eq(&self.hub.published.load().snapshot.auth, auth)
    }

    /// Waits until everything up to `position` is visible. Cancel safe.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if the fanout stops before it reaches `position`.
    pub async fn reach(&self, position: Position) -> Result<(), ReadError> {
        if self.reached.borrow().position < position {
            self.hub.awaited.fetch_max(position.0, Ordering::Relaxed);
        }
        let mut reached = self.reached.clone();
        let seen = reached.wait_for(|reached| (reached.ready && reached.position >= position) || reached.stopped).await;
        match seen {
            Ok(reached) if reached.position >= position => Ok(()),
            _ => Err(ReadError::Stopped),
        }
    }

    /// Reads a range from one snapshot. Large reads and reads of old revisions run on a blocking thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn range(&self, query: RangeQuery) -> Result<RangeAnswer, ReadError> {
        self.range_beside(query, 0).await
    }

    /// Like [`Fanout::range`], but for a response whose other lists already hold `beside` bytes
    /// ([`ListPermit::bytes`](crate::ListPermit::bytes)).
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn range_beside(&self, query: RangeQuery, beside: usize) -> Result<RangeAnswer, ReadError> {
        self.check(&query.range)?;
        let plan = Plan::new(&self.hub, query, beside)?;
        if plan.is_small(&self.hub)
            && let Some(answer) = plan.read_memory(&self.hub)
        {
            return answer;
        }
        if !self.has_threads {
            return plan.read(&self.hub);
        }
        let hub = self.hub.clone();
        // A panic means a broken invariant. Propagate it, so that the caller doesn't mistake it for a stopped store.
        match tokio::task::spawn_blocking(move || plan.read(&hub)).await {
            Ok(answer) => answer,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(ReadError::Stopped),
        }
    }

    /// Returns the newest version of a key that this fanout holds. Its value may not be in memory.
    #[must_use]
    pub fn newest(&self, key: &[u8]) -> Option<Arc<tailwater_model::Event>> {
        let published = self.hub.published.load();
        published.keys.get(key)?.live_at(published.revision())
    }

    /// Reserves `bytes` of list memory for a response. Small amounts are not counted.
    ///
    /// # Errors
    /// [`ReadError::TooManyRequests`] if other responses are holding too much memory.
    pub fn reserve_list(&self, bytes: usize) -> Result<crate::ListPermit, ReadError> {
        let mut permit = self.hub.lists.begin(0);
        self.hub.lists.resize(&mut permit, bytes)?;
        Ok(permit)
    }

    /// Tells the fanout whether its process is low on memory. While it is, values read from the source aren't kept, and
    /// all values are dropped when they leave the window. Has no effect unless [`FanoutConfig::unread_value_bytes_min`] is
    /// set.
    pub fn set_memory_short(&self, is_short: bool) {
        self.hub.is_memory_short.store(is_short, Ordering::Relaxed);
    }

    /// Sets whether a watch may start below the compacted revision when its range has had no events since its start
    /// revision. When this is off, such a watch is cancelled, as in etcd. `--resume-quiet-watches`, default true.
    pub fn set_resumes_quiet_watches(&self, resumes: bool) {
        self.hub.resumes_quiet_watches.store(resumes, Ordering::Relaxed);
    }

    /// Sets the minimum time between a stream's follow-ups ([`WatchControl::follow_up`]). Zero turns them off.
    /// `--watch-progress-pace`, default 2 ms.
    pub fn set_progress_pace(&self, pace: Duration) {
        self.hub.wakeups.set_pace(pace);
    }

    /// Changes [`FanoutConfig::progress_interval`], also for open streams.
    pub fn set_progress_interval(&self, interval: Duration) {
        self.hub.set_progress_interval(interval);
    }

    /// Changes [`FanoutConfig::fragment_bytes_max`].
    pub fn set_fragment_bytes_max(&self, bytes: usize) {
        self.hub.fragment_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Returns the memory limit for large lists, in bytes.
    #[must_use]
    pub fn list_memory_bytes_max(&self) -> usize {
        self.hub.config.list_memory_bytes_max
    }

    /// Like [`Fanout::range`], but runs on the calling thread, even if it has to read from storage.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn range_here(&self, query: RangeQuery) -> Result<RangeAnswer, ReadError> {
        self.check(&query.range)?;
        Plan::new(&self.hub, query, 0)?.read(&self.hub)
    }

    /// Starts a list that is streamed in chunks at one revision. Call this after [`Fanout::ready`], and poll the stream
    /// on a tokio runtime.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn list(&self, query: ListQuery) -> Result<ListStream, ReadError> {
        self.check(&query.range)?;
        ListStream::new(self.hub.clone(), query)
    }

    /// Records that a list request was rejected with [`ReadError::TooManyRequests`].
    pub fn count_refused_list(&self) {
        self.hub.lists.count_refusal();
    }

    /// Bytes held by large lists while they are being sent.
    #[must_use]
    pub fn list_bytes(&self) -> usize {
        self.hub.lists.held()
    }

    /// Opens a watch stream. The control half takes requests, and the stream half yields gRPC frames. Dropping either
    /// half ends the stream and frees its resources. Call this after [`Fanout::ready`].
    ///
    /// [`Fanout::load`] reports `peer`, the client's address, if the stream is slow.
    #[must_use]
    pub fn open_stream(&self, peer: Option<SocketAddr>) -> (WatchControl, WatchStream) {
        crate::watch::open(&self.hub, peer)
    }

    /// Reserves send buffer space for a new client connection. It counts towards the memory limit for streams.
    #[must_use]
    pub fn share_for_socket(&self) -> SocketShare {
        SocketShare::take(&self.hub)
    }

    /// Creates the memory tracker for a response that is converted to text. That memory counts towards the limit for
    /// streams.
    #[must_use]
    pub fn text_memory(&self) -> TextMemory {
        TextMemory::of(&self.hub)
    }

    /// Ends every stream on a connection, so that its client resumes on another node.
    pub fn end_streams_of(&self, peer: SocketAddr) {
        self.hub.wakeups.end_streams_of(peer, &StreamEnd::Status(UNAVAILABLE, text::STOPPED.into()));
    }

    /// Whether a watch from `start` is known to go on, rather than be cancelled as compacted.
    #[must_use]
    pub fn can_resume(&self, range: &KeyRange, start: Revision) -> bool {
        crate::watch::delivery::quiet::can_resume(&self.hub, range, start)
    }

    /// Returns the current load, including up to `slowest_max` of the slowest streams. This visits every stream, so
    /// call it once a second, not for every request. [`NodeLoad::prefixes`] comes from an earlier sample, and is
    /// empty on the first call.
    ///
    /// A fanout doesn't measure its process's memory usage, so [`NodeLoad::resident_bytes`] is 0.
    #[must_use]
    pub fn load(&self, slowest_max: usize) -> NodeLoad {
        self.hub.load(slowest_max).0
    }

    /// Returns roughly how old the window's oldest event is, or zero if it has none.
    #[must_use]
    pub fn window_reach(&self) -> Duration {
        self.hub.window_reach()
    }

    /// Bytes that watch streams hold for their clients, including shared chunks and large events. Exported as
    /// [`metrics::STREAM_BYTES`]. Stays within [`FanoutConfig::watch_memory_bytes_max`], except that there is always
    /// room for five large events.
    #[must_use]
    pub fn stream_bytes(&self) -> usize {
        self.hub.memory.bytes()
    }

    /// The keys that this fanout holds. Reads of other keys fail with [`ReadError::OutOfScope`], and watching other
    /// keys ends the stream with UNAVAILABLE.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.hub.scope
    }

    /// Returns a source that serves one reader from this fanout's memory, for a relay. A reader that lags by more than
    /// [`FanoutConfig::relay_bytes_max`] is served from the window. The reader's calls may block its own thread, but
    /// never the tail thread.
    ///
    /// A fanout's in-memory history starts at the end of its transfer. Requests for older history are forwarded to this
    /// fanout's source.
    #[must_use]
    pub fn source(&self) -> Arc<dyn Source> {
        Arc::new(RelaySource::new(self.hub.clone()))
    }

    fn check(&self, range: &KeyRange) -> Result<(), ReadError> {
        if !self.hub.is_serving() {
            return Err(ReadError::Stopped);
        }
        if self.hub.scope.covers(range) { Ok(()) } else { Err(ReadError::OutOfScope) }
    }

    /// Stops following the tail and ends every stream.
    pub fn stop(&self) {
        self.hub.stop();
    }
}

/// A fanout's workers, without their threads. A simulation drives each worker one step at a time, on a thread of its
/// choice.
pub struct FanoutParts {
    hub: Arc<Hub>,
    follower: Follower,
}

impl FanoutParts {
    /// Runs one step of the tail thread, waiting up to `timeout` for frames. Returns `false` once the fanout has
    /// stopped or its tail has ended.
    pub fn step_tail(&mut self, timeout: Duration) -> bool {
        self.follower.turn(timeout)
    }

    /// Runs one step of the delivery worker.
    pub fn step_deliver(&self) {
        let hub = &self.hub;
        hub.wakeups.step(hub.now(), hub.progress_interval(), || hub.published.load().revision());
    }

    /// Runs one read on behalf of a history thread. Returns `false` if no read is queued.
    pub fn step_history(&self) -> bool {
        self.hub.recent.step(&self.hub) || self.hub.history.step(&self.hub)
    }

    /// Runs one step of the packing thread. Returns `false` if there is nothing to pack.
    #[must_use]
    pub fn step_packing(&self) -> bool {
        self.hub.config.packs() && self.hub.window.pack(self.hub.config.window_bytes_max, &mut Vec::new())
    }
}

/// Builds a fanout without starting its threads.
#[must_use]
pub fn assemble(config: FanoutConfig, source: Arc<dyn Source>, clock: Clock) -> (Fanout, FanoutParts) {
    let hub = Arc::new(Hub::new(config, source, clock));
    let (sender, reached) = watch::channel(Reached::default());
    let follower = Follower::new(hub.clone(), sender);
    (Fanout { hub: hub.clone(), reached, has_threads: false }, FanoutParts { hub, follower })
}

/// Starts the thread that packs the window, and returns the channel that wakes it.
fn start_packing(hub: Arc<Hub>) -> SyncSender<()> {
    let (waker, woken) = sync_channel(1);
    spawn("fanout-pack", move || {
        Background::History.lower_this_thread();
        let mut scratch = Vec::new();
        for () in woken {
            while hub.window.pack(hub.config.window_bytes_max, &mut scratch) {}
        }
    });
    waker
}

/// Spawns a named thread. Used for all of a fanout's threads.
fn spawn(name: &str, run: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
    // The threads are detached: they have nothing to flush, and exit once the hub is stopped.
    drop(thread.expect("the operating system can start a thread"));
}
