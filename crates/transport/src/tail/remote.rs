//! A tail source that runs in another process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{
    Cursor, DeleteSummary, Fact, ForwardingSecret, Frame, Freshness, History, HistoryChunk, HistoryError, HistoryPoint,
    KeyRange, LiveChunk, MemberId, Position, Revision, Source, SourceError, StateChunk, StateQuery, TailError,
    defaults,
};
use tailwater_plane::route_health::RouteVerdict;
use tokio::runtime::{Builder, Handle, Runtime};

use super::description::NodeReport;
use super::held_copy::HeldCopy;
use super::metrics;
use super::neighbors::Neighbors;
use super::ranking::{Routes, UpstreamPolicy};
use super::server::SourceView;
use super::uplink::{Sources, Uplink, Wishes};
use crate::LinkConfig;

mod following;
mod reading;
mod reports;
mod transferring;

use following::Following;
use transferring::Transferring;

/// Settings for following a tail in another process.
#[derive(Clone, Debug)]
pub struct RemoteSourceConfig {
    /// Source URLs in order of preference; must not be empty. If there is a choice, the reader skips the leader, stale
    /// sources and sources without a known leader. It returns to a preferred source once that is fit again.
    pub urls: Vec<String>,
    /// This node's ID, used to reject a source whose path to the cell goes through this node.
    pub reader_id: MemberId,
    /// This node's cluster ID, which must match the source's. 0 disables the check.
    pub cluster_id: u64,
    /// The ranges to follow, which must not overlap. Empty means all keys.
    pub ranges: Vec<KeyRange>,
    /// The name, roles and URLs that this node announces to its sources. The ID and ranges come from the fields above.
    pub announced: NodeReport,
    /// Whether to request redacted secrets instead of the auth secrets
    /// ([`tailwater_state::Auth::without_secrets`]). Default false.
    pub without_secrets: bool,
    /// Disconnect from a source that sends nothing for this long. Also how long a history read is retried. Default 3 s.
    pub silence_max: Duration,
    /// Look for another source if the current one has had no contact with the cell, or no leader, for this long.
    /// Default 3 s.
    pub core_age_max: Duration,
    /// A transfer or history read fails after this long without a message. Default 60 s, because the source may queue
    /// these requests.
    pub bulk_silence_max: Duration,
    /// Connection settings.
    pub link: LinkConfig,
}

impl RemoteSourceConfig {
    fn wishes(&self, copy: &HeldCopy) -> Wishes {
        Wishes {
            copy: copy.clone(),
            reader_id: self.reader_id,
            cluster_id: self.cluster_id,
            ranges: self.ranges.clone(),
            core_age_max: self.core_age_max,
            answer_max: self.silence_max,
            link: self.link.clone(),
        }
    }

    /// Returns the default settings.
    #[must_use]
    pub fn new(urls: Vec<String>, reader_id: MemberId) -> Self {
        Self {
            urls,
            reader_id,
            cluster_id: 0,
            ranges: Vec::new(),
            announced: NodeReport::default(),
            without_secrets: false,
            silence_max: Duration::from_secs(3),
            core_age_max: Duration::from_secs(3),
            bulk_silence_max: Duration::from_secs(60),
            link: LinkConfig::default(),
        }
    }
}

/// Follows the tail from one of several sources. If that source fails, it switches to another and resumes from the same
/// cursor. While no source is reachable, the reader gets neither frames nor an error. Supports only one reader. Calls
/// block, so don't make them on an async runtime's worker threads.
pub struct RemoteSource {
    /// State of the frame stream, used by the tail thread.
    following: Mutex<Following>,
    /// State of the transfer, used by the tail thread.
    transferring: Mutex<Transferring>,
    /// Declared last, so that the streams are dropped before their runtime.
    shared: Shared,
}

/// The source that a reader follows.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Followed {
    /// The source's node ID.
    pub id: MemberId,
    /// The source's name; empty if not reported.
    pub name: String,
    /// The URL at which the reader has reached it.
    pub url: String,
    /// Whether the source before this one was still working.
    pub is_move: bool,
}

/// A runtime that shuts down in the background, because it may be dropped where blocking is not allowed.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn handle(&self) -> &Handle {
        self.0.as_ref().expect("it is taken only when dropped").handle()
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

struct Shared {
    config: RemoteSourceConfig,
    forwarding_secret: ForwardingSecret,
    takes_any_order: bool,
    /// Holds nothing unless `keeps_copy` is set.
    copy: HeldCopy,
    keeps_copy: bool,
    neighbors: Neighbors,
    route: Mutex<RouteVerdict>,
    /// Must be dropped before the runtime that runs its task.
    uplink: Uplink,
    /// The sources to use for the first transfer. Cleared once that transfer has completed or failed.
    donors: Mutex<Option<Arc<Uplink>>>,
    runtime: OwnRuntime,
    contact: Mutex<Contact>,
    followed: Mutex<Option<Followed>>,
    freshness: Mutex<Freshness>,
    transferred_rows: AtomicU64,
    transferred_bytes: AtomicU64,
}

