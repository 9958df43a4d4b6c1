//! Gives a new watcher the events of the writes that [overtook](super::overtaking) its create request.
//!
//! The replica's create response is held, and so is the rest of its stream. A temporary watch reads the events from the
//! first such write up to the response's revision. The client then gets a create response with the revision before that
//! write, and the events. If they can't be read, for example after a compaction, it gets the replica's response as it
//! is. The watcher's real watch never notices, so it is shared or merged like any other.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use http::HeaderMap;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_rpc::marks::FIRST_SWAPPED;
use tailwater_rpc::status::Fault;
use tokio::time::{Instant, timeout};

use super::link::{Link, Request};
use super::merge::Merge;
use super::overtaking::NewWatch;
use super::parsed;
use crate::route::Forwarder;
use crate::route::connections::Purpose;
use crate::route::replica::Replica;
use crate::route::response::{Parsed, event_ends};

/// How long the answers to writes are awaited, from when the create request is sent. A missed write has been applied,
/// so its answer is on its way. One that takes longer probably waits for a leader, which a watch must not.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// Limits on reading the missed events.
const READ_WITHIN: Duration = Duration::from_secs(2);
const EVENT_BYTES_MAX: usize = 8 << 20;

/// A create request without a start revision that has been sent to a replica.
pub(super) struct Starting {
    watch: Arc<NewWatch>,
    answers_due: Instant,
}

/// Where the temporary watch runs. This is the source of the real watch, which has reached the needed revision.
pub(super) enum Source {
    Replica(Forwarder, Arc<Replica>, HeaderMap),
    Cells(Box<Merge>),
}

/// The encoded events of one response.
struct Events {
    bytes: Bytes,
    last_revision: i64,
    is_fragment: bool,
}

impl Starting {
    pub(super) fn new(watch: Arc<NewWatch>) -> Self {
        Self { watch, answers_due: Instant::now() + ANSWERS_WITHIN }
    }

    /// Returns the responses that replace the replica's create response, or `None` if it can be sent now.
    pub(super) fn on_created(
        self,
        created: Parsed,
        source: impl FnOnce() -> Source,
    ) -> Option<BoxStream<'static, Parsed>> {
        let Self { watch, answers_due } = self;
        let through = created.1.revision;
        let create = watch.create.clone();
        let writes = watch.on_created(through)?;
        let source = source();
        let responses = async move {
            let start_revision = writes.first_revision(answers_due).await;
            if start_revision > through {
                return vec![created];
            }
            let reading = source.read(pb::WatchCreateRequest { start_revision, ..create }, through);
            let events = timeout(READ_WITHIN, reading).await.ok().flatten();
            events.and_then(|events| responses(&created, start_revision, &events)).unwrap_or_else(|| vec![created])
        };
        Some(responses.map(stream::iter).flatten_stream().boxed())
    }
}

impl Source {
    /// Returns all events of a watch up to the revision `through`.
    async fn read(self, create: pb::WatchCreateRequest, through: i64) -> Option<Vec<Events>> {
        // Replicas apply no quota to a watch with such an ID, and don't log it.
        let create = pb::WatchCreateRequest { watch_id: FIRST_SWAPPED, progress_notify: false, ..create };
        let requests = vec![RequestUnion::CreateRequest(create).into(), Request::progress()];
        match self {
            Self::Replica(forwarder, replica, headers) => {
                let mut link = Link::open_with(&forwarder, replica, Purpose::Streams, &headers, requests).await.ok()?;
                collect(through, move |cx| link.poll_message(cx)).await
            }
            Self::Cells(mut merge) => {
                for request in requests {
                    merge.send(request);
                }
                collect(through, move |cx| merge.poll_message(cx)).await
            }
        }
    }
}

async fn collect(
    through: i64,
    mut poll_message: impl FnMut(&mut Context<'_>) -> Poll<Result<Bytes, Fault>>,
) -> Option<Vec<Events>> {
    let mut collected = Vec::new();
    let mut room = EVENT_BYTES_MAX;
    loop {
        let (message, head) = poll_fn(&mut poll_message).await.and_then(parsed).ok()?;
        if head.is_canceled {
            return None;
        }
        let last = event_ends(&message, &head).take_while(|(revision, _)| *revision <= through).last();
        if let Some((last_revision, end)) = last {
            room = room.checked_sub(end)?;
            collected.push(Events {
                bytes: message.slice(head.len..end),
                last_revision,
                is_fragment: head.is_fragment,
            });
        }
        let has_later_events = last.map_or(head.len, |(_, end)| end) < message.len();
        if has_later_events || head.is_progress_of_all() && head.revision >= through {
            return Some(collected);
        }
    }
}

/// Builds the first responses of a watch from `start_revision`. Returns `None` if no event was missed.
fn responses((message, head): &Parsed, start_revision: i64, missed: &[Events]) -> Option<Vec<Parsed>> {
    let last = missed.len().checked_sub(1)?;
    let header = pb::WatchResponse::decode(message.clone()).ok()?.header?;
    let at = |revision| pb::WatchResponse {
        header: Some(pb::ResponseHeader { revision, ..header }),
        watch_id: head.watch_id,
        ..Default::default()
    };
    let mut messages = vec![pb::WatchResponse { created: true, ..at(start_revision - 1) }.encode_to_vec()];
    for (index, events) in missed.iter().enumerate() {
        let start = pb::WatchResponse { fragment: events.is_fragment && index < last, ..at(events.last_revision) };
        messages.push([&start.encode_to_vec()[..], &events.bytes].concat());
    }
    messages.into_iter().map(|message| parsed(message.into()).ok()).collect()
}
