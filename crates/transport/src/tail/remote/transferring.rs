//! A state transfer from remote sources. If a stream breaks, the transfer resumes where it left off, from any source.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::tail as wire;
use tailwater_api::tail::resync::Reason;
use tailwater_model::{
    Cursor, DeleteSummary, EventKind, Fact, KeyRange, LiveChunk, Revision, SourceError, TransferPoint,
};
use tonic::metadata::MetadataValue;
use tonic::{Code, Streaming};

use super::Shared;
use crate::tail::codec::{
    COPY_ONLY, CodecError, PROTOCOL_VERSION, READER, add_rows, cursor_in, cursor_out, event_in, fact_in, range_out,
    transfer_point_in, transfer_point_out,
};
use crate::tail::held_copy::LACKS_WRITES;
use crate::tail::level::announcing_level;
use crate::tail::metrics;
use crate::tail::ranking::Departure;
use crate::tail::serving::{bytes_of, is_next_row};
use crate::tail::uplink::Connected;
use crate::{Backoff, NodeReport};

/// Timeout for one call. Returning periodically lets the caller decide whether to keep waiting.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Size limit for the reader's description. A larger one might exceed the header size limit.
const READER_BYTES_MAX: usize = 4 << 10;
/// The first and the longest pause after a source has refused a transfer.
const REFUSED_PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// State kept between calls.
#[derive(Default)]
pub(super) struct Transferring {
    stream: Option<Stream>,
    /// The transfer's starting cursor, once the transfer has started.
    begin: Option<Cursor>,
    /// The highest revision that any source had reached when it sent rows.
    reached: Revision,
    /// Progress within the current range, for a reader that accepts keys in any order.
    point: TransferPoint,
    /// The delete summary from the first message, until the reader takes it.
    pub(super) deletes: Option<DeleteSummary>,
    /// Set while sources refuse the transfer.
    refusals: Option<Refusals>,
}

struct Refusals {
    backoff: Backoff,
    retry_at: Instant,
}

impl Refusals {
    fn add(refusals: &mut Option<Self>) {
        let now = Instant::now();
        let first = || Self { backoff: Backoff::new(REFUSED_PAUSES.0, REFUSED_PAUSES.1), retry_at: now };
        let refusals = refusals.get_or_insert_with(first);
        refusals.retry_at = now + refusals.backoff.jittered_pause();
    }

    /// Waits for the next attempt, but no longer than one call may take.
    async fn wait(&self) -> Result<(), SourceError> {
        let waited = tokio::time::timeout(CALL_TIMEOUT, tokio::time::sleep_until(self.retry_at.into())).await;
        waited.map_err(|_| unavailable("waiting until a source has room for another transfer"))
    }
}

struct Stream {
    source: Connected,
    /// The requested range.
    range: KeyRange,
    messages: Streaming<wire::TransferResponse>,
    /// The last key returned to the caller.
    last: Option<Bytes>,
    /// If the source sends keys in order, the next row's key must be greater than this one.
    follows: Option<Bytes>,
    totals: wire::TransferTotals,
    heard: Instant,
}

impl Stream {
    /// Checks and decodes the rows of one message.
    fn events(&mut self, message: &mut wire::TransferResponse) -> Result<LiveChunk, CodecError> {
        add_rows(&mut self.totals, &message.rows);
        if let Some(sent) = message.totals.filter(|sent| *sent != self.totals) {
            return Err(CodecError::Order(format!(
                "the transfer ended with {:?}, but the source sent {sent:?}",
                self.totals
            )));
        }
        let mut chunk = LiveChunk::default();
        for (at, row) in std::mem::take(&mut message.rows).into_iter().enumerate() {
            let event = event_in(at, row)?;
            let last = chunk.events.last().map(|last| last.key()).or(self.follows.as_deref());
            let is_next =
                if message.point.is_some() { event.kind() == EventKind::Put } else { is_next_row(&event, last) };
            if !is_next || !self.range.contains(event.key()) {
                return Err(CodecError::Order(format!("live key {}", event.key().escape_ascii())));
            }
            chunk.events.push(Arc::new(event));
        }
        if let Some(last) = chunk.events.last() {
            self.last = Some(Bytes::copy_from_slice(last.key()));
            self.follows.clone_from(&self.last);
        }
        Ok(chunk)
    }
}

fn unavailable(reason: impl ToString) -> SourceError {
    SourceError::Unavailable(reason.to_string())
}

impl Transferring {
    pub(super) fn reached(&self) -> Revision {
        self.reached
    }

