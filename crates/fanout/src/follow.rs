//! The tail thread: transfers the state, then follows frames and publishes each batch.
//!
//! Each batch must be processed in this order: update the versions and the window, append the groups' shared chunks,
//! publish the key tree's new root, and finally wake the streams. This ensures that a reader that sees a published
//! revision finds all of its data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tailwater_model::{
    Cursor, Frame, HistoryId, Position, Source, SourceError, StorageError, Tail, TailConfig, TailError,
};

use crate::hub::Hub;
use crate::metrics;
use crate::store::backfill::Backfill;
use crate::store::demand::WindowDemand;
use crate::store::version::UnreadValues;
use crate::store::{Published, Store, segment_bytes};
use crate::watch::delivery::{UNAVAILABLE, text};
use crate::watch::group::SharedGroup;
use crate::watch::group::recent::RecentChunks;
use crate::watch::registry::{Batch, ShareBounds};
use crate::{FanoutConfig, ReadSnapshot, StreamEnd};

/// Maximum bytes of frames per read of the tail, and of rows per step of a transfer.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of events that a step evicts beyond the number it just added. This keeps a large eviction from
/// delaying new frames for long.
const EVICTED_EVENTS_MAX: usize = 8192;
/// Timeout for each wait for frames. It bounds how long the thread takes to notice a stop request, or a read that is
/// waiting for a position that hasn't arrived.
const FOLLOW_TIMEOUT: Duration = Duration::from_millis(400);
/// The timeout for a member's fanout. It can be longer, because there is no other source, and the tail ends when the
/// member stops.
const MEMBER_FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout used while a read is waiting or the state is incomplete.
const AWAITED_FOLLOW_TIMEOUT: Duration = Duration::from_millis(100);
/// Minimum delay between attempts to reach an unavailable source. The source may add its own backoff.
const UNAVAILABLE_PAUSE: Duration = Duration::from_millis(20);
/// Once a read has been waiting for this long, the source is asked to check whether another node has reached the read's
/// position.
const AWAITED_MAX: Duration = Duration::from_millis(300);

/// The position that is visible to reads, and the fanout's status.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reached {
    pub(crate) position: Position,
    pub(crate) ready: bool,
    pub(crate) stopped: bool,
}

/// Why the thread stopped following the tail.
enum Ended {
    Tail(TailError),
    Storage(StorageError),
    Restart(String),
    Stopped,
}

/// The tail thread's state.
pub(crate) struct Follower {
    hub: Arc<Hub>,
    reached: tokio::sync::watch::Sender<Reached>,
    store: Store,
    recent: RecentChunks,
    phase: Phase,
    demand: WindowDemand,
    /// Whether the last step left events that still need to be evicted.
    is_evicting: bool,
    /// A position that reads are waiting for, and when the wait began.
    awaited: Option<(Position, Instant)>,
    /// The history ID of the most recently discarded state.
    lost: Option<HistoryId>,
    /// Wakes the packing thread, if there is one. That thread ends when this is dropped.
    packer: Option<SyncSender<()>>,
    metrics: metrics::TailMetrics,
}

/// The thread's next step.
enum Phase {
    /// Begins a transfer.
    Begin,
    /// Reads the transfer's rows. Holds the index of the current span in the scope, and the key to resume after.
    Rows(usize, Option<Bytes>),
    /// Follows the tail until it has caught up with the transferred rows.
    Settle,
    Follow,
}

impl Follower {
    pub(crate) fn new(hub: Arc<Hub>, reached: tokio::sync::watch::Sender<Reached>) -> Self {
        Self {
            hub,
            reached,
            store: Store::default(),
            recent: RecentChunks::default(),
            phase: Phase::Begin,
            demand: WindowDemand::default(),
            is_evicting: false,
            awaited: None,
            lost: None,
            packer: None,
            metrics: metrics::TailMetrics::register(),
        }
    }

    /// Runs until the fanout stops or its tail ends.
    pub(crate) fn run(mut self, packer: Option<SyncSender<()>>) {
        self.packer = packer;
        while self.turn(self.timeout()) {}
    }

