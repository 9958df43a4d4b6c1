//! The delivery worker. It passes the streams affected by a published batch to the [`Sweep`], so that the tail thread
//! doesn't have to. The tail thread wakes a few watchers itself, which is cheaper, and puts them ahead of any crowd.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tailwater_model::Revision;
use tailwater_model::fair::Flow;

use crate::StreamEnd;
use crate::watch::Shared;
use crate::watch::follow_ups::FollowUps;
use crate::watch::group::SharedGroup;
use crate::watch::inbox::Inbox;
use crate::watch::sweep::{Round, Sweep};

/// How often the stream gauges are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The tail thread wakes at most this many watchers itself.
const FEW_WATCHERS_MAX: u32 = 16;
/// Periodic progress may be late by up to a tenth of its interval, as in etcd. Streams that are due together share a
/// wake-up.
const TICK_SLACK_PART: u32 = 10;

#[derive(Default)]
struct Work {
    /// Groups to wake, without duplicates; see [`Group::mark`](crate::watch::group::Group::mark).
    groups: Vec<SharedGroup>,
    published: bool,
    /// Whether the compacted revision has advanced.
    compacted: bool,
    /// Whether the leader has changed, or auth was turned on or off.
    reviews: bool,
    /// The users whose permissions have changed.
    users: BTreeSet<Flow>,
    /// Whether all streams must be woken.
    wakes_all: bool,
    /// If set, all streams must end with this status.
    end: Option<StreamEnd>,
    stopped: bool,
}

impl Work {
    fn is_empty(&self) -> bool {
        let Self { groups, published, compacted, reviews, users, wakes_all, end, stopped } = self;
        groups.is_empty()
            && users.is_empty()
            && end.is_none()
            && !(*published || *compacted || *reviews || *wakes_all || *stopped)
    }
}

/// The worker's pending work.
#[derive(Default)]
struct Queued {
    work: Work,
    follow_ups: FollowUps<Arc<Inbox>>,
    /// When the sleeping worker will wake up unless it is notified first.
    sleeps_until: Option<Instant>,
}

struct Stream {
    inbox: Arc<Inbox>,
    shared: Weak<Shared>,
    next_tick: Instant,
    /// Whether the stream gets progress after each compaction.
    follows_compactions: bool,
    /// Whether the stream is woken when the leader or its user's permissions change.
    requires_leader: bool,
    /// A hash of the name of the stream's user.
    user: Flow,
}

/// The delivery worker's state: work queued by the tail thread, and all open streams.
#[derive(Default)]
pub(crate) struct Wakeups {
    pub(crate) sweep: Sweep,
    queued: Mutex<Queued>,
    changed: Condvar,
    streams: Mutex<BTreeMap<u64, Stream>>,
    ticks: Mutex<BTreeMap<(Instant, u64), ()>>,
    /// Watchers waiting for a revision to be published: either their start revision, or a revision that their group was
    /// not matched against. Keyed by revision, stream and watch ID.
    awaiting: Mutex<BTreeMap<(Revision, u64, i64), Arc<Inbox>>>,
}

