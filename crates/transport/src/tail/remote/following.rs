//! The frame stream from a remote source. Every wait can be cancelled, and the next call resumes it.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tailwater_api::grpc::counted;
use tailwater_api::tail as wire;
use tailwater_api::tail::resync::Reason;
use tailwater_api::tail::tail_client::TailClient;
use tailwater_model::{Cursor, Fact, Frame, HeardLeader, HistoryId, MemberId, Position, TailError, Term};
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::{Status, Streaming};
use tower::ServiceExt as _;

use super::reports::Reports;
use super::{Contact, Followed, Shared};
use crate::tail::codec::{ANSWER_BYTES_MAX, HEARTBEAT_MS, PROTOCOL_VERSION, cursor_out, range_out};
use crate::tail::description::NodeReport;
use crate::tail::held_copy::LACKS_WRITES;
use crate::tail::level::announcing_level;
use crate::tail::pieces::Assembly;
use crate::tail::ranking::Departure;
use crate::tail::server::SourceView;
use crate::tail::uplink::{Connected, FRESH_AGE_MAX, Standing};

/// If at least this many bytes arrive within the silence timeout, the source is sending a large message and doesn't
/// count as silent. Pings are much smaller.
const PART_BYTES_MIN: u64 = 1 << 10;
/// A source that was dropped for being silent is retried only after the others. It is then allowed this many silence
/// timeouts to send its first frame, because it may be reading a huge record, or its link may be congested.
const SECOND_TRY_TIMEOUTS: u32 = 8;
/// The number of heartbeats that a reader requests per silence timeout.
const HEARTBEATS_PER_TIMEOUT: u32 = 5;
const SILENT: &str = "the source is not responding";

/// State kept between calls.
#[derive(Default)]
pub(super) struct Following {
    stage: Stage,
    /// The highest term that any source has reported.
    term: Term,
    leader: HeardLeader,
    /// The reader's cursor, and the largest number of bytes of the next frame received on any single stream. Receiving
    /// the same bytes again doesn't count as progress.
    furthest: (Cursor, u64),
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    Opening(Box<Opening>),
    Open(Box<Open>),
}

struct Opening {
    source: Connected,
    cursor: Cursor,
    /// Yields `None` if the source doesn't respond.
    stream: JoinHandle<Option<Result<Streaming<wire::FollowResponse>, Status>>>,
    partial_bytes: Arc<AtomicU64>,
}

impl Drop for Opening {
    fn drop(&mut self) {
        self.stream.abort();
    }
}

struct Open {
    source: Connected,
    stream: Streaming<wire::FollowResponse>,
    assembly: Assembly,
    reports: Reports,
    /// Bytes received on this stream since the last message that ended at a frame boundary.
    partial_bytes: Arc<AtomicU64>,
    silence_max: Duration,
    /// Whether a heartbeat has shown that the source isn't downstream of this node.
    is_accepted: bool,
    /// Whether this source has been published as the one that the reader follows.
    is_published: bool,
    heard: Instant,
    /// The connection's received byte count as of `heard`.
    received: u64,
    /// When the reader last polled, and the connection's received byte count at that time.
    asked: (Instant, u64),
    /// When the source started reporting that it has no leader.
    leaderless: Option<Instant>,
    /// Heartbeats since the last frame. Two in a row mean that the source has nothing more to send.
    quiet: u32,
}

/// The result of reading one message.
enum Told {
    Frames(Vec<Arc<Frame>>),
    /// The source can't resume from the reader's cursor.
    Resync(Reason),
    /// The reader should disconnect from this source, for the given reason.
    Leave(Departure, String),
}

impl Following {
    /// Disconnects from the source if it has sent everything it has and still hasn't reached `position`.
    pub(super) fn leave_if_behind(&mut self, shared: &Shared, position: Position) {
        if let Stage::Open(open) = &self.stage
            && open.quiet >= 2
            && open.assembly.cursor().position < position
        {
            let reason = "it has not reached the position that reads are waiting for";
            shared.uplink.leave(&open.source, Departure::Failed, reason);
            self.stage = Stage::Idle;
        }
    }

