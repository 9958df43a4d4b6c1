//! A watcher whose range spans several cells. To the client's stream, it looks like a replica.
//!
//! Each part of the range is a *leg* with its own stream. [`Order`] decides when events may be sent and which legs must
//! be asked for progress. A leg is only read while it has no buffered events, so an unreachable cell stalls the watcher
//! without using up memory or holding up any other watcher.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use prost::Message;
use tailwater_api::cells::ConsultRequest;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_fanout::FOLLOW_UP_PERIOD;
use tailwater_rpc::marks::WatchMarks;
use tailwater_rpc::status::{Code, Fault};
use tokio::time::Instant;

use super::{Link, Request, range_of};
use crate::route::cells::Client;

mod order;

use order::{Audience, Order};

/// Revisions are added to a response until it reaches this size in bytes.
const RESPONSE_BYTES: usize = 1 << 20;

/// A `WatchResponse` whose events are left encoded.
#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
    #[prost(int64, tag = "2")]
    watch_id: i64,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(bool, tag = "7")]
    fragment: bool,
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}

/// The part of an `Event` that determines its order.
#[derive(Clone, PartialEq, Message)]
struct Placed {
    #[prost(message, optional, tag = "2")]
    kv: Option<Modified>,
}

#[derive(Clone, PartialEq, Message)]
struct Modified {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
}

/// The watcher (`None` if it was refused) and the create response.
type Opened = (Option<Watcher>, Bytes);

pub(super) struct Merge {
    client: Client,
    /// The size at which a response is split into fragments, if the watcher allows that.
    fragment_bytes: usize,
    opening: Option<BoxFuture<'static, Result<Opened, Fault>>>,
    watcher: Option<Watcher>,
    /// Set if the client has requested progress, and the request hasn't been passed to the watcher yet.
    wanted_progress: Option<Audience>,
    /// The IDs to put in response headers.
    header: pb::ResponseHeader,
    out: VecDeque<Bytes>,
}

struct Watcher {
    id: i64,
    header: pb::ResponseHeader,
    may_fragment: bool,
    /// Indexed by leg.
    links: Vec<Link>,
    order: Order<Bytes>,
    /// The legs whose next progress request must ask for follow-ups: the extra progress notifications that a replica
    /// sends for each new revision, for a short time after a request.
    unfollowed: BTreeSet<usize>,
    /// The client gets follow-ups until this time.
    followed_until: Instant,
}

impl Merge {
    pub(super) fn new(client: Client, message_bytes_max: usize) -> Self {
        let fragment_bytes = message_bytes_max.min(RESPONSE_BYTES);
        let header = pb::ResponseHeader::default();
        Self {
            client,
            fragment_bytes,
            opening: None,
            watcher: None,
            wanted_progress: None,
            header,
            out: VecDeque::new(),
        }
    }

    /// Returns a merge for another watcher of the same client.
    pub(super) fn sibling(&self) -> Self {
        Self::new(self.client.clone(), self.fragment_bytes)
    }

    /// Whether one of the replicas sends progress before it ends its stream.
    pub(super) fn has_progress_on_close(&self) -> bool {
        self.watcher.iter().flat_map(|watcher| &watcher.links).any(|link| link.has_progress_on_close)
    }

    /// Handles a request. A create request is only allowed while there is no watcher.
    pub(super) fn send(&mut self, Request { request, marks, .. }: Request) {
        match request {
            RequestUnion::CreateRequest(create) => {
                // Discard leftover responses: if the previous watcher was cancelled twice, the second response may
                // still be queued.
                self.out.clear();
                self.client.follow_moves();
                self.opening = Some(Box::pin(open(self.client.clone(), create)));
            }
            RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }) => {
                let header = Some(pb::ResponseHeader { revision: self.client.seen().get().0, ..self.header });
                self.watcher = None;
                self.out.push_back(
                    Response { header, watch_id, canceled: true, ..Default::default() }.encode_to_vec().into(),
                );
            }
            RequestUnion::ProgressRequest(_) if marks.is_last => self.wanted_progress = Some(Audience::Watcher),
            RequestUnion::ProgressRequest(_) => {
                self.wanted_progress = Some(Audience::Stream);
                if let Some(watcher) = self.watcher.as_mut().filter(|_| marks.wants_follow_ups) {
                    watcher.unfollowed = (0..watcher.links.len()).collect();
                    watcher.followed_until = Instant::now() + FOLLOW_UP_PERIOD;
                }
            }
        }
    }

    /// Polls for the next response. An error means that a leg's stream has ended.
    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Fault>> {
        if let Some(opening) = &mut self.opening {
            let opened = ready!(opening.as_mut().poll(cx));
            self.opening = None;
            let created;
            (self.watcher, created) = opened?;
            self.header = self.watcher.as_ref().map_or(self.header, |watcher| watcher.header);
            return Poll::Ready(Ok(created));
        }
        loop {
            if let Some(message) = self.out.pop_front() {
                return Poll::Ready(Ok(message));
            }
            let Some(watcher) = &mut self.watcher else { return Poll::Pending };
            if let Some(audience) = self.wanted_progress.take() {
                watcher.order.want_progress(audience, self.client.seen().get().0);
            }
            let has_read = match watcher.read(&self.client, cx)? {
                Ok(has_read) => has_read,
                Err(canceled) => {
                    self.watcher = None;
                    return Poll::Ready(Ok(canceled));
                }
            };
            watcher.release(self.fragment_bytes, &mut self.out);
            for (leg, floor) in watcher.order.take_questions() {
                let wants_follow_ups = watcher.unfollowed.remove(&leg) && Instant::now() < watcher.followed_until;
                let marks = WatchMarks { wants_follow_ups, ..WatchMarks::default() };
                watcher.links[leg].send(Request { floor, marks, ..Request::progress() });
            }
            if !has_read && self.out.is_empty() {
                return Poll::Pending;
            }
        }
    }
}

