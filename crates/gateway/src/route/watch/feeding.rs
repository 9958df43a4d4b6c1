//! Runs a shared watch on a stream of its own.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, header};
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_fanout::SocketShare;
use tokio::task::JoinSet;
use tokio::time::interval;

use super::End;
use super::group::{Feed, IDENTITY, PERIOD};
use super::link::Link;
use super::sharing::Wire;
use crate::cell::ticket::TICKET;

/// A ring may always have the smaller size. More is reserved from `--watch-memory-bytes`.
const RING_BYTES_MIN: usize = 64 << 10;
const RING_BYTES_MAX: usize = 8 << 20;

impl Wire for Link {
    fn send(&self, request: RequestUnion, floor: i64) {
        Self::send(self, request, floor);
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, End>> {
        Self::poll_message(self, cx)
    }

    fn start_feed(&self, feed: Arc<Feed>, headers: &HeaderMap, create: pb::WatchCreateRequest) -> JoinSet<()> {
        // The deadline and the trace belong to one client.
        let names = IDENTITY.into_iter().chain([TICKET, header::CONTENT_TYPE]);
        let headers = names.filter_map(|name| Some((name.clone(), headers.get(name)?.clone()))).collect();
        let (forwarder, replica) = (self.forwarder.clone(), self.replica.clone());
        JoinSet::from_iter([async move {
            if let Ok(Ok(link)) = Self::open_at(&forwarder, replica, &headers).await {
                feed.run(link, create, forwarder.shared.memory.get().map(SocketShare::sibling)).await;
            }
        }])
    }
}

impl Feed {
    /// Fills the ring until the watch ends.
    async fn run(&self, mut link: Link, create: pb::WatchCreateRequest, mut share: Option<SocketShare>) {
        link.send(RequestUnion::CreateRequest(create), 0);
        let (mut periods, mut old, mut asked_for) = (interval(PERIOD), 0, 0);
        periods.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                message = poll_fn(|cx| link.poll_message(cx)) => {
                    let Some(()) = message.ok().and_then(|it| self.ring.write().push(&it)) else { return self.end() };
                    self.wake_all();
                }
                () = self.asked.notified() => {}
                _ = periods.tick() => {
                    let mut ring = self.ring.write();
                    ring.trim(old, RING_BYTES_MAX);
                    old = ring.through;
                }
            }
            let (mut ring, wanted) = (self.ring.write(), self.wanted.load(Ordering::Relaxed));
            let extra = share.as_mut().map_or(0, |share| {
                share.resize(ring.bytes.clamp(RING_BYTES_MIN, RING_BYTES_MAX) - RING_BYTES_MIN);
                share.extra()
            });
            ring.trim(0, RING_BYTES_MIN + extra);
            if (asked_for..wanted).contains(&ring.through) {
                asked_for = wanted;
                link.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}), 0);
            }
        }
    }
}