    /// Records that the reader has applied everything up to `cursor`, and how much of the next frame has arrived.
    fn note_progress(&mut self, shared: &Shared, cursor: Cursor) {
        let now = Instant::now();
        shared.contact.lock().heard.get_or_insert(now);
        let partial_bytes = match &self.stage {
            Stage::Open(open) => open.partial_bytes.load(Ordering::Relaxed),
            Stage::Idle | Stage::Opening(_) => 0,
        };
        let (before, bytes_before) = self.furthest;
        let mut freshness = shared.freshness.lock();
        freshness.on_applied(cursor.position, now);
        if cursor != before || partial_bytes > bytes_before {
            self.furthest = (cursor, partial_bytes);
            freshness.on_progress(now);
        }
    }

    /// Ends the stream if what the reader has heard about the leader can't be true. The next stream names the leader.
    fn check_leader(&mut self, shared: &Shared, cursor: Cursor) {
        let now = Instant::now();
        let own = shared.freshness.lock().report(now);
        if matches!(self.stage, Stage::Open(_)) && self.leader.must_ask_again(cursor, &own, now) {
            tracing::info!("asking the source of the tail again who the leader is");
            self.term = cursor.term;
            self.stage = Stage::Idle;
        }
    }

    /// Waits for frames after `cursor`.
    pub(super) async fn frames(&mut self, shared: &Shared, cursor: Cursor) -> Result<Vec<Arc<Frame>>, TailError> {
        loop {
            self.note_progress(shared, cursor);
            self.check_leader(shared, cursor);
            match &mut self.stage {
                // A better source was found in the meantime.
                Stage::Open(open) if !shared.uplink.is_current(&open.source) => self.stage = Stage::Idle,
                Stage::Open(open) if open.assembly.cursor() == cursor => {
                    let told = open.next(shared).await;
                    self.term = self.term.max(open.assembly.term());
                    match told {
                        Told::Frames(frames) if frames.is_empty() => {}
                        Told::Frames(frames) => {
                            shared.contact.lock().heard = None;
                            self.leader.on_received(&frames);
                            return Ok(frames);
                        }
                        // A move must not cost a transfer, so the reader returns to the source that it had.
                        Told::Resync(_) if open.source.is_move && !open.source.is_served() => {
                            let reason = "it can't continue at this node's position";
                            shared.uplink.leave(&open.source, Departure::Failed, reason);
                            self.stage = Stage::Idle;
                        }
                        Told::Resync(reason) => {
                            open.source.note_standing(Standing::Behind);
                            self.stage = Stage::Idle;
                            return Err(match reason {
                                Reason::OtherHistory => {
                                    // The new log history may have lower terms.
                                    self.term = Term(0);
                                    TailError::OtherHistory
                                }
                                Reason::Compacted | Reason::Unknown => TailError::Behind(cursor),
                            });
                        }
                        Told::Leave(departure, reason) => {
                            shared.uplink.leave(&open.source, departure, &reason);
                            self.stage = Stage::Idle;
                        }
                    }
                }
                Stage::Opening(opening) if opening.cursor == cursor => {
                    let opened = (&mut opening.stream).await;
                    let source = opening.source.clone();
                    self.stage = match opened {
                        Ok(Some(Ok(stream))) => Stage::Open(Box::new(Open {
                            reports: Reports::new(Instant::now()),
                            partial_bytes: opening.partial_bytes.clone(),
                            silence_max: first_silence_max(shared, &source),
                            asked: (Instant::now(), source.received.bytes()),
                            received: source.received.bytes(),
                            source,
                            stream,
                            assembly: Assembly::new(cursor, shared.config.ranges.is_empty(), self.term),
                            heard: Instant::now(),
                            leaderless: None,
                            quiet: 0,
                            is_accepted: false,
                            is_published: false,
                        })),
                        Ok(None) => {
                            shared.uplink.leave(&source, Departure::Silent, SILENT);
                            Stage::Idle
                        }
                        Ok(Some(Err(status))) => {
                            shared.uplink.leave(&source, Departure::Ended, status.message());
                            Stage::Idle
                        }
                        // We didn't abort the task, so the runtime is shutting down.
                        Err(_) => Stage::Idle,
                    };
                }
                // There is no stream, or the reader has moved to a different cursor.
                _ => {
                    let source = shared.uplink.connected().await;
                    self.stage = Stage::Opening(Box::new(open(shared, source, cursor)));
                }
            }
        }
    }
}