impl Watcher {
    /// Reads one response from each leg that has no buffered events. Returns whether anything was read. If a cell has
    /// canceled its leg, returns the cancel response instead.
    fn read(&mut self, client: &Client, cx: &mut Context<'_>) -> Result<Result<bool, Bytes>, Fault> {
        let mut has_read = false;
        for (leg, link) in self.links.iter_mut().enumerate() {
            if self.order.holds(leg) {
                continue;
            }
            let Poll::Ready(message) = link.poll_message(cx)? else { continue };
            let Response { header, watch_id, canceled, events, .. } = decode(message.clone())?;
            if canceled {
                return Ok(Err(message));
            }
            let revision = header.map_or(0, |header| header.revision);
            client.seen().raise(revision);
            has_read = true;
            if !events.is_empty() {
                let placed =
                    |event: Bytes| Ok((decode::<Placed>(event.clone())?.kv.unwrap_or_default().mod_revision, event));
                self.order.add(leg, events.into_iter().map(placed).collect::<Result<Vec<_>, Fault>>()?);
            } else if watch_id == self.id {
                self.order.tick(leg, revision, client.seen().get().0);
            } else {
                if Instant::now() < self.followed_until {
                    // A follow-up looks the same as an answer to a progress request. Either may be the first to report
                    // a revision.
                    self.order.follow_up(revision);
                } else if !self.order.is_asked(leg) {
                    // An unsolicited progress notification means that the replica is about to end the stream, unless it
                    // is a late follow-up.
                    self.order.want_progress(Audience::Watcher, client.seen().get().0);
                }
                self.order.answer(leg, revision);
            }
        }
        Ok(Ok(has_read))
    }

    /// Builds the responses that are ready to be sent.
    fn release(&mut self, fragment_bytes: usize, out: &mut VecDeque<Bytes>) {
        let mut events = VecDeque::from(self.order.take_events(RESPONSE_BYTES, Bytes::len));
        let header = Some(pb::ResponseHeader { revision: self.order.covered(), ..self.header });
        while !events.is_empty() {
            let mut bytes = 0;
            let fits = events.iter().take_while(|event| {
                bytes += event.len();
                !self.may_fragment || bytes <= fragment_bytes
            });
            let count = fits.count().max(1);
            let part =
                Response { header, watch_id: self.id, events: events.drain(..count).collect(), ..Default::default() };
            out.push_back(Response { fragment: !events.is_empty(), ..part }.encode_to_vec().into());
        }
        for audience in self.order.take_progress() {
            let watch_id = if audience == Audience::Stream { -1 } else { self.id };
            out.push_back(Response { header, watch_id, ..Default::default() }.encode_to_vec().into());
        }
    }
}

/// Creates the legs. Each cell first closes the revision just before the start revision, which means that it advances
/// to that revision. No later write can then get a revision below the start.
async fn open(client: Client, create: pb::WatchCreateRequest) -> Result<Opened, Fault> {
    let range = range_of(&create);
    let mut start = create.start_revision;
    if start == 0 {
        let (key, range_end) = range.to_etcd();
        let now = client.gather(client.table().owners(&key, &range_end), &ConsultRequest::default()).await;
        start = now?.0.0 + 1;
    }
    let floor = client.seen().get().0.min(start.max(1) - 1);
    let legs = client.table().split(&range).into_iter().enumerate().map(|(at, (slot, part))| {
        let client = &client;
        let (key, range_end) = part.to_etcd();
        let leg = pb::WatchCreateRequest { key, range_end, start_revision: start, fragment: false, ..create.clone() };
        async move {
            let mut link = Link::open_to(client, slot, part).await?;
            let marks = WatchMarks { is_further_leg: at > 0, ..WatchMarks::default() };
            link.send(Request { request: RequestUnion::CreateRequest(leg), floor, marks });
            let created: pb::WatchResponse = decode(poll_fn(|cx| link.poll_message(cx)).await?)?;
            Ok::<_, Fault>((link, created))
        }
    });
    let (links, mut answers): (Vec<_>, Vec<_>) = try_join_all(legs).await?.into_iter().unzip();
    let mut created = answers.swap_remove(answers.iter().position(|created| created.canceled).unwrap_or(0));
    let header = created.header.get_or_insert_default();
    // If the watch has no start revision, clients resume it from the revision in this header.
    header.revision = if create.start_revision == 0 { start - 1 } else { header.revision.max(client.seen().get().0) };
    let order = Order::new(links.len(), start);
    let watcher = Watcher {
        id: create.watch_id,
        header: *header,
        may_fragment: create.fragment,
        links,
        order,
        unfollowed: BTreeSet::new(),
        followed_until: Instant::now(),
    };
    Ok(((!created.canceled).then_some(watcher), created.encode_to_vec().into()))
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Fault> {
    M::decode(message).map_err(|error| {
        Fault::Other(Code::Internal, format!("tailwater: received a malformed watch response: {error}"))
    })
}
