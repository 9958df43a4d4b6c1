//! Serves one follower: sends the frames after its cursor, and periodic heartbeats.
//!
//! A follower that keeps up is served by an async task, so a write doesn't wake an extra thread. Log reads and large
//! frames are handled on a thread that may block, because the task's own thread also handles raft messages.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tailwater_api::tail as wire;
use tailwater_api::tail::resync::Reason;
use tailwater_model::{Cursor, Frame, KeyRange, Position, Source, TailError, ToldLeader};
use tailwater_plane::ProposeError;
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::hold::Hold;
use super::secrets::Needs;
use super::{Inner, covers};
use crate::tail::codec::{cursor_out, fact_out, sealed};
use crate::tail::metrics;
use crate::tail::own_node::Answering;
use crate::tail::pieces::{PIECE_BYTES, Pieces};
use crate::tail::serving::{Gone, Sink, behind, bytes_of};
use crate::tail::topology::Reader;

/// Frames with at most this many events and bytes are encoded in the async task.
const SMALL_EVENTS_MAX: usize = 256;
const SMALL_BYTES_MAX: usize = 256 << 10;

type Frames = Vec<Arc<Frame>>;

/// The parameters of a reader's request.
pub(super) struct Wanted {
    pub(super) cursor: Cursor,
    pub(super) ranges: Vec<KeyRange>,
    pub(super) needs: Needs,
    pub(super) heartbeat_interval: Duration,
}

/// One follower's stream.
pub(super) struct Follower {
    inner: Arc<Inner>,
    reader: Reader,
    source: Arc<dyn Source>,
    /// The reader's request. Its cursor advances as frames are sent.
    wanted: Wanted,
    hold: Option<Hold>,
    /// The source's position when the stream began.
    newest: Position,
    /// Whether this source is behind the reader, which can happen while a restarted member replays its log. The reader
    /// misses everything that the source publishes until the source has overtaken it.
    is_behind: bool,
    /// The question to the leader while this source is behind the reader.
    barrier: Answering<Position, ProposeError>,
    told: ToldLeader,
    /// Fires when the next heartbeat is due.
    heartbeat: Pin<Box<Sleep>>,
    sent_bytes: ::metrics::Counter,
    /// Declared last, so that the stream still counts as open until the source has been released.
    sink: Sink<wire::FollowResponse>,
}

impl Follower {
    pub(super) fn new(inner: Arc<Inner>, reader: Reader, wanted: Wanted, sink: Sink<wire::FollowResponse>) -> Self {
        let id = format!("{:x}", reader.id().0);
        tracing::info!(reader = id, revision = wanted.cursor.revision.0, "serving the tail to a reader");
        Self {
            source: inner.node.source(),
            hold: inner.holds.take(reader.id(), wanted.cursor),
            newest: Position(0),
            is_behind: false,
            barrier: None,
            told: ToldLeader::default(),
            heartbeat: Box::pin(tokio::time::sleep(wanted.heartbeat_interval)),
            sent_bytes: ::metrics::counter!(metrics::SENT_BYTES, "kind" => "follow"),
            inner,
            reader,
            wanted,
            sink,
        }
    }

    /// Runs until the reader disconnects or can no longer be served.
    pub(super) async fn serve(mut self) -> Result<(), Gone> {
        if let Err(status) = covers(&*self.source, &self.wanted.ranges) {
            return self.end(Err(status)).await;
        }
        // Fail early on a relay that has no state yet, rather than keep the reader waiting.
        self.newest = self.greet().await?;
        self.is_behind = self.newest < self.wanted.cursor.position;
        if self.is_behind {
            self.barrier = self.inner.node.barrier();
        }
        loop {
            if self.is_ahead_of_leader() {
                return self.end(Ok(resync(Reason::OtherHistory))).await;
            }
            // Once the reader has reached `newest`, the remaining frames are in memory, so the hold is no longer
            // needed.
            self.hold.take_if(|_| self.wanted.cursor.position >= self.newest);
            if let Some(hold) = &self.hold {
                hold.renew();
            }
            // Wait for buffer space first, so that no frames are loaded for a stalled reader.
            drop(self.sink.room().await?);
            match self.frames_in_memory().await {
                Some(frames) if is_small(&frames) => self.send_frames(frames).await?,
                frames => {
                    let sending = tokio::task::spawn_blocking(move || self.send_blocking(frames));
                    self = sending.await.map_err(|_| Gone)??;
                }
            }
        }
    }