/// Returns the silence timeout that applies until the source's stream is known to work.
fn first_silence_max(shared: &Shared, source: &Connected) -> Duration {
    shared.config.silence_max * if source.was_silent { SECOND_TRY_TIMEOUTS } else { 1 }
}

/// Opens a stream in a separate task, because on a high-latency link this can outlast the timeout of one call.
fn open(shared: &Shared, source: Connected, cursor: Cursor) -> Opening {
    let announced = NodeReport {
        id: shared.config.reader_id,
        ranges: shared.config.ranges.clone(),
        cluster_id: shared.config.cluster_id,
        forwarding_secret: shared.forwarding_secret.clone(),
        ..shared.config.announced.clone()
    };
    let request = wire::FollowRequest {
        protocol_version: PROTOCOL_VERSION,
        reader_id: shared.config.reader_id.0,
        cursor: Some(cursor_out(cursor)),
        ranges: shared.config.ranges.iter().map(range_out).collect(),
        cluster_id: shared.config.cluster_id,
        reader: Some(announced.to_wire()),
        without_secrets: shared.config.without_secrets,
    };
    let mut request = announcing_level(request);
    let heartbeat_ms = u64::try_from((shared.config.silence_max / HEARTBEATS_PER_TIMEOUT).as_millis());
    request.metadata_mut().insert(HEARTBEAT_MS, heartbeat_ms.unwrap_or(u64::MAX).into());
    let partial_bytes = Arc::new(AtomicU64::new(0));
    let silence_max = first_silence_max(shared, &source);
    let bytes = partial_bytes.clone();
    let count = move |response: http::Response<Body>| response.map(|body| counted(body, bytes));
    let mut client =
        TailClient::new(source.channel.clone().map_response(count)).max_decoding_message_size(ANSWER_BYTES_MAX);
    let stream = shared.runtime.handle().spawn(async move {
        let answer = tokio::time::timeout(silence_max, client.follow(request)).await.ok()?;
        Some(answer.map(tonic::Response::into_inner))
    });
    Opening { source, cursor, stream, partial_bytes }
}

impl Open {
    /// Reads the next message. Cancel safe.
    async fn next(&mut self, shared: &Shared) -> Told {
        let now = Instant::now();
        let received = self.source.received.bytes();
        let (asked, received_before) = std::mem::replace(&mut self.asked, (now, received));
        if self.is_accepted && received != received_before {
            shared.contact.lock().heard = Some(now);
        }
        // Time that the reader spent on other work doesn't count as silence.
        if now - asked > self.silence_max / 2 || received - self.received >= PART_BYTES_MIN {
            self.hear();
        }
        let silent_at = tokio::time::Instant::from_std(self.heard + self.silence_max);
        let message = match tokio::time::timeout_at(silent_at, self.stream.message()).await {
            Ok(Ok(Some(message))) => message,
            Ok(Ok(None)) => return Told::Leave(Departure::Ended, "the stream has ended".into()),
            Ok(Err(status)) => {
                // A status has an underlying error only if the connection broke.
                let departure = if status.source().is_some() { Departure::Crashed } else { Departure::Ended };
                return Told::Leave(departure, status.message().to_owned());
            }
            Err(_) if self.source.received.bytes() - self.received >= PART_BYTES_MIN => {
                return Told::Frames(Vec::new());
            }
            Err(_) => return Told::Leave(Departure::Silent, SILENT.into()),
        };
        self.hear();
        self.quiet = if message.frames.is_empty() { self.quiet.saturating_add(1) } else { 0 };
        shared.neighbors.merge(&message.neighbors, self.heard);
        if let Some(resync) = message.resync {
            if shared.copy.refuses(HistoryId(resync.history_id)) {
                return Told::Leave(Departure::Failed, LACKS_WRITES.into());
            }
            return Told::Resync(resync.reason());
        }
        if let Some(reason) = message.heartbeat.and_then(|heartbeat| self.judge(shared, heartbeat)) {
            return Told::Leave(Departure::Failed, reason);
        }
        let before = self.assembly.cursor();
        let is_continued = message.frames.last().is_some_and(|last| last.continued);
        match self.assembly.add(message.frames) {
            Ok(frames) => {
                if !is_continued {
                    self.partial_bytes.store(0, Ordering::Relaxed);
                }
                if self.quiet >= 2 || self.assembly.cursor().revision > before.revision {
                    self.silence_max = shared.config.silence_max;
                    self.source.note_served();
                }
                self.note_leader(&frames);
                Told::Frames(frames)
            }
            Err(error) => {
                tracing::error!(source = self.source.url, %error, "a source sent invalid data");
                Told::Leave(Departure::Failed, error.to_string())
            }
        }
    }