    fn timeout(&self) -> Duration {
        if self.awaited.is_some() || !matches!(self.phase, Phase::Follow) {
            AWAITED_FOLLOW_TIMEOUT
        } else if self.hub.config.is_beside_writes {
            MEMBER_FOLLOW_TIMEOUT
        } else {
            FOLLOW_TIMEOUT
        }
    }

    /// Changes the fanout's status, and announces the change.
    fn change_status(&self, change: impl FnOnce(&mut Reached)) {
        self.reached.send_modify(change);
        self.hub.changes.send_replace(());
    }

    /// Runs one step, waiting up to `timeout` for frames. Returns `false` once the fanout has stopped or its tail has
    /// ended.
    pub(crate) fn turn(&mut self, timeout: Duration) -> bool {
        let Err(ended) = self.step(timeout) else { return true };
        let reason = match ended {
            Ended::Tail(TailError::Behind(cursor)) => {
                tracing::warn!(
                    revision = cursor.revision.0,
                    "this fanout fell too far behind its source; transferring all keys again"
                );
                self.begin_again();
                return true;
            }
            Ended::Restart(reason) => {
                tracing::warn!(reason, "transferring again");
                self.begin_again();
                return true;
            }
            Ended::Tail(TailError::OtherHistory) => {
                tracing::warn!("the source has a different history than this fanout; transferring all keys again");
                self.lose();
                self.begin_again();
                return true;
            }
            Ended::Tail(TailError::Closed) => "tail closed".to_owned(),
            Ended::Tail(error @ TailError::Storage(_)) => error.to_string(),
            Ended::Storage(error) => error.to_string(),
            Ended::Stopped => "stopped".to_owned(),
        };
        tracing::info!(reason, "the fanout has stopped");
        self.hub.stop();
        self.change_status(|reached| reached.stopped = true);
        false
    }

    /// Starts a new transfer. The published state is kept, but reads of the newest state wait until the transfer
    /// completes.
    fn begin_again(&mut self) {
        self.phase = Phase::Begin;
        self.change_status(|reached| reached.ready = false);
    }

    /// Advances the current phase: transfer the state, catch up until it is consistent, publish it atomically, then
    /// follow.
    fn step(&mut self, timeout: Duration) -> Result<(), Ended> {
        if self.hub.is_stopped() {
            return Err(Ended::Stopped);
        }
        let is_memory_short = self.hub.is_memory_short.load(Ordering::Relaxed);
        self.store.set_memory_short(is_memory_short);
        match &self.phase {
            Phase::Begin => {
                let Some((begin, facts)) = self.ask(timeout, |source| source.transfer_begin())? else { return Ok(()) };
                let least = self.published().filter(|published| !published.contradicts(begin));
                if least.is_none() {
                    self.lose();
                }
                let unread = UnreadValues { bytes_min: self.hub.config.unread_value_bytes_min, is_memory_short };
                let before = self.hub.published.load().snapshot.clone();
                self.store = Store::at(begin, before.history_number, &facts, least, unread);
                self.store.begin_deletes(self.hub.source.transfer_deletes());
                // If every member's disk was rolled back, the members don't know that they are reusing revisions, so
                // the fanout has to detect it.
                if least.is_none() && begin.revision < before.cursor.revision {
                    self.store.note_reused_revisions();
                }
                self.phase = Phase::Rows(0, None);
            }
            Phase::Rows(part, after) => {
                let Some(range) = self.hub.scope.spans().get(*part) else {
                    self.settled();
                    return Ok(());
                };
                let rows = |source: &dyn Source| match self.hub.config.unread_value_bytes_min {
                    Some(min) => source.transfer_keys(range, after.as_ref(), BATCH_BYTES_MAX, min),
                    None => source.transfer(range, after.as_ref(), BATCH_BYTES_MAX),
                };
                let Some(rows) = self.ask(timeout, rows)? else { return Ok(()) };
                let part = *part + usize::from(rows.resume_after.is_none());
                self.store.load_all(&rows.events);
                // The end revision must be fetched after the rows have been read.
                self.store.transferred(self.hub.source.transfer_end());
                self.phase = Phase::Rows(part, rows.resume_after);
            }
            Phase::Settle => {
                for frame in self.frames(timeout)? {
                    for event in frame.events.iter().filter(|event| self.hub.scope.contains(event.key())) {
                        self.store.settle(event.clone());
                    }
                    self.frame(&frame);
                }
                self.settled();
            }
            Phase::Follow => self.follow(timeout)?,
        }
        Ok(())
    }