    /// Whether the leader has confirmed that it lacks the reader's last entry, so the members' disks were rolled back.
    /// Terms don't show that yet if the new leader's clock is no later than the old one's.
    fn is_ahead_of_leader(&mut self) -> bool {
        self.barrier.take_if(|_| !self.is_behind);
        let Some(answer) = self.barrier.as_mut().and_then(|barrier| barrier.now_or_never()) else { return false };
        self.barrier = if answer.is_err() { self.inner.node.barrier() } else { None };
        answer.is_ok_and(|confirmed| (self.newest..self.wanted.cursor.position).contains(&confirmed))
    }

    /// Waits for frames, or until a heartbeat is due. Returns `None` if the source can't serve from memory.
    async fn frames_in_memory(&mut self) -> Option<Frames> {
        tokio::select! {
            biased;
            frames = poll_fn(|cx| self.source.poll_follow(self.wanted.cursor, PIECE_BYTES, cx)) => frames,
            () = &mut self.heartbeat => Some(Vec::new()),
            () = self.sink.ended() => Some(Vec::new()),
        }
    }

    /// Sends `frames`. If there are none, reads the next frames and sends those. May block.
    fn send_blocking(mut self, frames: Option<Frames>) -> Result<Self, Gone> {
        let Wanted { cursor, heartbeat_interval, .. } = self.wanted;
        let frames = frames.map_or_else(|| self.source.follow(cursor, PIECE_BYTES, heartbeat_interval), Ok);
        Handle::current().block_on(async {
            match frames {
                Ok(frames) => self.send_frames(frames).await,
                Err(TailError::Behind(_)) => self.end(Ok(resync(Reason::Compacted))).await,
                Err(TailError::OtherHistory) => self.end(Ok(resync(Reason::OtherHistory))).await,
                Err(TailError::Closed) => {
                    self.end(Err(Status::unavailable("the source closed its stream of changes"))).await
                }
                Err(error @ TailError::Storage(_)) => self.end(Err(Status::internal(error.to_string()))).await,
            }
        })?;
        Ok(self)
    }

    /// Sends frames, or a heartbeat if there are none.
    async fn send_frames(&mut self, frames: Frames) -> Result<(), Gone> {
        let Wanted { cursor, needs, heartbeat_interval, .. } = self.wanted;
        let now = Instant::now();
        // A busy stream needs heartbeats too, because frames don't carry the time since the last contact with the cell.
        // A heartbeat that is nearly due is sent with the frames, which saves a message.
        let is_due = frames.is_empty() || now + heartbeat_interval / 2 >= self.heartbeat.deadline();
        if is_due {
            self.heartbeat.as_mut().reset(now + heartbeat_interval);
        }
        if frames.is_empty() {
            return self.send_heartbeat().await;
        }
        let frames = self.inner.frames_for(needs, frames);
        let may_jump = self.source.has_jumps();
        for (index, mut frames) in Pieces::new(&frames, &self.wanted.ranges, PIECE_BYTES).enumerate() {
            for frame in &mut frames {
                frame.may_jump = may_jump;
                self.sent_bytes.increment(bytes_of(&frame.rows) as u64);
            }
            // Add a heartbeat to every piece after the first. A huge record takes seconds to send, and the reader must
            // not conclude that the stream is dead in the meantime.
            let heartbeat = (is_due || index > 0).then(|| view(&self.inner, cursor));
            let neighbors = if heartbeat.is_some() { new_neighbors(&self.inner) } else { Vec::new() };
            self.sink.room().await?.send(Ok(wire::FollowResponse { frames, heartbeat, resync: None, neighbors }));
        }
        self.wanted.cursor = behind(cursor, &frames);
        self.reader.reached(self.wanted.cursor);
        self.told.on_sent(&frames);
        if std::mem::take(&mut self.is_behind) {
            self.greet().await?;
        } else if is_due && let Some(frame) = self.leader_correction() {
            self.sink.room().await?.send(Ok(wire::FollowResponse { frames: vec![frame], ..Default::default() }));
        }
        Ok(())
    }

