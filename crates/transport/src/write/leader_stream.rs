//! The stream to one leader. Tracks queued and sent requests, and the callers that are waiting for them.
//!
//! A request counts as *sent* once the stream has dequeued it. Until then it can be withdrawn without any effect.
//! Nothing is dequeued before the leader has accepted the stream. A proxy's error page doesn't count as acceptance.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::stream::{self, FuturesUnordered};
use futures_util::{Stream, StreamExt as _};
use metrics::counter;
use parking_lot::Mutex;
use tailwater_api::origin::accepted;
use tailwater_api::peer::Hello;
use tailwater_api::write::write_plane_client::WritePlaneClient;
use tailwater_api::write::{WriteRequest, WriteRequests, WriteResponse, WriteResponses, write_request, write_response};
use tailwater_model::MemberId;
use tailwater_model::fair::{FairQueue, Flow};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tonic::{Status, Streaming};

use super::permit::Permit;
use super::reach::ReachLog;
use crate::backoff::Backoff;
use crate::endpoint::{ConnectError, connect_for_session};
use crate::hello::RefusalReason;
use crate::metrics::{ROUTED_BATCHES, ROUTED_BREAKS, ROUTED_REQUESTS};
use crate::workers::LinkTasks;
use crate::{Channel, Greeter, LinkConfig};

/// Requests above this size wait while `LARGE_SENT_BYTES_MAX` bytes of large requests are in flight. Otherwise they
/// would fill the connection's buffers, and small requests would be stuck behind them.
const SMALL_BYTES_MAX: usize = 64 << 10;
const LARGE_SENT_BYTES_MAX: usize = 8 << 20;
/// A probe is larger than a jumbo frame, so that it fails on a link that loses large packets.
const PROBE_BYTES: usize = 10 << 10;

/// How far a request got.
#[derive(Debug)]
pub(super) enum Delivery {
    /// A response arrived.
    Answered(write_response::Response),
    /// The request was never sent.
    Unsent,
    /// The stream broke after the request was sent, so the request may have been executed.
    Broken,
}

/// Settings for the stream to a leader.
#[derive(Clone)]
pub(super) struct StreamConfig {
    pub(super) greeter: Greeter,
    pub(super) link: LinkConfig,
    pub(super) batch_bytes_max: usize,
    /// `None` for a stream that carries only a fanout's barriers to a follower.
    pub(super) reach: Option<Arc<ReachLog>>,
}

/// The stream to one leader. Closed on drop.
pub(super) struct LeaderStream {
    shared: Arc<Shared>,
    task: AbortHandle,
}

struct Shared {
    leader: MemberId,
    config: StreamConfig,
    state: Mutex<State>,
    /// Notified when a request arrives and there is no session.
    work: Notify,
}

#[derive(Default)]
struct State {
    last_id: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The IDs of the waiting requests. May also contain IDs of withdrawn requests.
    turns: FairQueue<u64>,
    sent: BTreeMap<u64, Sent>,
    large_sent_bytes: usize,
    /// The current session number. Older sessions can no longer dequeue requests.
    session: u64,
    is_open: bool,
    waker: Option<Waker>,
    /// Number of batches sent.
    batches: usize,
}

struct Waiting {
    request: Box<WriteRequest>,
    sent: Sent,
}

/// The reply channel and permit of a sent request.
struct Sent {
    reply: oneshot::Sender<Delivery>,
    /// The request's size if it is large, or 0 otherwise.
    large_bytes: usize,
    _permit: Permit,
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum Broken {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{}", .0.message())]
    Status(#[from] Status),
    #[error("timed out waiting for the leader's handshake response")]
    Silent,
    #[error("the leader ended the stream")]
    Ended,
}

impl LeaderStream {
    pub(super) fn start(leader: MemberId, config: StreamConfig, handle: &Handle) -> Self {
        let shared = Arc::new(Shared { leader, config, state: Mutex::default(), work: Notify::new() });
        let task = handle.spawn(run(shared.clone())).abort_handle();
        Self { shared, task }
    }

    /// Queues a request. Returns its ID and a receiver for its outcome.
    pub(super) fn ask(
        &self,
        (flow, bytes): (Flow, usize),
        request: write_request::Request,
        permit: Permit,
    ) -> (u64, oneshot::Receiver<Delivery>) {
        let (reply, outcome) = oneshot::channel();
        let (id, waker) = {
            let mut state = self.shared.state.lock();
            state.last_id += 1;
            let id = state.last_id;
            let request = Box::new(WriteRequest { request_id: id, request: Some(request), flow: flow.0 });
            state.turns.push(flow, bytes, id);
            let large_bytes = if bytes > SMALL_BYTES_MAX { bytes } else { 0 };
            state.waiting.insert(id, Waiting { request, sent: Sent { reply, large_bytes, _permit: permit } });
            (id, state.waker.take())
        };
        match waker {
            Some(waker) => waker.wake(),
            None => self.shared.work.notify_one(),
        }
        (id, outcome)
    }

    /// Withdraws a request. Returns `false` if it was already sent.
    pub(super) fn withdraw(&self, id: u64) -> bool {
        let State { waiting, turns, .. } = &mut *self.shared.state.lock();
        let was_waiting = waiting.remove(&id).is_some();
        if turns.len() > 2 * waiting.len() {
            turns.retain(|id| waiting.contains_key(id));
        }
        was_waiting
    }

    /// Whether there are no queued or in-flight requests.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.shared.state.lock();
        state.waiting.is_empty() && state.sent.is_empty()
    }

    #[cfg(test)]
    pub(super) fn batches_sent(&self) -> usize {
        self.shared.state.lock().batches
    }
}

impl Drop for LeaderStream {
    fn drop(&mut self) {
        self.task.abort();
        self.shared.end_session();
    }
}

impl Shared {
    async fn has_work(&self) {
        while self.state.lock().waiting.is_empty() {
            self.work.notified().await;
        }
    }

