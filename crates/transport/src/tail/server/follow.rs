//! Serves one follower: sends the frames after its cursor, and periodic heartbeats.

use std::time::{Duration, Instant};

use tailwater_api::tail as wire;
use tailwater_api::tail::resync::Reason;
use tailwater_model::{Cursor, Fact, KeyRange, TailError};
use tonic::Status;

use super::secrets::Needs;
use super::{Inner, covers};
use crate::tail::codec::{cursor_out, fact_out, sealed};
use crate::tail::pieces::{PIECE_BYTES, Pieces};
use crate::tail::serving::{Gone, Sink, behind, bytes_of};
use crate::tail::topology::Reader;

/// Runs until the reader disconnects or can no longer be served.
pub(super) fn serve(
    inner: &Inner,
    reader: &Reader,
    mut cursor: Cursor,
    (ranges, needs): (Vec<KeyRange>, Needs),
    sink: &mut Sink<wire::FollowResponse>,
) -> Result<(), Gone> {
    let source = (inner.source)();
    let mut hold = inner.holds.take(cursor);
    let id = format!("{:x}", reader.id().0);
    tracing::info!(reader = id, revision = cursor.revision.0, "serving the tail to a reader");
    covers(&*source, &ranges).map_err(|status| sink.fail(status))?;
    // Fail early on a relay that has no state yet, rather than keep the reader waiting.
    let begin = source.transfer_begin().map_err(|error| sink.fail(Status::unavailable(error.to_string())))?;
    let newest = begin.0.position;
    // A restarted member replays its log, so its readers may be ahead of it. They miss everything that it publishes
    // until it has overtaken them.
    let mut is_behind = newest < cursor.position;
    sink.send(greeting(inner, begin, cursor))?;
    let mut heartbeat = Instant::now();
    loop {
        // Later frames are in memory, so the hold is no longer needed.
        hold.take_if(|_| cursor.position >= newest);
        if let Some(hold) = &hold {
            hold.renew();
        }
        // Wait for room first, so that nothing is read for a stalled reader.
        sink.ready()?;
        let frames = match source.follow(cursor, PIECE_BYTES, inner.config.heartbeat_interval) {
            Ok(frames) => frames,
            Err(TailError::Behind(_)) => return resync(Reason::Compacted, sink),
            Err(TailError::OtherHistory) => return resync(Reason::OtherHistory, sink),
            Err(TailError::Closed) => return Err(sink.fail(Status::unavailable("the tail has ended"))),
            Err(error @ TailError::Storage(_)) => return Err(sink.fail(Status::internal(error.to_string()))),
        };
        let frames = inner.frames_for(needs, frames);
        let may_jump = source.has_jumps();
        for (index, mut frames) in Pieces::new(&frames, &ranges, PIECE_BYTES).enumerate() {
            frames.iter_mut().for_each(|frame| frame.may_jump = may_jump);
            // A huge record takes seconds to send, and the reader must not consider its tail dead meanwhile.
            let heartbeat = (index > 0).then(|| word(inner, cursor));
            let bytes = frames.iter().map(|frame| bytes_of(&frame.rows)).sum();
            sink.send_rows(wire::FollowResponse { frames, heartbeat, resync: None }, bytes)?;
        }
        cursor = behind(cursor, &frames);
        reader.reached(cursor);
        if is_behind && !frames.is_empty() {
            is_behind = false;
            let now = source.transfer_begin().map_err(|error| sink.fail(Status::unavailable(error.to_string())))?;
            sink.send(greeting(inner, now, cursor))?;
        }
        // Send heartbeats on a busy stream too, because frames don't carry the time since the last contact with the
        // cell.
        if frames.is_empty() || heartbeat.elapsed() >= inner.config.heartbeat_interval {
            heartbeat = Instant::now();
            let heartbeat = Some(word(inner, cursor));
            sink.send(wire::FollowResponse { heartbeat, ..Default::default() })?;
        }
    }
}

/// Builds the first message to a reader, with a heartbeat and the leader known to this source. The message is sent
/// again once a lagging source has caught up with the reader. It names the leader because the reader's view may come
/// from another source, and this source may have recorded the leader at a position that the reader has already passed.
fn greeting(inner: &Inner, (at, facts): (Cursor, Vec<Fact>), cursor: Cursor) -> wire::FollowResponse {
    let facts = if at.history == cursor.history { facts } else { Vec::new() };
    let facts: Vec<_> = facts.iter().filter(|fact| matches!(fact, Fact::Leader(..))).map(fact_out).collect();
    let Cursor { position, term, revision, .. } = cursor;
    let frame = wire::Frame { position: position.0, term: term.0, revision: revision.0, facts, ..Default::default() };
    let frames = if frame.facts.is_empty() { Vec::new() } else { vec![sealed(frame)] };
    wire::FollowResponse { frames, heartbeat: Some(word(inner, cursor)), resync: None }
}

fn word(inner: &Inner, cursor: Cursor) -> wire::Heartbeat {
    let word = (inner.word)();
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let freshness = inner.freshness.get().map(|report| report()).map(|report| wire::Freshness {
        position: report.position.0,
        age_ms: report.age.map(milliseconds),
        committed: report.committed.0,
        stalled_ms: milliseconds(report.stalled),
        is_leaderless: report.is_leaderless,
        clock_ms: milliseconds(inner.started.elapsed()),
    });
    wire::Heartbeat {
        reached: Some(cursor_out(cursor)),
        path: word.path,
        core_age_ms: milliseconds(word.age),
        store_bytes: word.store_bytes.0,
        store_bytes_in_use: word.store_bytes.1,
        freshness,
    }
}

fn resync(reason: Reason, sink: &mut Sink<wire::FollowResponse>) -> Result<(), Gone> {
    let resync = Some(wire::Resync { reason: reason.into() });
    sink.send(wire::FollowResponse { resync, ..Default::default() })
}