impl Shared {
    fn note_held(&self, cursor: Cursor, frames: &[Arc<Frame>]) {
        if self.keeps_copy {
            self.copy.note(cursor, frames);
        }
    }
}

/// The most recent contact with any source.
#[derive(Default)]
struct Contact {
    /// The cell status from the latest heartbeat.
    view: Option<SourceView>,
    quota_bytes: Option<u64>,
    /// The source, if it has said that its route to the leader is broken.
    broken_relay: Option<MemberId>,
    /// When bytes last arrived. `None` while the reader is applying frames rather than waiting for data.
    heard: Option<Instant>,
}

impl Contact {
    fn silence(&self) -> Duration {
        self.heard.map_or(Duration::ZERO, |heard| heard.elapsed())
    }
}

impl RemoteSource {
    /// Creates a source that stays connected in the background until dropped. It uses a dedicated thread, so that
    /// client traffic can't delay the tail.
    ///
    /// # Errors
    /// Fails if the thread can't be started.
    ///
    /// # Panics
    /// If no source URL is given.
    pub fn new(config: RemoteSourceConfig) -> std::io::Result<Self> {
        let sources = Sources::new(config.urls.clone(), UpstreamPolicy::default(), BTreeMap::new());
        Self::with_sources(config, sources)
    }

    /// Like [`RemoteSource::new`], but uses `sources` in place of [`RemoteSourceConfig::urls`].
    pub fn with_sources(config: RemoteSourceConfig, sources: Sources) -> std::io::Result<Self> {
        assert!(!sources.urls.is_empty(), "a remote source needs at least one URL");
        metrics::register_reader();
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("tail-remote").enable_all().build()?;
        let copy = HeldCopy::default();
        let uplink = Uplink::start(runtime.handle(), sources, config.wishes(&copy));
        let shared = Shared {
            config,
            forwarding_secret: ForwardingSecret::default(),
            takes_any_order: false,
            copy,
            keeps_copy: false,
            neighbors: Neighbors::default(),
            route: Mutex::default(),
            uplink,
            donors: Mutex::default(),
            runtime: OwnRuntime(Some(runtime)),
            contact: Mutex::default(),
            followed: Mutex::default(),
            freshness: Mutex::new(Freshness::new(defaults::STUCK_TIMEOUT, Instant::now())),
            transferred_rows: AtomicU64::new(0),
            transferred_bytes: AtomicU64::new(0),
        };
        Ok(Self { shared, following: Mutex::default(), transferring: Mutex::default() })
    }

    /// Sets the forwarding secret, which this reader's source passes on to gateways. See
    /// [`crate::NodeReport::forwarding_secret`].
    #[must_use]
    pub fn with_forwarding_secret(mut self, secret: ForwardingSecret) -> Self {
        self.shared.forwarding_secret = secret;
        self
    }

    /// Sets how long the reader can be stalled before it is considered stuck. Default [`defaults::STUCK_TIMEOUT`].
    #[must_use]
    pub fn with_stuck_timeout(self, timeout: Duration) -> Self {
        *self.shared.freshness.lock() = Freshness::new(timeout, Instant::now());
        self
    }

    /// Allows [`Source::transfer`] to return keys in any order, to repeat keys, and to omit keys that have changed
    /// since the transfer began. A member reads its disk much faster that way. The reader must request the chunks in
    /// sequence.
    #[must_use]
    pub fn in_any_order(mut self) -> Self {
        self.shared.takes_any_order = true;
        self
    }

    /// Sets whether the reader avoids the sources that its [`HeldCopy`] refuses. Default false.
    #[must_use]
    pub fn keeping_copy(mut self, keeps_copy: bool) -> Self {
        self.shared.keeps_copy = keeps_copy;
        self
    }

    /// Returns what the reader would lose with its state.
    #[must_use]
    pub fn held_copy(&self) -> HeldCopy {
        self.shared.copy.clone()
    }

    /// Adds the neighbors that heartbeats name to `neighbors`.
    #[must_use]
    pub fn with_neighbors(mut self, neighbors: Neighbors) -> Self {
        self.shared.neighbors = neighbors;
        self
    }

    /// Tries to get the first transfer from one of `sources`. The tail and later transfers come from the usual sources.
    #[must_use]
    pub fn copying_from(self, sources: Sources) -> Self {
        let Shared { runtime, config, donors, copy, .. } = &self.shared;
        *donors.lock() =
            (!sources.urls.is_empty()).then(|| Arc::new(Uplink::start(runtime.handle(), sources, config.wishes(copy))));
        self
    }

    /// Returns the source that has last served the tail. Returns `None` before the first heartbeat.
    #[must_use]
    pub fn followed(&self) -> Option<Followed> {
        self.shared.followed.lock().clone()
    }

    /// Returns the reader's freshness. Everything up to the cursor last passed to [`Source::follow`] counts as applied.
    #[must_use]
    pub fn freshness(&self) -> Freshness {
        self.shared.freshness.lock().clone()
    }

