//! Serves one transfer: sends the live keys, in key order unless the reader accepts any order.

use std::time::Duration;

use bytes::Bytes;
use tailwater_api::tail as wire;
use tailwater_api::tail::resync::Reason;
use tailwater_model::{Cursor, MemberId, Source, SourceError};
use tonic::Status;

use super::chunks::{Chunk, MESSAGE_BYTES, Place};
use super::secrets::Needs;
use super::{Hold, Inner, chunks, covers};
use crate::tail::codec::{add_rows, cursor_in, cursor_out, fact_out, range_in, transfer_point_in, transfer_point_out};
use crate::tail::serving::{Gone, Sink, ranges_left};

/// The polling interval and number of polls while waiting for this source to reach the starting cursor of a resumed
/// transfer.
const BEHIND_PAUSE: Duration = Duration::from_millis(50);
const BEHIND_LOOKS: u32 = 40;

pub(super) fn serve(
    inner: &Inner,
    request: wire::TransferRequest,
    will_follow: bool,
    sink: &mut Sink<wire::TransferResponse>,
) -> Result<(), Gone> {
    let source = inner.node.source();
    let hold = inner.log.as_ref().map(|log| Hold::take(log, &inner.config));
    let needs = Needs { cluster_id: request.cluster_id, without_secrets: request.without_secrets };
    let ranges: Vec<_> = request.ranges.into_iter().map(range_in).collect();
    covers(&*source, &ranges).map_err(|status| sink.fail(status))?;
    let resume = request.resume_at.as_ref().map(cursor_in);
    let after = resume.and(Some(request.resume_after).filter(|after| !after.is_empty()));
    let (at, begin) = match resume {
        None => begin(inner, &*source, needs, sink)?,
        Some(at) => (at, resumed(inner, &*source, at, sink)?),
    };
    sink.send(begin)?;
    let mut chunks = chunks::Reader::new(&mut inner.recent.lock(), source.clone(), at);
    // Only a member has a disk, so only a member can send keys in storage order.
    let point = request.point.filter(|_| inner.log.is_some() && ranges.len() <= 1).map(transfer_point_in);
    let mut reached = 0;
    let mut totals = wire::TransferTotals::default();
    for range in ranges_left(&ranges, after.as_ref()) {
        let mut next = Some(point.clone().map_or_else(|| Place::Key(after.clone()), Place::Stored));
        while let Some(place) = next {
            let chunk = chunks.next(&range, &place).map_err(|error| failed(error, sink))?;
            reached = chunk.reached.max(reached);
            next = chunk.next.clone();
            add_rows(&mut totals, &chunk.rows);
            send(&place, Chunk { reached, ..chunk }, sink)?;
            if let Some(hold) = &hold {
                hold.renew();
            }
        }
    }
    let reached = source.transfer_end().0.max(reached);
    if let Some(hold) = hold.filter(|_| will_follow) {
        // Store the hold first, because the reader may start following as soon as it gets the last message.
        inner.holds.leave(MemberId(request.reader_id), at, hold);
    }
    sink.send(wire::TransferResponse { reached, done: true, totals: Some(totals), ..Default::default() })
}

/// Sends the chunk that begins at `place`, using as many messages as needed.
fn send(place: &Place, chunk: Chunk, sink: &mut Sink<wire::TransferResponse>) -> Result<(), Gone> {
    let Chunk { rows, reached, next, .. } = chunk;
    let mut rows = rows.into_iter().peekable();
    loop {
        let mut sent = Vec::<Bytes>::new();
        let mut bytes = 0;
        while let Some(row) = rows.next_if(|_| bytes < MESSAGE_BYTES) {
            bytes += row.len();
            sent.push(row);
        }
        let is_last = rows.peek().is_none();
        // A reader that resumes in the middle of a chunk gets that chunk's rows again.
        let point = match next.as_ref().filter(|_| is_last).unwrap_or(place) {
            Place::Stored(point) => Some(transfer_point_out(point.clone())),
            Place::Key(_) => None,
        };
        sink.send_rows(wire::TransferResponse { rows: sent, reached, point, ..Default::default() }, bytes)?;
        if is_last {
            return Ok(());
        }
    }
}

fn begin(
    inner: &Inner,
    source: &dyn Source,
    needs: Needs,
    sink: &mut Sink<wire::TransferResponse>,
) -> Result<(Cursor, wire::TransferResponse), Gone> {
    let (at, facts) = source.transfer_begin().map_err(|error| failed(error, sink))?;
    let facts = inner.facts_for(needs, facts).iter().map(fact_out).collect();
    let deletes = source.transfer_deletes().as_ref().map(Into::into);
    Ok((at, wire::TransferResponse { at: Some(cursor_out(at)), facts, deletes, ..Default::default() }))
}

/// Checks that this source can resume a transfer. It must have reached the starting cursor, so that no row is older
/// than the cursor, and must still have the log from that point on.
fn resumed(
    inner: &Inner,
    source: &dyn Source,
    at: Cursor,
    sink: &mut Sink<wire::TransferResponse>,
) -> Result<wire::TransferResponse, Gone> {
    for _ in 0..BEHIND_LOOKS {
        let (here, _) = source.transfer_begin().map_err(|error| failed(error, sink))?;
        let merged = inner.log.as_ref().map(|log| log.state().merge_point);
        if here.contradicts(at) || merged.is_some_and(|merged| merged > at.revision) {
            let reason = if here.contradicts(at) { Reason::OtherHistory } else { Reason::Compacted };
            let resync = Some(wire::Resync { reason: reason.into(), history_id: 0 });
            sink.send(wire::TransferResponse { resync, ..Default::default() })?;
            return Err(Gone);
        }
        if here.position >= at.position && source.transfer_end() >= at.revision {
            return Ok(wire::TransferResponse { at: Some(cursor_out(at)), ..Default::default() });
        }
        sink.sleep(BEHIND_PAUSE)?;
    }
    Err(sink.fail(Status::unavailable("this source has not yet reached the revision at which the transfer started")))
}

fn failed(error: SourceError, sink: &mut Sink<wire::TransferResponse>) -> Gone {
    sink.fail(match error {
        SourceError::Unavailable(_) | SourceError::Restart(_) => Status::unavailable(error.to_string()),
        SourceError::Storage(_) => Status::internal(error.to_string()),
    })
}
