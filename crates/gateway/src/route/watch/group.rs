//! Groups the identical watchers on one replica, and tracks the watch that they share. This is synchronous code without
//! IO.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, header};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_rpc::call::HAS_LEADER;
use tailwater_rpc::forwarded::CLIENT;
use tailwater_rpc::identity::{PROXIED, TOKEN};
use tokio::sync::Notify;

use super::ring::{Cursor, Phase, Ring};

/// All headers that determine which events a watch may receive.
pub(super) const IDENTITY: [HeaderName; 5] = [TOKEN, header::AUTHORIZATION, CLIENT, PROXIED, HAS_LEADER];
/// A ring usually keeps events for between one and two periods. A watch that has ended is restarted at most once
/// per period.
pub(super) const PERIOD: Duration = Duration::from_secs(3);
/// Initially, two identical watchers are enough to share a watch. The threshold rises by one each time this many shared
/// watches are added, which bounds their number.
const FEEDS_PER_STEP: usize = 32;

/// One replica's groups, keyed by their watchers' identity and options.
#[derive(Default)]
pub(in crate::route) struct Groups {
    by_key: Mutex<HashMap<Arc<[u8]>, Weak<Group>>>,
    feeds: AtomicUsize,
}

/// A group of identical watchers. Each watcher holds one reference.
pub(super) struct Group {
    groups: Arc<Groups>,
    key: Arc<[u8]>,
    /// The watchers' create request, without the watch ID and the start revision.
    pub(super) create: pb::WatchCreateRequest,
    feed: Mutex<Option<Running>>,
}

struct Running {
    feed: Arc<Feed>,
    since: Instant,
}

/// A shared watch. It is read at the replica's pace, unless even its fastest watcher can't keep up.
#[derive(Default)]
pub(super) struct Feed {
    pub(super) ring: RwLock<Ring>,
    subscribers: Mutex<BTreeMap<u64, Waker>>,
    /// The subscribers that are waiting for progress.
    waiting: Mutex<BTreeMap<u64, Waker>>,
    last_subscriber: AtomicU64,
    /// The highest revision up to which a watcher needs confirmation that no event is missing.
    pub(super) wanted: AtomicI64,
    /// Set once the group has no watchers left.
    pub(super) is_unused: AtomicBool,
    /// Notified when `wanted` or `is_unused` changes, or a waiting ring has been read.
    pub(super) changed: Notify,
}

/// Wakes a watcher whenever the ring has new data for it, until dropped.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    number: u64,
}

impl Groups {
    pub(super) fn enter(self: &Arc<Self>, headers: &HeaderMap, create: &pb::WatchCreateRequest) -> Arc<Group> {
        let create = pb::WatchCreateRequest { watch_id: 0, start_revision: 0, ..create.clone() };
        let mut key = Vec::new();
        for name in IDENTITY {
            // A line break is a safe separator, because header values can't contain one.
            for value in &headers.get_all(name) {
                key.extend([value.as_bytes(), b"\r"].concat());
            }
            key.push(b'\n');
        }
        create.encode_raw(&mut key);
        let mut by_key = self.by_key.lock();
        by_key.get(&key[..]).and_then(Weak::upgrade).unwrap_or_else(|| {
            let group = Arc::new(Group { groups: self.clone(), key: key.into(), create, feed: Mutex::default() });
            by_key.insert(group.key.clone(), Arc::downgrade(&group));
            group
        })
    }
}

impl Group {
    /// Returns the shared watch, if there are enough watchers for one, and whether the caller must start it.
    /// `has_valid_credentials` means that the replica has just accepted the group's credentials.
    pub(super) fn feed(self: &Arc<Self>, now: Instant, has_valid_credentials: bool) -> Option<(Arc<Feed>, bool)> {
        let mut running = self.feed.lock();
        let is_due = match &*running {
            Some(running) if now < running.since + PERIOD => false,
            Some(running) => match running.feed.ring.read().phase() {
                Phase::Starting | Phase::Running => false,
                Phase::Broken => true,
                Phase::Cancelled => has_valid_credentials,
            },
            None => Arc::strong_count(self) >= 2 + self.groups.feeds.load(Ordering::Relaxed) / FEEDS_PER_STEP,
        };
        if is_due {
            self.groups.feeds.fetch_add(running.is_none().into(), Ordering::Relaxed);
            *running = Some(Running { feed: Arc::default(), since: now });
        }
        running.as_ref().map(|running| (running.feed.clone(), is_due))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(Running { feed, .. }) = self.feed.get_mut() {
            self.groups.feeds.fetch_sub(1, Ordering::Relaxed);
            feed.is_unused.store(true, Ordering::Relaxed);
            feed.changed.notify_one();
        }
        let mut by_key = self.groups.by_key.lock();
        if by_key.get(&self.key).is_some_and(|group| group.strong_count() == 0) {
            by_key.remove(&self.key);
        }
    }
}

impl Feed {
    pub(super) fn subscribe(self: Arc<Self>, waker: Waker) -> Subscription {
        let number = self.last_subscriber.fetch_add(1, Ordering::Relaxed);
        self.subscribers.lock().insert(number, waker);
        Subscription { feed: self, number }
    }

    /// Asks for the ring to advance to a revision that the replica has already reported.
    pub(super) fn want(&self, revision: i64) {
        if self.wanted.fetch_max(revision, Ordering::Relaxed) < revision {
            self.changed.notify_one();
        }
    }

    /// Records how far a watcher has come on its own watch, so that the ring stays within its reach. One that is ahead
    /// of the ring doesn't hurry it.
    pub(super) fn note_own_read(&self, cursor: &Cursor) {
        let ring = self.ring.read();
        if ring.has_reached(cursor.sent) && ring.note_read(cursor) {
            self.changed.notify_one();
        }
    }

    pub(super) fn wake_all(&self) {
        for waker in self.subscribers.lock().values() {
            waker.wake_by_ref();
        }
    }

    pub(super) fn wake_waiting(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        for waker in waiting.into_values() {
            waker.wake();
        }
    }

    /// Tells the watchers that the stream has ended.
    pub(super) fn end(&self) {
        self.ring.write().end(Phase::Broken);
        self.wake_all();
    }
}

impl Subscription {
    /// Arranges to also wake the watcher on the next progress notification, or immediately if the ring has already
    /// reached `revision`.
    pub(super) fn wake_at(&self, revision: i64, waker: &Waker) {
        self.feed.waiting.lock().insert(self.number, waker.clone());
        if self.feed.ring.read().has_reached(revision) {
            waker.wake_by_ref();
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.waiting.lock().remove(&self.number);
        self.feed.subscribers.lock().remove(&self.number);
    }
}
