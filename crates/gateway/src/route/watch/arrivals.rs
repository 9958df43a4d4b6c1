//! Reads a client's requests as they arrive, also while an earlier one waits. A write can only count as
//! [following](super::overtaking) a request that has been read. So a write reads them too, in case the stream hasn't
//! had its turn, or has no room to send.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use parking_lot::Mutex;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::{FrameError, RequestStream};
use tailwater_rpc::marks::WatchMarks;
use tailwater_rpc::read_ahead::ReadAhead;
use tailwater_rpc::status::Fault;

use super::overtaking::{Connection, NewWatch};

/// Reading pauses while the queued requests take this much memory.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// The memory overhead per request, on top of its encoded size.
const OVERHEAD_BYTES: usize = 1 << 10;

/// A watch stream's handle to its requests.
pub(super) struct Arrivals(Arc<Mutex<Inbox>>);

/// The requests of one stream. The writes on its connection have access too.
pub(super) struct Inbox {
    client: RequestStream<ReadAhead>,
    on_data: Arc<OnData>,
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

/// The waker of the request body. It tells both the connection's writes and the stream.
struct OnData {
    connection: Arc<Connection>,
    inbox: Weak<Mutex<Inbox>>,
    stream: Waker,
}

impl Arrivals {
    /// `stream` is woken whenever there may be a new request.
    pub(super) fn new(client: RequestStream<ReadAhead>, connection: Arc<Connection>, stream: Waker) -> Self {
        let inbox = Arc::new_cyclic(|inbox| {
            let on_data = Arc::new(OnData { connection, inbox: inbox.clone(), stream });
            Mutex::new(Inbox { client, on_data, queue: VecDeque::new(), queued_bytes: 0, end: None })
        });
        inbox.lock().on_data.wake_by_ref();
        Self(inbox)
    }

    /// See [`Inbox::read`].
    pub(super) fn read(&self) {
        self.0.lock().read();
    }

    /// See [`ReadAhead::set_watchers`].
    pub(super) fn set_watchers(&self, watchers: usize) {
        self.0.lock().client.body_mut().set_watchers(watchers);
    }

    /// Returns the next request, if one is available. Watches continue after a half-close, as in etcd.
    pub(super) fn next(&self) -> Result<Option<Arrival>, Fault> {
        let mut inbox = self.0.lock();
        inbox.read();
        let Some(arrival) = inbox.queue.pop_front() else {
            // An idle stream keeps no memory.
            inbox.queue = VecDeque::new();
            return inbox.end.clone().transpose().map(|_| None);
        };
        inbox.queued_bytes -= arrival.bytes;
        Ok(Some(arrival))
    }
}

impl Inbox {
    /// Queues the available requests, as far as there is room.
    pub(super) fn read(&mut self) {
        let waker = Waker::from(self.on_data.clone());
        while self.end.is_none() && self.queued_bytes < QUEUED_BYTES_MAX {
            match self.poll_client(&mut Context::from_waker(&waker)) {
                Poll::Pending => return,
                Poll::Ready(Ok(Some(arrival))) => {
                    self.queued_bytes += arrival.bytes;
                    self.queue.push_back(arrival);
                }
                Poll::Ready(end) => self.end = Some(end.map(drop)),
            }
        }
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
                Some(self.on_data.connection.on_request(create))
            }
            _ => None,
        };
        Poll::Ready(Ok(Some(Arrival { request: request.request_union, marks, new_watch, bytes })))
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.on_data.connection.on_closed(&self.on_data.inbox);
    }
}

impl Wake for OnData {
    fn wake(self: Arc<Self>) {
        self.connection.on_data(&self.inbox);
        self.stream.wake_by_ref();
    }
}