    fn begin(self: &Arc<Self>, hello: Hello) -> Outgoing {
        let mut state = self.state.lock();
        state.session += 1;
        state.is_open = false;
        Outgoing { shared: self.clone(), session: state.session, hello: Some(hello) }
    }

    fn open(&self) {
        let waker = {
            let mut state = self.state.lock();
            state.is_open = true;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Ends the session and fails all pending requests. Returns whether any of them had been sent.
    fn end_session(&self) -> bool {
        let (waiting, sent, waker) = {
            let mut state = self.state.lock();
            state.session += 1;
            state.is_open = false;
            (state.turns, state.large_sent_bytes) = Default::default();
            (std::mem::take(&mut state.waiting), std::mem::take(&mut state.sent), state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        let any_sent = !sent.is_empty();
        // Callers may have given up already.
        for waiting in waiting.into_values() {
            drop(waiting.sent.reply.send(Delivery::Unsent));
        }
        for (_, sent) in sent {
            drop(sent.reply.send(Delivery::Broken));
        }
        any_sent
    }

    fn answered(&self, responses: Vec<WriteResponse>) {
        if let Some(reach) = &self.config.reach {
            reach.on_answer(self.leader);
        }
        let mut state = self.state.lock();
        for WriteResponse { request_id, response } in responses {
            let Some(sent) = state.sent.remove(&request_id) else { continue };
            // If this version doesn't recognize the response type, the outcome is unknown.
            let outcome = response.map_or(Delivery::Broken, Delivery::Answered);
            drop(sent.reply.send(outcome));
            state.large_sent_bytes -= sent.large_bytes;
        }
        if !state.turns.is_empty()
            && let Some(waker) = state.waker.take()
        {
            waker.wake();
        }
    }
}

/// The outgoing stream of one session. HTTP/2 polls for the next batch when flow control allows.
struct Outgoing {
    shared: Arc<Shared>,
    session: u64,
    hello: Option<Hello>,
}

impl Stream for Outgoing {
    type Item = WriteRequests;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<WriteRequests>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(WriteRequests { hello: Some(hello), ..Default::default() }));
        }
        let mut state = self.shared.state.lock();
        if state.session != self.session {
            return Poll::Ready(None);
        }
        let requests = if state.is_open { state.take(self.shared.config.batch_bytes_max) } else { Vec::new() };
        if requests.is_empty() {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        state.batches += 1;
        counter!(ROUTED_REQUESTS).increment(requests.len() as u64);
        counter!(ROUTED_BATCHES).increment(1);
        Poll::Ready(Some(WriteRequests { requests, ..Default::default() }))
    }
}

impl State {
    /// Dequeues up to `bytes_max` bytes of requests, but at least one request unless the limit on large requests in
    /// flight prevents it. Skips requests whose caller has given up.
    fn take(&mut self, bytes_max: usize) -> Vec<WriteRequest> {
        let mut requests = Vec::new();
        let is_full = self.large_sent_bytes >= LARGE_SENT_BYTES_MAX;
        let bytes_max = if is_full { bytes_max.min(SMALL_BYTES_MAX) } else { bytes_max };
        while requests.is_empty() && !self.turns.is_empty() {
            if is_full && self.turns.next_bytes(bytes_max) > SMALL_BYTES_MAX {
                break;
            }
            for id in self.turns.take(bytes_max) {
                if let Some(Waiting { request, sent }) =
                    self.waiting.remove(&id).filter(|it| !it.sent.reply.is_closed())
                {
                    requests.push(*request);
                    self.large_sent_bytes += sent.large_bytes;
                    self.sent.insert(id, sent);
                }
            }
        }
        requests
    }
}

/// A route to the leader.
enum Way {
    /// A dedicated connection to this URL.
    Url(String),
    /// An existing, shared connection.
    Open(Channel),
}

/// Returns all routes to the leader. The last one is the connection that carries raft messages, which keeps working
/// even if expired certificates prevent new connections.
fn ways(shared: &Shared) -> Vec<Way> {
    let directory = shared.config.greeter.directory();
    let urls = directory.peer_urls(shared.leader).into_iter().map(Way::Url);
    urls.chain(directory.connection(shared.leader).map(Way::Open)).collect()
}

/// Maintains a session while there are requests. Reuses a route that worked, and otherwise tries the next one.
async fn run(shared: Arc<Shared>) {
    let (first, longest) = shared.config.link.backoff;
    let mut backoff = Backoff::new(first, longest);
    let mut attempt = 0_usize;
    loop {
        shared.has_work().await;
        // Look up the routes each time, because a member's URLs may change.
        let mut ways = ways(&shared);
        if !ways.is_empty() {
            let way = ways.swap_remove(attempt % ways.len());
            let mut was_up = false;
            let broken = match session(&shared, way, &mut was_up).await {
                Ok(never) => match never {},
                Err(broken) => broken,
            };
            report(&shared, &broken, was_up);
            if was_up { backoff.reset() } else { attempt = attempt.wrapping_add(1) }
        }
        let reach = shared.config.reach.as_ref().inspect(|reach| reach.on_failure(shared.leader));
        if shared.end_session() && reach.is_some() {
            counter!(ROUTED_BREAKS).increment(1);
        }
        backoff.wait().await;
    }
}

fn report(shared: &Shared, broken: &Broken, was_up: bool) {
    let leader = format!("{:x}", shared.leader.0);
    let refusal = match broken {
        Broken::Status(status) => RefusalReason::of(status),
        _ => None,
    };
    match refusal {
        _ if shared.config.reach.is_none() => tracing::debug!(follower = leader, %broken, "no stream for reads"),
        Some(reason) => tracing::error!(leader, %reason, "the leader rejected this node's requests"),
        None if was_up => tracing::warn!(leader, %broken, "lost the connection to the leader"),
        None => tracing::debug!(leader, %broken, "no stream to the leader"),
    }
}

enum Never {}

/// Runs one stream, from the hello until it fails.
async fn session(shared: &Arc<Shared>, way: Way, is_up: &mut bool) -> Result<Never, Broken> {
    let config = &shared.config;
    // The guard closes a dedicated connection no matter how the session ends.
    let (channel, _cut) = match way {
        Way::Url(url) => {
            let (channel, cut) = connect_for_session(&url, &config.link, LinkTasks::default()).await?;
            (channel, Some(cut))
        }
        Way::Open(channel) => (channel, None),
    };
    let outgoing = shared.begin(config.greeter.hello(shared.leader));
    let mut answers = exchange(channel, outgoing, &config.link).await?;
    *is_up = true;
    shared.open();
    loop {
        let batch = answers.message().await?.ok_or(Broken::Ended)?;
        shared.answered(batch.responses);
    }
}

/// Opens a stream, and waits until the other node has accepted it.
async fn exchange(
    channel: Channel,
    outgoing: impl Stream<Item = WriteRequests> + Send + 'static,
    link: &LinkConfig,
) -> Result<Streaming<WriteResponses>, Broken> {
    let mut client = WritePlaneClient::new(channel)
        .max_encoding_message_size(usize::MAX)
        // A response can be as large as the requested data.
        .max_decoding_message_size(usize::MAX);
    let hello_timeout = link.keepalive_interval + link.keepalive_timeout;
    let answer = tokio::time::timeout(hello_timeout, client.exchange(outgoing)).await;
    Ok(accepted(answer.map_err(|_| Broken::Silent)??)?)
}

/// Returns whether `node` accepts a new stream at any of its URLs. No request is sent.
pub(super) async fn probe(node: MemberId, StreamConfig { greeter, link, .. }: &StreamConfig) -> bool {
    let open = async |url: String| {
        let (channel, _cut) = connect_for_session(&url, link, LinkTasks::default()).await?;
        let padding = vec![0; PROBE_BYTES].into();
        let hello = WriteRequests { hello: Some(greeter.hello(node)), requests: Vec::new(), padding };
        exchange(channel, stream::iter([hello]).chain(stream::pending()), link).await.map(drop)
    };
    let mut attempts: FuturesUnordered<_> = greeter.directory().peer_urls(node).into_iter().map(open).collect();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(()) => return true,
            Err(broken) => tracing::debug!(node = format!("{:x}", node.0), %broken, "a probe of the route has failed"),
        }
    }
    false
}