    /// Returns the cursor of the published state, or `None` if no state is being served.
    fn published(&self) -> Option<Cursor> {
        let published = self.hub.published.load();
        published.serves.then_some(published.snapshot.cursor)
    }

    /// Discards the published state, because the source's history is different or has diverged. The next state may have
    /// lower positions and revisions, so watching clients must relist their keys.
    fn lose(&mut self) {
        let published = self.hub.published.load();
        if !published.serves {
            return;
        }
        let snapshot = ReadSnapshot {
            history_number: published.snapshot.history_number + 1,
            ..ReadSnapshot::clone(&published.snapshot)
        };
        self.lost = Some(snapshot.cursor.history);
        self.hub.note_discarded(snapshot.cursor.revision);
        let lost = Published {
            snapshot: Arc::new(snapshot),
            keys: published.keys.clone(),
            deletes: published.deletes.clone(),
            highest_term: published.highest_term,
            serves: false,
        };
        self.reached.send_modify(|reached| reached.ready = false);
        self.hub.published.store(Arc::new(lost));
        self.hub.awaited.store(0, Ordering::Relaxed);
        self.hub.wakeups.end(StreamEnd::Status(UNAVAILABLE, text::HISTORY_UNAVAILABLE.into()));
        // Announce this last. A node that hears of it ends the streams too, without telling them to list again.
        self.hub.changes.send_replace(());
        if let Some(ring) = self.hub.ring.swap(None) {
            ring.close();
        }
    }

    /// Calls the source. If it is unreachable, sleeps for at most `timeout` and returns `None`.
    fn ask<T>(
        &self,
        timeout: Duration,
        ask: impl FnOnce(&dyn Source) -> Result<T, SourceError>,
    ) -> Result<Option<T>, Ended> {
        match ask(&*self.hub.source) {
            Ok(answer) => Ok(Some(answer)),
            Err(SourceError::Unavailable(reason)) => {
                tracing::debug!(reason, "can't reach the source of the transfer");
                std::thread::sleep(UNAVAILABLE_PAUSE.min(timeout));
                Ok(None)
            }
            Err(SourceError::Restart(reason)) => Err(Ended::Restart(reason)),
            Err(SourceError::Storage(error)) => Err(Ended::Storage(error)),
        }
    }

    /// Called after all rows are read. Publishes the store if it is consistent; otherwise catching up continues.
    fn settled(&mut self) {
        self.phase = Phase::Settle;
        if self.store.is_whole() {
            self.start_history();
            self.phase = Phase::Follow;
        }
    }

    /// Publishes the transferred state and starts the in-memory history at its revision. Earlier events, including
    /// those in the groups' shared chunks, must be read from the source.
    fn start_history(&mut self) {
        let hub = self.hub.clone();
        let revision = self.store.cursor().revision;
        hub.window.reset(revision);
        // A member has the events on its own disk, with an index by key.
        hub.backfill.store((!hub.config.is_beside_writes).then(|| Arc::new(Backfill::below(revision))));
        self.recent = RecentChunks::default();
        let mut registry = hub.registry.lock();
        let from = registry.matched().next();
        for group in registry.all() {
            group.reset(from, revision);
        }
        registry.set_matched(revision);
        let groups: Vec<SharedGroup> = registry.all().cloned().collect();
        drop(registry);
        if !hub.published.load().serves {
            hub.reads.forget();
            hub.memory.large.begin_history();
            hub.times.clear();
        }
        self.publish();
        self.start_ring();
        hub.wakeups.published(groups, revision);
        let position = self.store.cursor().position;
        self.change_status(|reached| (reached.position, reached.ready) = (position, true));
    }

