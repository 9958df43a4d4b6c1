//! Notes the revisions of the writes that follow a watch request on its connection.
//!
//! A write goes straight to the leader, so it can be applied before a replica has created the watch. Its answer then
//! says where the watch should have started, and [`missed`](super::missed) reads the events in between. The write was
//! sent after the request had arrived, so its revision is above all that this node had acknowledged by then.
//!
//! The order comes from the connection, which starts calls in the order of their headers, and wakes a request body as
//! soon as data arrives. Before a write is sent, it reads the requests of the watch streams that are new or have been
//! woken. So it doesn't matter which stream is polled first.
//!
//! Only puts, deletes and txns count. Other answers don't say whether their revision is new, and an old revision would
//! repeat old events.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::Response;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tailwater_api::etcdserverpb::{self as pb, request_op};
use tailwater_api::grpc::PREFIX_BYTES;
use tailwater_model::KeyRange;
use tailwater_rpc::methods::Method;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::arrivals::Inbox;
use super::range_of;
use answer::AnswerScan;

mod answer;

type Address = (IpAddr, u16);

/// The clients' connections that have routed watch streams. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct WatchingConnections(Arc<RwLock<HashMap<Address, Weak<Connection>>>>);

/// One connection. Each of its watch streams holds a reference.
pub(super) struct Connection {
    all: WatchingConnections,
    address: Address,
    /// The watch streams that may have unread requests, by the address of their inbox.
    unread: Mutex<BTreeMap<usize, Weak<Mutex<Inbox>>>>,
    new_watches: Mutex<Vec<Weak<NewWatch>>>,
}

/// A watch without a start revision that no replica has created yet. Writes are noted until it is dropped.
pub(super) struct NewWatch {
    pub(super) create: pb::WatchCreateRequest,
    range: KeyRange,
    /// The lowest revision that a write has made. Each unanswered write holds a clone.
    first: watch::Sender<i64>,
}

/// The writes that have followed one watch request.
pub(super) struct LaterWrites(watch::Receiver<i64>);

/// An unanswered write that new watches may need. They wait until its answer shows a new revision, or ends.
pub(crate) struct LaterWrite {
    watches: Vec<watch::Sender<i64>>,
    answer: AnswerScan,
}

impl WatchingConnections {
    pub(super) fn enter(&self, peer: SocketAddr) -> Arc<Connection> {
        let address = address_of(peer);
        let mut all = self.0.write();
        all.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let connection = Arc::new(Connection {
                all: self.clone(),
                address,
                unread: Mutex::default(),
                new_watches: Mutex::default(),
            });
            all.insert(address, Arc::downgrade(&connection));
            connection
        })
    }

    /// Call this before a client's call is served. Returns the call if it is a write that a new watch may need.
    pub(crate) async fn on_call(&self, peer: SocketAddr, method: Method, body: &mut Body) -> Option<LaterWrite> {
        if !matches!(method, Method::Put | Method::DeleteRange | Method::Txn) {
            return None;
        }
        let connection = self.0.read().get(&address_of(peer)).and_then(Weak::upgrade)?;
        // Some clients send the headers of several calls first, and then their messages.
        let message = peek(body).await;
        let new_watches = connection.new_watches();
        if new_watches.is_empty() {
            return None;
        }
        let written = message.and_then(|message| written_ranges(method, message));
        let is_affected = |watch: &Arc<NewWatch>| {
            written.as_ref().is_none_or(|written| written.iter().any(|range| overlap(range, &watch.range)))
        };
        let affected = new_watches.iter().filter_map(Weak::upgrade).filter(is_affected);
        let watches: Vec<_> = affected.map(|watch| watch.first.clone()).collect();
        (!watches.is_empty()).then(|| LaterWrite { watches, answer: AnswerScan::new(method) })
    }
}

impl Connection {
    /// Call this when a watch stream opens, and whenever data arrives for it.
    pub(super) fn on_data(&self, inbox: &Weak<Mutex<Inbox>>) {
        let mut unread = self.unread.lock();
        // A waker can outlive its inbox, and nothing would remove the entry.
        if inbox.strong_count() > 0 {
            unread.insert(inbox.as_ptr().addr(), inbox.clone());
        }
    }

    /// Call this when a watch stream's inbox is dropped.
    pub(super) fn on_closed(&self, inbox: &Weak<Mutex<Inbox>>) {
        self.unread.lock().remove(&inbox.as_ptr().addr());
    }