    fn hear(&mut self) {
        self.heard = Instant::now();
        self.received = self.source.received.bytes();
    }

    fn note_leader(&mut self, frames: &[Arc<Frame>]) {
        for fact in frames.iter().flat_map(|frame| &frame.facts) {
            match fact {
                Fact::Leader(None, _) => self.leaderless = self.leaderless.or(Some(Instant::now())),
                Fact::Leader(Some(leader), _) => {
                    self.leaderless = None;
                    self.source.note_leader(*leader);
                }
                _ => {}
            }
        }
    }

    /// Processes a heartbeat. Returns a reason if the reader should disconnect from this source.
    fn judge(&mut self, shared: &Shared, heartbeat: wire::Heartbeat) -> Option<String> {
        let report = self.reports.read(&heartbeat, self.heard);
        let wire::Heartbeat { path, core_age_ms, store_bytes, store_bytes_in_use, quota_bytes, .. } = heartbeat;
        let broken_relay = path.last().filter(|_| heartbeat.has_broken_route).map(|id| MemberId(*id));
        let age = Duration::from_millis(core_age_ms);
        let view = SourceView { path, age, store_bytes: (store_bytes, store_bytes_in_use) };
        if view.path.contains(&shared.config.reader_id.0) {
            return Some("it is downstream of this node".into());
        }
        self.is_accepted = true;
        self.publish(shared, &view);
        let is_old = view.age > shared.config.core_age_max;
        *shared.contact.lock() = Contact { view: Some(view), quota_bytes, broken_relay, heard: Some(self.heard) };
        shared.freshness.lock().on_report(report, self.heard);
        if shared.uplink.has_others() {
            self.source.note_standing(self.standing(shared, is_old));
        }
        None
    }

    /// Tells the node whom it follows, so that its calls take the same route. After a move, this waits until the reader
    /// is sure to stay.
    fn publish(&mut self, shared: &Shared, view: &SourceView) {
        if self.is_published || (self.source.is_move && !self.source.is_served()) {
            return;
        }
        self.is_published = true;
        let Connected { name, url, is_move, .. } = self.source.clone();
        *shared.followed.lock() = view.path.last().map(|id| Followed { id: MemberId(*id), name, url, is_move });
    }

    fn standing(&self, shared: &Shared, is_old: bool) -> Standing {
        let freshness = shared.freshness.lock();
        let is_fresh = freshness.report(self.heard).age.is_some_and(|age| age <= FRESH_AGE_MAX);
        if is_old {
            Standing::Stale("it has had no contact with the cell for too long")
        } else if self.leaderless.is_some_and(|since| since.elapsed() > shared.config.core_age_max) {
            Standing::Stale("it has had no leader for too long")
        } else if freshness.has_stale_source() {
            Standing::Stale("it is not catching up with the leader")
        } else if is_fresh && self.source.is_served() {
            Standing::CaughtUp
        } else {
            Standing::Behind
        }
    }
}
