//! Reads a client's requests as they arrive, also while an earlier one waits. A write can only count as
//! [following](super::overtaking) a request that has been read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use prost::Message as _;
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_api::grpc::{FrameError, RequestStream};

use super::overtaking::{Connection, NewWatch};
use crate::wire::marks::WatchMarks;
use crate::wire::status::Fault;

/// Reading pauses while the queued requests take this much memory.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// The memory overhead per request, on top of its encoded size.
const OVERHEAD_BYTES: usize = 1 << 10;

pub(super) struct Arrivals {
    client: RequestStream<Body>,
    connection: Arc<Connection>,
    queue: VecDeque<Arrival>,
    queued_bytes: usize,
    /// Set once the client has closed its side, or has failed.
    end: Option<Result<(), Fault>>,
}

pub(super) struct Arrival {
    /// `None` for a kind of request that this release doesn't know.
    pub(super) request: Option<RequestUnion>,
    pub(super) marks: WatchMarks,
    /// Set if the request creates a watch without a start revision.
    pub(super) new_watch: Option<Arc<NewWatch>>,
    bytes: usize,
}

impl Arrivals {
    pub(super) fn new(client: RequestStream<Body>, connection: Arc<Connection>) -> Self {
        Self { client, connection, queue: VecDeque::new(), queued_bytes: 0, end: None }
    }

    /// Queues the available requests, as far as there is room.
    pub(super) fn read(&mut self, cx: &mut Context<'_>) {
        while self.end.is_none() && self.queued_bytes < QUEUED_BYTES_MAX {
            match self.poll_client(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok(Some(arrival))) => {
                    self.queued_bytes += arrival.bytes;
                    self.queue.push_back(arrival);
                }
                Poll::Ready(end) => self.end = Some(end.map(drop)),
            }
        }
    }

    /// Returns the next request, if one is available. Watches continue after a half-close, as in etcd.
    pub(super) fn next(&mut self, cx: &mut Context<'_>) -> Result<Option<Arrival>, Fault> {
        self.read(cx);
        let Some(arrival) = self.queue.pop_front() else {
            // An idle stream keeps no memory.
            self.queue = VecDeque::new();
            return self.end.clone().transpose().map(|_| None);
        };
        self.queued_bytes -= arrival.bytes;
        Ok(Some(arrival))
    }

    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Arrival>, Fault>> {
        let message = match ready!(self.client.poll_message(cx)) {
            Ok(Some(message)) => message,
            Ok(None) => return Poll::Ready(Ok(None)),
            Err(FrameError::Transport(_)) => return Poll::Ready(Err(Fault::WatchCanceled)),
            Err(error) => return Poll::Ready(Err(error.into())),
        };
        let marks = WatchMarks::of(&message);
        let bytes = message.len() + OVERHEAD_BYTES;
        let request = pb::WatchRequest::decode(message).map_err(|error| Fault::malformed_in_stream(&error))?;
        let new_watch = match &request.request_union {
            Some(RequestUnion::CreateRequest(create)) if create.start_revision == 0 => {
                Some(self.connection.on_request(create))
            }
            _ => None,
        };
        Poll::Ready(Ok(Some(Arrival { request: request.request_union, marks, new_watch, bytes })))
    }
}