    /// Publishes the store. If the set of cells has changed, ends all streams, so that their watchers are routed again.
    /// After a step of a move or a jump, each stream checks its own watchers.
    fn publish(&mut self) {
        let published = Arc::new(self.store.publish());
        let ownership = published.snapshot.ownership();
        let move_step = published.snapshot.move_step();
        let jumped_to = published.snapshot.jumps.newest();
        let compacted = published.snapshot.compacted;
        let leader = published.snapshot.leader;
        let auth = Arc::clone(&published.snapshot.auth);
        if leader.is_none() && self.hub.published.load().snapshot.leader.is_some() {
            *self.hub.leader_lost_at.lock() = Some(self.hub.now());
        }
        let before = self.hub.published.swap(published);
        if before.snapshot.leader.is_some() != leader.is_some() || before.snapshot.auth.enabled != auth.enabled {
            self.hub.wakeups.review();
        } else if !Arc::ptr_eq(&before.snapshot.auth, &auth) {
            self.hub.wakeups.review_users(&before.snapshot.auth.users_changed_in(&auth));
        }
        if before.snapshot.compacted != compacted {
            self.hub.wakeups.compacted();
        }
        if before.serves && before.snapshot.ownership() != ownership {
            self.hub.wakeups.end(StreamEnd::Status(UNAVAILABLE, text::OTHER_CELL.into()));
        } else if before.snapshot.move_step() != move_step || before.snapshot.jumps.newest() != jumped_to {
            self.hub.wakeups.wake_all();
        }
    }

    /// Starts or restarts the tail that readers of this fanout follow.
    fn start_ring(&self) {
        let cursor = self.store.cursor();
        let facts = self.store.facts();
        if let Some(ring) = &*self.hub.ring.load() {
            ring.restart(cursor, &facts);
        } else {
            let config = TailConfig { hot_bytes_max: self.hub.config.relay_bytes_max };
            let ring = Tail::new(config, cursor, facts);
            if self.lost == Some(cursor.history) {
                ring.refuse_earlier();
            }
            self.hub.ring.store(Some(Arc::new(ring)));
        }
        if self.hub.is_stopped()
            && let Some(ring) = &*self.hub.ring.load()
        {
            ring.close();
        }
    }

    /// Notifies the source when reads have waited too long for a position.
    fn look_behind(&mut self, now: Instant) {
        let awaited = Position(self.hub.awaited.load(Ordering::Relaxed));
        let reached = self.store.cursor().position;
        match self.awaited {
            Some((position, since)) if position > reached => {
                if now.duration_since(since) >= AWAITED_MAX {
                    self.hub.source.is_awaited(position);
                    self.awaited = Some((position, now));
                }
            }
            _ => self.awaited = (awaited > reached).then_some((awaited, now)),
        }
    }