impl Wakeups {
    pub(crate) fn add_stream(&self, id: u64, inbox: Arc<Inbox>, shared: Weak<Shared>, next_tick: Instant) {
        self.streams.lock().insert(
            id,
            Stream {
                inbox,
                shared,
                next_tick,
                follows_compactions: false,
                requires_leader: false,
                user: Flow::default(),
            },
        );
        let mut queued = self.queued.lock();
        self.ticks.lock().insert((next_tick, id), ());
        if queued.sleeps_until.take_if(|until| next_tick < *until).is_some() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn remove_stream(&self, id: u64) {
        if let Some(stream) = self.streams.lock().remove(&id) {
            self.ticks.lock().remove(&(stream.next_tick, id));
        }
        self.queued.lock().follow_ups.remove(id);
    }

    /// Brings every later progress tick forward to `latest`. The worker sees that within [`REPORT_INTERVAL`].
    pub(crate) fn tick_by(&self, latest: Instant) {
        let mut streams = self.streams.lock();
        let mut ticks = self.ticks.lock();
        for (id, stream) in streams.iter_mut().filter(|(_, stream)| stream.next_tick > latest) {
            ticks.remove(&(stream.next_tick, *id));
            stream.next_tick = latest;
            ticks.insert((latest, *id), ());
        }
    }

    pub(crate) fn set_pace(&self, pace: Duration) {
        self.queued.lock().follow_ups.pace = pace;
    }

    /// Starts or extends a stream's follow-up period.
    pub(crate) fn begin_follow_ups(&self, inbox: &Arc<Inbox>, now: Instant) {
        self.queued.lock().follow_ups.begin(inbox.stream(), inbox.clone(), now);
    }

    pub(crate) fn count_polling(&self, now: Instant) -> usize {
        self.queued.lock().follow_ups.count(now)
    }

    pub(crate) fn follow_compactions(&self, id: u64) {
        if let Some(stream) = self.streams.lock().get_mut(&id) {
            stream.follows_compactions = true;
        }
    }

    /// Queues wake-ups for the streams that receive progress after each compaction.
    pub(crate) fn compacted(&self) {
        self.queued.lock().work.compacted = true;
        self.changed.notify_one();
    }

    pub(crate) fn require_leader(&self, id: u64) {
        if let Some(stream) = self.streams.lock().get_mut(&id) {
            stream.requires_leader = true;
        }
    }

    /// Queues wake-ups for the streams that require a leader, because the leader may be gone or their permissions may
    /// have changed.
    pub(crate) fn review(&self) {
        self.queued.lock().work.reviews = true;
        self.changed.notify_one();
    }

    /// Like [`Wakeups::review`], but only for the streams of these users.
    pub(crate) fn review_users(&self, names: &[Vec<u8>]) {
        if !names.is_empty() {
            self.queued.lock().work.users.extend(names.iter().map(|name| Flow::new(name, 0)));
            self.changed.notify_one();
        }
    }

    pub(crate) fn set_user(&self, id: u64, name: &str) {
        if let Some(stream) = self.streams.lock().get_mut(&id) {
            stream.user = Flow::new(name.as_bytes(), 0);
        }
    }

    /// Queues wake-ups for all streams.
    pub(crate) fn wake_all(&self) {
        self.queued.lock().work.wakes_all = true;
        self.changed.notify_one();
    }

    /// Returns the streams with undelivered events, each with its oldest undelivered revision.
    pub(crate) fn behind(&self) -> Vec<(Revision, Weak<Shared>)> {
        let streams = self.streams.lock();
        streams.values().filter_map(|stream| Some((stream.inbox.oldest()?, stream.shared.clone()))).collect()
    }

    /// Ends all streams on one client connection.
    pub(crate) fn end_streams_of(&self, peer: SocketAddr, end: &StreamEnd) {
        let is_of = |stream: &&Stream| stream.shared.upgrade().is_some_and(|shared| shared.peer == Some(peer));
        // Release the lock before waking, because a woken stream may need it.
        let inboxes: Vec<_> = self.streams.lock().values().filter(is_of).map(|stream| stream.inbox.clone()).collect();
        for inbox in &inboxes {
            inbox.end(end.clone());
        }
    }

    /// Wakes a watcher once `revision` is published. The caller must recheck the published revision after this call.
    pub(crate) fn wait_for(&self, revision: Revision, watch_id: i64, inbox: &Arc<Inbox>) {
        self.awaiting.lock().insert((revision, inbox.stream(), watch_id), inbox.clone());
    }

    /// Cancels a removed watcher's pending wake-up.
    pub(crate) fn wait_no_more(&self, revision: Revision, watch_id: i64, inbox: &Inbox) {
        self.awaiting.lock().remove(&(revision, inbox.stream(), watch_id));
    }

    /// Wakes the groups that a newly published batch matched, or queues them for the worker. The batch ends at
    /// `revision`.
    pub(crate) fn published(&self, groups: impl IntoIterator<Item = SharedGroup>, revision: Revision) {
        let mut groups: Vec<_> = groups.into_iter().filter(|group| group.mark()).collect();
        let mut left = FEW_WATCHERS_MAX;
        groups.retain(|group| {
            let Some(fewer) = left.checked_sub(group.watchers.load(Ordering::Relaxed).max(1)) else { return true };
            left = fewer;
            group.wake(revision, |inbox| inbox.wake());
            false
        });
        // A watcher that starts waiting after this check already sees the published revision.
        let awaited = !self.awaiting.lock().is_empty();
        let Queued { work, follow_ups, .. } = &mut *self.queued.lock();
        work.groups.append(&mut groups);
        work.published |= awaited;
        if follow_ups.on_published() || !work.groups.is_empty() || work.published {
            self.changed.notify_one();
        }
    }

    /// Ends all streams. The first reason given wins.
    pub(crate) fn end(&self, end: StreamEnd) {
        self.queued.lock().work.end.get_or_insert(end);
        self.changed.notify_one();
    }

    pub(crate) fn stop(&self) {
        self.queued.lock().work.stopped = true;
        self.changed.notify_one();
    }

    /// Runs until [`Wakeups::stop`] is called. `revision` returns the published revision; `report` updates the metrics.
    pub(crate) fn run(&self, interval: impl Fn() -> Duration, revision: impl Fn() -> Revision, report: impl Fn()) {
        let mut reported = Instant::now();
        loop {
            self.wait(reported + REPORT_INTERVAL, interval() / TICK_SLACK_PART);
            let stopped = self.step(Instant::now(), interval(), &revision);
            if reported.elapsed() >= REPORT_INTERVAL {
                report();
                reported = Instant::now();
            }
            if stopped {
                return;
            }
        }
    }

    /// Handles the queued work and any progress ticks that are due. Returns `true` once stopped.
    pub(crate) fn step(&self, now: Instant, interval: Duration, revision: impl Fn() -> Revision) -> bool {
        let (work, polling) = self.take(now);
        let published = revision();
        let mut round = self.sweep.round();
        if work.published {
            let mut awaiting = self.awaiting.lock();
            while let Some(first) = awaiting.first_entry().filter(|first| first.key().0 <= published) {
                let ((_, _, watch_id), inbox) = first.remove_entry();
                inbox.note_ready(watch_id, published);
                round.wake(&inbox);
            }
        }
        for group in work.groups {
            group.wake(published, |inbox| round.wake(inbox));
        }
        for inbox in polling {
            inbox.note_follow_up();
            round.wake(&inbox);
        }
        if work.compacted {
            for stream in self.streams.lock().values().filter(|stream| stream.follows_compactions) {
                stream.inbox.note_compacted();
                round.wake(&stream.inbox);
            }
        }
        if work.reviews || work.wakes_all || !work.users.is_empty() {
            let is_reviewed =
                |stream: &Stream| stream.requires_leader && (work.reviews || work.users.contains(&stream.user));
            for stream in self.streams.lock().values().filter(|stream| work.wakes_all || is_reviewed(stream)) {
                round.wake(&stream.inbox);
            }
        }
        if let Some(end) = work.end {
            for stream in self.streams.lock().values() {
                stream.inbox.end(end.clone());
            }
        }
        self.tick(now, interval, &mut round);
        work.stopped
    }

    /// Returns the queued work, and the streams whose follow-up is due.
    fn take(&self, now: Instant) -> (Work, Vec<Arc<Inbox>>) {
        let Queued { work, follow_ups, .. } = &mut *self.queued.lock();
        let left = Work { stopped: work.stopped, ..Work::default() };
        (std::mem::replace(work, left), follow_ups.take_round(now))
    }

    /// Waits for work, until `bound` at the latest. A progress tick may be up to `slack` late.
    fn wait(&self, bound: Instant, slack: Duration) {
        let mut queued = self.queued.lock();
        let next_tick = self.ticks.lock().keys().next().map(|(at, _)| *at + slack);
        let Queued { work, follow_ups, .. } = &*queued;
        let until = next_tick.into_iter().chain(follow_ups.due_at(Instant::now())).fold(bound, Instant::min);
        if work.is_empty() {
            queued.sleeps_until = Some(until);
            self.changed.wait_until(&mut queued, until);
            queued.sleeps_until = None;
        }
    }

    fn tick(&self, now: Instant, interval: Duration, round: &mut Round<'_>) {
        let mut streams = self.streams.lock();
        let mut ticks = self.ticks.lock();
        while let Some(due) = ticks.first_entry().filter(|due| due.key().0 <= now) {
            let ((at, id), ()) = due.remove_entry();
            if let Some(stream) = streams.get_mut(&id) {
                stream.inbox.note_tick();
                round.wake(&stream.inbox);
                stream.next_tick = (at + interval).max(now);
                ticks.insert((stream.next_tick, id), ());
            }
        }
    }
}
