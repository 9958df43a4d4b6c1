//! The receiving side: validates streams from other members and passes their raft messages to the replica.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use metrics::{Counter, counter};
use tailwater_api::peer::peer_server::{Peer, PeerServer};
use tailwater_api::peer::{PeerAck, PeerBatch};
use tailwater_model::MemberId;
use tokio::time::{Instant, Sleep};
use tonic::{Request, Response, Status, Streaming};

use super::announced::{Announcement, timeout_of};
use super::{Inner, Peers, hex};
use crate::endpoint::Received;
use crate::metrics as names;

/// How long to wait for a stream's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// A member counts as disconnected if it opens no new stream within this time. A live one retries sooner. A dead one's
/// port may never refuse, because a proxy answers for it or its address is gone.
const RECONNECT_MAX: Duration = Duration::from_millis(100);
/// How long an acknowledgement may be delayed so that it covers more batches. Raft's own answers don't wait for it.
const ACK_DELAY: Duration = Duration::from_millis(250);
/// Acknowledge immediately once this many bytes are unacknowledged. Well below the sender's in-flight limit.
const ACK_BYTES: u64 = 256 << 10;

/// Serves `tailwater.peer.v1.Peer`.
#[derive(Clone)]
pub struct PeerService {
    peers: Peers,
}

impl PeerService {
    pub(super) fn new(peers: Peers) -> Self {
        Self { peers }
    }

    /// Returns the service for the peer port.
    #[must_use]
    pub fn into_server(self) -> PeerServer<Self> {
        // A batch only exceeds the batch limit if it is a single message. Add some slack for lengths and tags.
        let config = &self.peers.inner.config;
        let bytes_max = config.message_bytes_max.max(config.batch_bytes_max) + (64 << 10);
        PeerServer::new(self).max_decoding_message_size(bytes_max)
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<PeerAck, Status>> + Send>>;

    async fn exchange(&self, request: Request<Streaming<PeerBatch>>) -> Result<Response<Self::ExchangeStream>, Status> {
        let remote = request.remote_addr();
        let entries = request.extensions().get::<Received>().cloned().unwrap_or_default();
        let election_timeout = timeout_of(&request);
        let mut batches = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, batches.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no hello"))??;
        let hello = first.as_ref().and_then(|batch| batch.hello.as_ref());
        let inner = self.peers.inner.clone();
        let checked = inner.check_hello(hello).and_then(|from| {
            inner.check_removed(from)?;
            hello.map_or(Ok(()), |hello| inner.check_level(hello))?;
            Ok(from)
        });
        let from = match checked {
            Ok(from) => from,
            Err(refusal) => {
                inner.log_refusal(hello, remote, &refusal);
                return Err(refusal);
            }
        };
        let hello = hello.cloned().unwrap_or_default();
        inner.check_caller(&hello).await.inspect_err(|refusal| inner.log_refusal(Some(&hello), remote, refusal))?;
        if let Some(url) = self.peers.find_twin(from, &hello.own_urls, inner.announced.own_urls(from)).await {
            inner.log_refusal(
                Some(&hello),
                remote,
                &Status::already_exists(format!("this member is already running at {url}")),
            );
            return Err(Status::already_exists(url));
        }
        self.peers.heard_of(from, &hello.peer_urls);
        let announcement = inner.announced.begin(hello, election_timeout);
        let received = counter!(names::RECEIVED_BYTES, "From" => hex(from));
        let failures = counter!(names::RECEIVED_FAILURES, "From" => hex(from));
        let acks = Acks {
            batches,
            inner,
            from,
            _announcement: announcement,
            received,
            failures,
            entries,
            entries_counted: 0,
            taken: 0,
            acknowledged: 0,
            is_ack_due: false,
            delay: Box::pin(tokio::time::sleep(ACK_DELAY)),
        };
        let mut stopping = self.peers.inner.stopping.subscribe();
        let stopped = async move { drop(stopping.wait_for(|stopping| *stopping).await) };
        Ok(Response::new(Box::pin(acks.take_until(stopped))))
    }
}

/// Receives messages and acknowledges them.
struct Acks {
    batches: Streaming<PeerBatch>,
    inner: Arc<Inner>,
    from: MemberId,
    _announcement: Announcement,
    received: Counter,
    failures: Counter,
    /// The number of entry bytes received, and how many of them have been added to the member's total.
    entries: Received,
    entries_counted: u64,
    /// Message bytes received.
    taken: u64,
    acknowledged: u64,
    is_ack_due: bool,
    /// The acknowledgement timer, started by the first unacknowledged bytes.
    delay: Pin<Box<Sleep>>,
}

impl Acks {
    /// Delivers a batch. Returns whether it must be acknowledged immediately.
    fn receive(&mut self, batch: PeerBatch) -> Result<bool, Status> {
        self.inner.check_removed(self.from)?;
        let bytes: u64 = batch.messages.iter().map(|message| message.len() as u64).sum();
        // Messages are dropped until a replica is attached. Raft recovers from that.
        if let Some(sink) = self.inner.sink() {
            sink.receive_batch(batch.messages);
        }
        self.acknowledge_soon();
        self.count_entries();
        self.taken += bytes;
        self.received.increment(bytes);
        Ok(batch.ack_now || self.taken - self.acknowledged >= ACK_BYTES)
    }

    /// Returns whether entries have arrived since the last call.
    fn count_entries(&mut self) -> bool {
        let new = self.entries.bytes() - self.entries_counted;
        self.entries_counted += new;
        self.inner.appended.add(new);
        new > 0
    }

    fn acknowledge_soon(&mut self) {
        if !std::mem::replace(&mut self.is_ack_due, true) {
            let delay = ACK_DELAY.min(self.inner.config.ack_timeout / 16);
            self.delay.as_mut().reset(Instant::now() + delay);
        }
    }

    fn acknowledge(&mut self) -> PeerAck {
        self.acknowledged = self.taken;
        self.is_ack_due = false;
        PeerAck { received_bytes: self.taken }
    }
}

impl Drop for Acks {
    fn drop(&mut self) {
        let inner = self.inner.clone();
        let from = self.from;
        self.inner.handle.spawn(async move {
            tokio::time::sleep(RECONNECT_MAX).await;
            inner.report_if_disconnected(from);
        });
    }
}

impl Stream for Acks {
    type Item = Result<PeerAck, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Poll::Ready(batch) = self.batches.poll_next_unpin(context) {
            let taken = match batch {
                Some(Ok(batch)) => self.receive(batch),
                Some(Err(status)) => {
                    self.failures.increment(1);
                    Err(status)
                }
                None => return Poll::Ready(None),
            };
            match taken {
                Ok(true) => return Poll::Ready(Some(Ok(self.acknowledge()))),
                Ok(false) => {}
                Err(status) => return Poll::Ready(Some(Err(status))),
            }
        }
        // While a large batch is arriving, repeat the last acknowledgement so that the sender sees progress.
        if self.count_entries() {
            self.acknowledge_soon();
        }
        if !self.is_ack_due {
            return Poll::Pending;
        }
        std::task::ready!(self.delay.as_mut().poll(context));
        Poll::Ready(Some(Ok(self.acknowledge())))
    }
}