    fn follow(&mut self, timeout: Duration) -> Result<(), Ended> {
        let frames = self.frames(if self.is_evicting { Duration::ZERO } else { timeout })?;
        let now = self.hub.now();
        self.look_behind(now);
        let window_bytes_max = self.demand.bytes_max(&self.hub, now);
        if !frames.is_empty() {
            let added = self.batch(&frames, now);
            self.evict(added, window_bytes_max);
        } else if self.is_evicting || self.hub.window.bytes() > window_bytes_max {
            self.evict(0, window_bytes_max);
            // Publish again. Otherwise the old published tree would keep the removed keys alive, and the next batch
            // would free them all at once.
            self.hub.published.store(Arc::new(self.store.publish()));
        }
        self.shrink_backfill(window_bytes_max);
        self.recent.shrink(self.hub.config.watch_memory_bytes_max / 8, now);
        self.hub.memory.shared.store(self.recent.bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Makes the backfill give way to the window.
    fn shrink_backfill(&self, window_bytes_max: usize) {
        let Hub { backfill, window, .. } = &*self.hub;
        let room = window_bytes_max.saturating_sub(window.bytes());
        if backfill.load().as_ref().is_some_and(|kept| !kept.shrink(room, window.floor(), self.store.compacted())) {
            backfill.store(None);
        }
    }

    /// Applies and publishes frames. Returns the number of events that entered the window.
    fn batch(&mut self, frames: &[Arc<Frame>], now: Instant) -> usize {
        let hub = self.hub.clone();
        let FanoutConfig { window_bytes_max, stream_chunk_bytes, watch_memory_bytes_max, .. } = hub.config;
        // Existing shared chunks may use an eighth of the memory limit for streams, and this batch's chunks another
        // eighth.
        self.recent.shrink(watch_memory_bytes_max / 8, now);
        let bounds = ShareBounds { chunk_bytes: stream_chunk_bytes, batch_bytes: watch_memory_bytes_max / 8 };
        let mut held = Vec::with_capacity(frames.iter().map(|frame| frame.events.len()).sum());
        held.extend(frames.iter().flat_map(|frame| &frame.events).filter(|event| hub.scope.contains(event.key())));
        let events = self.store.apply_all(&held);
        for frame in frames {
            self.frame(frame);
        }
        let Cursor { revision, position, .. } = self.store.cursor();
        let committed = committed(frames, now);
        hub.times.note(revision, committed);
        let batch = Batch { events: &events, last: revision, compacted: self.store.compacted(), committed };
        let (matched, pairs) = hub.registry.lock().match_batch(batch, bounds);
        let added = events.len();
        self.metrics.count_batch(added, pairs);
        hub.window.append(events, segment_bytes(window_bytes_max));
        let groups = self.recent.keep(matched, now);
        hub.memory.shared.store(self.recent.bytes, Ordering::Relaxed);
        self.publish();
        // Update the ring after publishing. It must never be ahead of the published state, from which transfers read
        // their rows.
        if let Some(ring) = &*hub.ring.load() {
            ring.pass_on(frames.to_vec());
        }
        self.reached.send_modify(|reached| reached.position = position);
        hub.wakeups.published(groups, revision);
        if frames.iter().any(|frame| !frame.facts.is_empty()) {
            hub.changes.send_replace(());
        }
        added
    }

    /// Runs one eviction step after `added` events have entered the window.
    fn evict(&mut self, added: usize, window_bytes_max: usize) {
        // To keep pace with ordinary batches, raise the limit by the number of events that were added. That increase is
        // capped, but only a huge revision reaches the cap.
        let events_max = EVICTED_EVENTS_MAX + added.min(8 * EVICTED_EVENTS_MAX);
        self.is_evicting = self.store.evict(&self.hub.window, window_bytes_max, events_max);
        if let Some(packer) = self.packer.as_ref().filter(|_| self.hub.window.needs_packing(window_bytes_max)) {
            // If the channel is full, the thread has been woken already.
            let _woken = packer.try_send(());
        }
        self.metrics.set_window(self.hub.window.bytes(), self.store.cursor().revision.0);
    }

    /// Records a frame's deletes, applies its facts, and advances the cursor.
    fn frame(&mut self, frame: &Frame) {
        self.store.note_deletes(&frame.events);
        for fact in &frame.facts {
            self.store.fact(fact);
        }
        self.store.reach(self.store.cursor().after(frame));
    }

    fn frames(&self, timeout: Duration) -> Result<Vec<Arc<Frame>>, Ended> {
        self.hub.source.follow(self.store.cursor(), BATCH_BYTES_MAX, timeout).map_err(Ended::Tail)
    }
}

/// Returns the time at which the oldest frame in `frames` was applied, according to this process's clock. Falls back to
/// the arrival time, `now`.
fn committed(frames: &[Arc<Frame>], now: Instant) -> Instant {
    let Some(applied_at_ms) = frames.iter().map(|frame| frame.applied_at_ms).find(|ms| *ms > 0) else { return now };
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // Another machine's clock may be ahead.
    let ago = wall.saturating_sub(Duration::from_millis(applied_at_ms));
    now.checked_sub(ago).unwrap_or(now)
}