    /// Starts a new transfer and discards any previous one.
    pub(super) async fn begin(&mut self, shared: &Shared) -> Result<(Cursor, Vec<Fact>), SourceError> {
        if self.begin.is_some() {
            shared.donors.lock().take();
        }
        *self = Self { refusals: self.refusals.take(), ..Self::default() };
        shared.transferred_rows.store(0, Ordering::Relaxed);
        shared.transferred_bytes.store(0, Ordering::Relaxed);
        note(shared);
        // The reader usually requests this range first.
        let range = shared.config.ranges.first().cloned().unwrap_or_else(KeyRange::all);
        let (stream, first) = open(shared, None, &range, None, &self.point, &mut self.refusals).await?;
        let at = first.at.as_ref().map(cursor_in).ok_or_else(|| broken(shared, &stream, CodecError::Missing("at")))?;
        if shared.copy.refuses(at.history) {
            return Err(left(shared, &stream, LACKS_WRITES));
        }
        let facts: Result<Vec<Fact>, _> = first.facts.into_iter().map(fact_in).collect();
        let facts = facts.map_err(|error| broken(shared, &stream, error))?;
        self.stream = Some(stream);
        self.begin = Some(at);
        self.reached = at.revision;
        self.deletes = first.deletes.map(Into::into);
        Ok((at, facts))
    }

    /// Returns the rows of `range` that follow the key `after`, which is the last key that the caller received.
    pub(super) async fn chunk(
        &mut self,
        shared: &Shared,
        range: &KeyRange,
        after: Option<&Bytes>,
    ) -> Result<LiveChunk, SourceError> {
        let begin = self.begin.ok_or_else(|| SourceError::Restart("no transfer has begun".into()))?;
        // Take the stream out, so that it isn't reused after a failure.
        let goes_on = |stream: &Stream| stream.range == *range && stream.last.as_ref() == after;
        let mut stream = match self.stream.take().filter(goes_on) {
            Some(stream) => stream,
            None => {
                if after.is_none() {
                    self.point = TransferPoint::default();
                }
                open(shared, Some(begin), range, after, &self.point, &mut self.refusals).await?.0
            }
        };
        loop {
            let before = stream.source.received.bytes();
            let message = tokio::time::timeout(CALL_TIMEOUT, stream.messages.message()).await;
            if stream.source.received.has_progressed(before, CALL_TIMEOUT) {
                stream.heard = Instant::now();
            }
            let mut message = match message {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None)) => return Err(left(shared, &stream, "the transfer was interrupted")),
                Ok(Err(status)) => return Err(left(shared, &stream, status.message())),
                Err(_) if stream.heard.elapsed() < shared.config.bulk_silence_max => {
                    self.stream = Some(stream);
                    return Err(unavailable("still waiting for the source to send its keys"));
                }
                Err(_) => return Err(left(shared, &stream, "the source is not responding")),
            };
            stream.heard = Instant::now();
            self.reached = self.reached.max(Revision(message.reached));
            count(shared, &message.rows);
            grow_heap(bytes_of(&message.rows));
            let mut chunk = stream.events(&mut message).map_err(|error| broken(shared, &stream, error))?;
            if message.done {
                return Ok(chunk);
            }
            let by_key = || stream.follows.clone().map(|key| TransferPoint::after_key(begin.revision, key));
            self.point = message.point.map(transfer_point_in).or_else(by_key).unwrap_or_default();
            if !chunk.events.is_empty() {
                chunk.resume_after.clone_from(&stream.last);
                self.stream = Some(stream);
                return Ok(chunk);
            }
        }
    }
}

/// Grows the heap in advance. Otherwise glibc grows a thread's heap with one system call per page, unless the heap was
/// previously larger. Those calls accounted for a sixth of a new fanout's startup time.
fn grow_heap(bytes: usize) {
    // glibc allocates larger blocks with `mmap`, so they wouldn't grow the heap.
    const BLOCK_BYTES: usize = 120 << 10;
    std::hint::black_box((0..=bytes / BLOCK_BYTES).map(|_| Vec::<u8>::with_capacity(BLOCK_BYTES)).collect::<Vec<_>>());
}