    /// Returns the cell status to send to this node's own readers, with this node appended to the path. Returns `None`
    /// before the first heartbeat.
    #[must_use]
    pub fn source_view(&self) -> Option<SourceView> {
        let contact = self.shared.contact.lock();
        contact.view.as_ref().map(|view| {
            let mut path = view.path.clone();
            path.push(self.shared.config.reader_id.0);
            SourceView { path, age: view.age + contact.silence(), ..*view }
        })
    }

    /// Returns the quota of the member that [`SourceView::store_bytes`] is from, if the source reports it.
    #[must_use]
    pub fn quota_bytes(&self) -> Option<u64> {
        self.shared.contact.lock().quota_bytes
    }

    /// Sets the sources to use while none of the configured ones answers.
    pub fn set_fallbacks(&self, urls: Vec<String>) {
        self.shared.uplink.set_fallbacks(urls);
    }

    /// Whether the latest heartbeat came from `relay`, and said that its calls don't reach the leader.
    #[must_use]
    pub fn is_broken_relay(&self, relay: MemberId) -> bool {
        self.shared.contact.lock().broken_relay == Some(relay)
    }

    /// Records how this node's calls fare while it follows `source`. If they don't reach the leader, the reader looks
    /// for a source through which they do.
    pub fn set_route(&self, source: &Followed, verdict: RouteVerdict) {
        *self.shared.route.lock() = verdict;
        let broken = verdict.is_broken.then(|| source.url.clone());
        self.shared.uplink.set_routes(Routes { broken, misses_leader: verdict.misses_leader });
    }

    /// Returns what [`RemoteSource::set_route`] has last recorded.
    #[must_use]
    pub fn route(&self) -> RouteVerdict {
        *self.shared.route.lock()
    }

    /// Whether the current source is one of the fallbacks.
    #[must_use]
    pub fn uses_fallback(&self) -> bool {
        self.shared.uplink.uses_fallback()
    }

    /// Returns the cluster's format level as reported by the source at connection time, or 0 if unknown.
    #[must_use]
    pub fn format_level(&self) -> u32 {
        self.shared.uplink.format_level()
    }

    /// Switches to another source if one is configured and the current source is known not to have reached `position`.
    /// Called when a read has waited a long time for that position.
    pub(crate) fn leave_if_behind(&self, position: Position) {
        if self.shared.uplink.has_others() {
            self.following.lock().leave_if_behind(&self.shared, position);
        }
    }

    /// Returns how long the reader has been waiting without receiving any data, or `None` before the first heartbeat.
    #[must_use]
    pub fn silence(&self) -> Option<Duration> {
        let contact = self.shared.contact.lock();
        contact.view.is_some().then(|| contact.silence())
    }

    /// Returns the number of rows and bytes received so far in the latest transfer.
    #[must_use]
    pub fn transferred(&self) -> (u64, u64) {
        (self.shared.transferred_rows.load(Ordering::Relaxed), self.shared.transferred_bytes.load(Ordering::Relaxed))
    }
}

impl History for RemoteSource {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        let read = reading::Read { ranges, from, to, with_prev, bytes_max };
        self.shared.runtime.handle().block_on(reading::read(&self.shared, &read))
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.shared.runtime.handle().block_on(reading::state_at(&self.shared, query, Revision(0)))
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.shared.runtime.handle().block_on(reading::state_at(&self.shared, query, until))
    }
}

impl Source for RemoteSource {
    fn ranges(&self) -> &[KeyRange] {
        &self.shared.config.ranges
    }

    fn is_awaited(&self, position: Position) {
        self.leave_if_behind(position);
    }

    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        let mut transferring = self.transferring.lock();
        let begun = self.shared.runtime.handle().block_on(transferring.begin(&self.shared))?;
        self.shared.freshness.lock().forget_positions();
        Ok(begun)
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        self.transferring.lock().deletes.take()
    }

    fn transfer_end(&self) -> Revision {
        self.transferring.lock().reached()
    }

    fn transfer(
        &self,
        range: &KeyRange,
        resume_after: Option<&Bytes>,
        _bytes_max: usize,
    ) -> Result<LiveChunk, SourceError> {
        let mut transferring = self.transferring.lock();
        self.shared.runtime.handle().block_on(transferring.chunk(&self.shared, range, resume_after))
    }

    fn follow(&self, cursor: Cursor, _bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        self.shared.donors.lock().take();
        self.shared.note_held(cursor, &[]);
        let mut following = self.following.lock();
        let frames = following.frames(&self.shared, cursor);
        let frames = self.shared.runtime.handle().block_on(async {
            match tokio::time::timeout(timeout, frames).await {
                Ok(frames) => frames,
                // Partially received data is kept for the next call.
                Err(_) => Ok(Vec::new()),
            }
        })?;
        self.shared.note_held(cursor, &frames);
        Ok(frames)
    }
}
