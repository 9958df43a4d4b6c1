//! Runs a shared watch on a dedicated stream. The logic is in [`Ring`](super::ring::Ring).

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{HeaderMap, header};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_fanout::SocketShare;
use tailwater_rpc::routing_header::ROUTING_HEADER;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::group::{Feed, IDENTITY, PERIOD};
use super::link::{Link, Request};
use super::ring::{Pace, Phase};
use crate::route::connections::Purpose;

/// The minimum size is always available to a ring. Anything beyond it is reserved from `--watch-memory-bytes`.
const RING_BYTES_MIN: usize = 64 << 10;
const RING_BYTES_MAX: usize = 8 << 20;
/// A stream that breaks within this time of being opened isn't resumed.
const RESUMED_AFTER: Duration = Duration::from_millis(500);

impl Feed {
    /// Starts the shared watch at the replica that `beside` is connected to, with the credentials in `headers`.
    pub(super) fn start(self: Arc<Self>, beside: &Link, headers: &HeaderMap, mut create: pb::WatchCreateRequest) {
        // Omit the deadline, the trace and the address, which are specific to one client.
        let names = IDENTITY.into_iter().chain([ROUTING_HEADER, header::CONTENT_TYPE]);
        let headers = names.filter_map(|name| Some((name.clone(), headers.get(name)?.clone()))).collect();
        let forwarder = beside.forwarder.clone();
        let replica = beside.replica.clone();
        beside.replica.spawn(async move {
            let open = |purpose| Link::open_at(&forwarder, replica.clone(), purpose, &headers);
            let mut share = forwarder.shared.memory.get().map(SocketShare::sibling);
            let mut history = None;
            let mut periods = interval(PERIOD);
            periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut purpose = Purpose::SharedWatches;
            while let Some(link) =
                open(purpose).await.ok().filter(|link| *history.get_or_insert(link.history) == link.history)
            {
                let opened = Instant::now();
                link.send(RequestUnion::CreateRequest(create.clone()).into());
                self.fill(link, purpose, &mut periods, &mut share).await;
                let before = std::mem::replace(&mut purpose, purpose_at(self.ring.read().pace()));
                // The stream may have broken only because its connection was stale. Resuming immediately saves every
                // watcher from having to swap back to its own watch.
                let may_resume =
                    (purpose != before || opened.elapsed() >= RESUMED_AFTER) && !self.is_unused.load(Ordering::Relaxed);
                let Some(start_revision) = self.ring.write().resume().filter(|_| may_resume) else { break };
                create.start_revision = start_revision;
            }
            self.end();
        });
    }

    /// Fills the ring until the stream or the watch ends, no watchers are left, or the stream needs another connection.
    async fn fill(&self, mut link: Link, purpose: Purpose, periods: &mut Interval, share: &mut Option<SocketShare>) {
        let mut pace = self.ring.read().pace();
        while !self.is_unused.load(Ordering::Relaxed) {
            tokio::select! {
                biased;
                _ = periods.tick() => {
                    if pace == Pace::CatchingUp {
                        link.send(Request::progress());
                    }
                    self.ring.write().on_period();
                }
                message = poll_fn(|cx| link.poll_message(cx)), if pace != Pace::Waiting => {
                    let Ok(message) = message else { return };
                    let concerns_all = self.ring.write().push(&message);
                    if concerns_all { self.wake_all() } else { self.wake_waiting() }
                }
                () = self.changed.notified() => {}
            }
            let mut ring = self.ring.write();
            if matches!(ring.phase(), Phase::Broken | Phase::Cancelled) {
                return;
            }
            let extra = ring.bytes().clamp(RING_BYTES_MIN, RING_BYTES_MAX) - RING_BYTES_MIN;
            let capacity = match share {
                Some(share) => {
                    if share.resize(extra) {
                        RING_BYTES_MAX
                    } else {
                        RING_BYTES_MIN + share.extra()
                    }
                }
                None => RING_BYTES_MIN,
            };
            ring.trim(capacity);
            ring.choose_pace(capacity);
            pace = ring.pace();
            if purpose_at(pace) != purpose {
                return;
            }
            if ring.take_question(self.wanted.load(Ordering::Relaxed)) {
                link.send(Request::progress());
            }
        }
    }
}

/// A proxy may stall a whole connection while one stream isn't read. So a watch that waits for clients uses the same
/// connections as their own watches would.
fn purpose_at(pace: Pace) -> Purpose {
    if pace == Pace::Replica { Purpose::SharedWatches } else { Purpose::Streams }
}