/// Counts received rows.
fn count(shared: &Shared, rows: &[Bytes]) {
    let bytes = bytes_of(rows);
    shared.transferred_rows.fetch_add(rows.len() as u64, Ordering::Relaxed);
    shared.transferred_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    note(shared);
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; 2^53 is beyond what they show")]
fn note(shared: &Shared) {
    ::metrics::gauge!(metrics::TRANSFERRED_ROWS).set(shared.transferred_rows.load(Ordering::Relaxed) as f64);
    ::metrics::gauge!(metrics::TRANSFERRED_BYTES).set(shared.transferred_bytes.load(Ordering::Relaxed) as f64);
}

/// Opens a stream and reads its first message.
async fn open(
    shared: &Shared,
    resume_at: Option<Cursor>,
    range: &KeyRange,
    after: Option<&Bytes>,
    point: &TransferPoint,
    refusals: &mut Option<Refusals>,
) -> Result<(Stream, wire::TransferResponse), SourceError> {
    if let Some(refusals) = refusals {
        refusals.wait().await?;
    }
    let point = shared.takes_any_order.then_some(point);
    let follows = point.map_or(after, |point| point.key(resume_at.unwrap_or_default().revision)).cloned();
    let donors = shared.donors.lock().clone();
    let uplink = donors.as_deref().unwrap_or(&shared.uplink);
    let Some(mut source) = uplink.connected_within(CALL_TIMEOUT).await else {
        shared.donors.lock().take();
        return Err(unavailable("no source can be reached"));
    };
    tracing::info!(source = source.url, "copying the state");
    let request = wire::TransferRequest {
        protocol_version: PROTOCOL_VERSION,
        reader_id: shared.config.reader_id.0,
        // Use an empty list to request all keys, which also works with a source that doesn't support ranges.
        ranges: Some(range).filter(|range| **range != KeyRange::all()).map(range_out).into_iter().collect(),
        resume_at: resume_at.map(cursor_out),
        resume_after: follows.clone().unwrap_or_default(),
        point: point.cloned().map(transfer_point_out),
        cluster_id: shared.config.cluster_id,
        without_secrets: shared.config.without_secrets,
    };
    let mut request = announcing_level(request);
    // Omit the `gateway` role, so that no gateway treats this node as a replica yet.
    let NodeReport { name, client_urls, .. } = shared.config.announced.clone();
    let reader = NodeReport {
        id: shared.config.reader_id,
        name,
        client_urls,
        roles: vec!["fanout".into()],
        ..Default::default()
    };
    if let Some(reader) = Some(reader.to_wire().encode_to_vec()).filter(|it| it.len() <= READER_BYTES_MAX) {
        request.metadata_mut().insert_bin(READER, MetadataValue::from_bytes(&reader));
    }
    // Only the source that this reader is going to follow should keep the log for it.
    if donors.is_some() && shared.uplink.connected_within(CALL_TIMEOUT).await.is_none_or(|it| it.url != source.url) {
        request.metadata_mut().insert(COPY_ONLY, MetadataValue::from_static("true"));
    }
    let opening = async {
        let mut messages = source.client.transfer(request).await?.into_inner();
        let first = messages.message().await?;
        Ok::<_, tonic::Status>((messages, first))
    };
    // The first message holds all users and roles, so it can be large.
    let opened = source.received.wait(shared.config.silence_max, opening).await;
    let (messages, first) = match opened {
        Some(Ok((messages, Some(first)))) => (messages, first),
        Some(Ok((_, None))) => {
            return Err(left_source(shared, &source, "the source ended the transfer before sending any data"));
        }
        Some(Err(status)) if status.code() == Code::ResourceExhausted => {
            Refusals::add(refusals);
            uplink.leave(&source, Departure::Refused, status.message());
            return Err(unavailable(status.message()));
        }
        Some(Err(status)) => return Err(left_source(shared, &source, status.message())),
        None => return Err(left_source(shared, &source, "the source is not responding")),
    };
    *refusals = None;
    if let Some(resync) = first.resync {
        return Err(SourceError::Restart(match resync.reason() {
            Reason::OtherHistory => "the source's history differs from this node's".into(),
            Reason::Compacted | Reason::Unknown => {
                "the source has compacted the revision at which the transfer started".into()
            }
        }));
    }
    let range = range.clone();
    let last = after.cloned();
    let totals = wire::TransferTotals::default();
    Ok((Stream { source, range, messages, last, follows, totals, heard: Instant::now() }, first))
}

fn left(shared: &Shared, stream: &Stream, reason: &str) -> SourceError {
    left_source(shared, &stream.source, reason)
}

fn left_source(shared: &Shared, source: &Connected, reason: &str) -> SourceError {
    shared.donors.lock().take().as_deref().unwrap_or(&shared.uplink).leave(source, Departure::Ended, reason);
    unavailable(reason)
}

fn broken(shared: &Shared, stream: &Stream, error: CodecError) -> SourceError {
    tracing::error!(source = stream.source.url, %error, "a source sent invalid data");
    left(shared, stream, &error.to_string())
}