    /// Call this as soon as a request for a watch without a start revision has arrived.
    pub(super) fn on_request(&self, create: &pb::WatchCreateRequest) -> Arc<NewWatch> {
        let first = watch::Sender::new(i64::MAX);
        let watch = Arc::new(NewWatch { create: create.clone(), range: range_of(create), first });
        let mut new_watches = self.new_watches.lock();
        if new_watches.len() == new_watches.capacity() {
            new_watches.retain(|watch| watch.strong_count() > 0);
            // Leave room, so that the next requests don't repeat this.
            let left = new_watches.len();
            new_watches.reserve(left);
        }
        new_watches.push(Arc::downgrade(&watch));
        watch
    }

    /// Returns the new watches of all requests that have arrived.
    fn new_watches(&self) -> Vec<Weak<NewWatch>> {
        let unread = std::mem::take(&mut *self.unread.lock());
        for inbox in unread.values().filter_map(Weak::upgrade) {
            inbox.lock().read();
        }
        let mut new_watches = self.new_watches.lock();
        new_watches.retain(|watch| watch.strong_count() > 0);
        new_watches.clone()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut all = self.all.0.write();
        if all.get(&self.address).is_some_and(|connection| connection.strong_count() == 0) {
            all.remove(&self.address);
        }
    }
}

impl NewWatch {
    /// Call this when a replica has created the watch at `revision`. Returns the writes so far, unless it is certain
    /// that the watch has missed none.
    pub(super) fn on_created(self: Arc<Self>, revision: i64) -> Option<LaterWrites> {
        let first = self.first.subscribe();
        drop(self);
        let is_any_unanswered = first.has_changed().is_ok();
        let is_any_missed = *first.borrow() <= revision;
        (is_any_unanswered || is_any_missed).then_some(LaterWrites(first))
    }
}

impl LaterWrites {
    /// Returns the lowest revision that the writes have made, or `i64::MAX`. Ignores answers after `deadline`.
    pub(super) async fn first_revision(mut self, deadline: Instant) -> i64 {
        timeout_at(deadline, async { while self.0.changed().await.is_ok() {} }).await.ok();
        *self.0.borrow()
    }
}

impl LaterWrite {
    /// Reads the write's revision from its response, while that is passed on.
    pub(crate) fn observe(write: Option<Self>, response: Response<Body>) -> Response<Body> {
        let Some(mut write) = write else { return response };
        if response.body().is_end_stream() {
            return response;
        }
        response.map(|body| Body::new(body.map_frame(move |frame| write.on_frame(frame))))
    }

    fn on_frame(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        if let Some(data) = frame.data_ref()
            && let Some(revision) = self.answer.read(data)
        {
            for watch in self.watches.drain(..) {
                watch.send_modify(|first| *first = revision.min(*first));
            }
        }
        frame
    }
}

/// An address in a header is always IPv6, and has no scope.
fn address_of(peer: SocketAddr) -> Address {
    (peer.ip().to_canonical(), peer.port())
}

/// Returns the request's message if the first frame holds all of it. The frame stays in `body`.
async fn peek(body: &mut Body) -> Option<Bytes> {
    let frame = body.frame().await?;
    let data = frame.as_ref().ok().and_then(Frame::data_ref).cloned();
    *body = match &data {
        Some(data) if body.is_end_stream() => data.clone().into(),
        _ => Body::new(StreamBody::new(stream::iter([frame]).chain(BodyStream::new(std::mem::take(body))))),
    };
    let data = data?;
    let (&[_, len @ ..], message) = data.split_first_chunk::<PREFIX_BYTES>()?;
    (message.len() == u32::from_be_bytes(len) as usize).then(|| data.slice_ref(message))
}

/// Returns the keys that a request may change, or `None` if it is malformed.
fn written_ranges(method: Method, message: Bytes) -> Option<Vec<KeyRange>> {
    let mut unvisited = vec![match method {
        Method::Put => request_op::Request::RequestPut(Message::decode(message).ok()?),
        Method::DeleteRange => request_op::Request::RequestDeleteRange(Message::decode(message).ok()?),
        _ => request_op::Request::RequestTxn(Message::decode(message).ok()?),
    }];
    let mut ranges = Vec::new();
    while let Some(request) = unvisited.pop() {
        match request {
            request_op::Request::RequestRange(_) => {}
            request_op::Request::RequestPut(put) => ranges.push(KeyRange::Key(put.key)),
            request_op::Request::RequestDeleteRange(it) => ranges.push(KeyRange::from_etcd(it.key, it.range_end)),
            request_op::Request::RequestTxn(txn) => {
                unvisited.extend(txn.success.into_iter().chain(txn.failure).filter_map(|op| op.request));
            }
        }
    }
    Some(ranges)
}

fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    one.contains(other.start()) || other.contains(one.start())
}

#[cfg(test)]
mod tests;