    /// Sends a heartbeat. The message also names the leader, unless the reader has been told.
    async fn send_heartbeat(&mut self) -> Result<(), Gone> {
        let frames = self.leader_correction().into_iter().collect();
        let heartbeat = Some(view(&self.inner, self.wanted.cursor));
        let neighbors = new_neighbors(&self.inner);
        self.sink.room().await?.send(Ok(wire::FollowResponse { frames, heartbeat, resync: None, neighbors }));
        Ok(())
    }

    /// Returns a frame that names the leader, if the reader was last told something else, or nothing yet. The reader's
    /// view may come from another source, and this one may record a leader at a position that the reader has passed.
    fn leader_correction(&mut self) -> Option<wire::Frame> {
        let Frame { position, term, revision, facts, .. } =
            self.told.take_correction(&*self.source, self.wanted.cursor)?;
        let facts = facts.iter().map(fact_out).collect();
        Some(sealed(wire::Frame {
            position: position.0,
            term: term.0,
            revision: revision.0,
            facts,
            ..Default::default()
        }))
    }

    /// Sends a heartbeat if the reader can be served, and returns the source's position. That is the first message, and
    /// is repeated once a lagging source has caught up with the reader.
    async fn greet(&mut self) -> Result<Position, Gone> {
        let begin = self.source.transfer_begin().map_err(|error| Status::unavailable(error.to_string()));
        match begin {
            Ok((at, _)) if at.history != self.wanted.cursor.history => {
                let other = wire::Resync { reason: Reason::OtherHistory.into(), history_id: at.history.0 };
                self.end(Ok(wire::FollowResponse { resync: Some(other), ..Default::default() })).await.and(Err(Gone))
            }
            Ok((at, _)) => self.send_heartbeat().await.map(|()| at.position),
            Err(status) => self.end(Err(status)).await.and(Err(Gone)),
        }
    }

    /// Sends the last message. Always returns an error, so that the stream ends.
    async fn end(&mut self, last: Result<wire::FollowResponse, Status>) -> Result<(), Gone> {
        self.sink.room().await?.send(last);
        Err(Gone)
    }
}

fn is_small(frames: &[Arc<Frame>]) -> bool {
    let events: usize = frames.iter().map(|frame| frame.events.len()).sum();
    events <= SMALL_EVENTS_MAX && frames.iter().map(|frame| frame.memory_bytes()).sum::<usize>() <= SMALL_BYTES_MAX
}

fn new_neighbors(inner: &Inner) -> Vec<wire::Neighbor> {
    inner.node.neighbors().map(|known| known.news(Instant::now().into_std())).unwrap_or_default()
}

fn view(inner: &Inner, cursor: Cursor) -> wire::Heartbeat {
    let view = inner.node.source_view();
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let freshness = inner.node.freshness().map(|report| wire::Freshness {
        position: report.position.0,
        age_ms: report.age.map(milliseconds),
        committed: report.committed.0,
        stalled_ms: milliseconds(report.stalled),
        is_leaderless: report.is_leaderless,
        clock_ms: milliseconds(inner.started.elapsed()),
    });
    wire::Heartbeat {
        reached: Some(cursor_out(cursor)),
        path: view.path,
        core_age_ms: milliseconds(view.age),
        store_bytes: view.store_bytes.0,
        store_bytes_in_use: view.store_bytes.1,
        quota_bytes: inner.node.quota_bytes(),
        freshness,
        has_broken_route: inner.node.route().is_some_and(|route| route.is_broken),
    }
}

fn resync(reason: Reason) -> wire::FollowResponse {
    wire::FollowResponse { resync: Some(wire::Resync { reason: reason.into(), history_id: 0 }), ..Default::default() }
}
