//! Serves one transfer: sends the live keys in key order.

use std::time::Duration;

use tailwater_api::tail as wire;
use tailwater_api::tail::resync::Reason;
use tailwater_model::{Cursor, Source, SourceError};
use tonic::Status;

use super::secrets::Needs;
use super::{Hold, Inner, chunks, covers};
use crate::tail::codec::{cursor_in, cursor_out, fact_out, range_in};
use crate::tail::serving::{Gone, Sink, ranges_left};

/// Interval and number of checks while waiting for this source to reach the starting cursor of a resumed transfer.
const BEHIND_PAUSE: Duration = Duration::from_millis(50);
const BEHIND_LOOKS: u32 = 40;

pub(super) fn serve(
    inner: &Inner,
    request: wire::TransferRequest,
    will_follow: bool,
    sink: &mut Sink<wire::TransferResponse>,
) -> Result<(), Gone> {
    let source = (inner.source)();
    let hold = inner.log.as_ref().map(|log| Hold::take(log, &inner.config));
    let needs = Needs { cluster_id: request.cluster_id, without_secrets: request.without_secrets };
    let ranges: Vec<_> = request.ranges.into_iter().map(range_in).collect();
    covers(&*source, &ranges).map_err(|status| sink.fail(status))?;
    let resume = request.resume_at.as_ref().map(cursor_in);
    let mut after = resume.and(Some(request.resume_after).filter(|after| !after.is_empty()));
    let (at, begin) = match resume {
        None => begin(inner, &*source, needs, sink)?,
        Some(at) => (at, resumed(inner, &*source, at, sink)?),
    };
    sink.send(begin)?;
    let mut chunks = chunks::Reader::new(&mut inner.recent.lock(), source.clone(), at);
    let mut reached = 0;
    for range in ranges_left(&ranges, after.as_ref()) {
        loop {
            let chunks::Chunk { rows, bytes, reached: seen, last, resume_after } =
                chunks.next(&range, after.as_ref()).map_err(|error| failed(error, sink))?;
            reached = seen.max(reached);
            sink.send_rows(wire::TransferResponse { rows, reached, ..Default::default() }, bytes)?;
            if let Some(hold) = &hold {
                hold.renew();
            }
            after = last.or(after);
            match resume_after {
                Some(resume_after) => after = Some(resume_after),
                None => break,
            }
        }
    }
    let reached = source.transfer_end().0.max(reached);
    if let Some(hold) = hold.filter(|_| will_follow) {
        // Store the hold first, because the reader may start following as soon as it gets the last message.
        inner.holds.leave(at, hold);
    }
    sink.send(wire::TransferResponse { reached, done: true, ..Default::default() })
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

/// Checks that a transfer can be resumed here. This source must have reached the starting cursor, so that no row is
/// older than the cursor, and must still have the log from that point on.
fn resumed(
    inner: &Inner,
    source: &dyn Source,
    at: Cursor,
    sink: &mut Sink<wire::TransferResponse>,
) -> Result<wire::TransferResponse, Gone> {
    for _ in 0..BEHIND_LOOKS {
        let (here, _) = source.transfer_begin().map_err(|error| failed(error, sink))?;
        let folded = inner.log.as_ref().map(|log| log.state().fold_point);
        if here.contradicts(at) || folded.is_some_and(|folded| folded > at.revision) {
            let reason = if here.contradicts(at) { Reason::OtherHistory } else { Reason::Compacted };
            let resync = Some(wire::Resync { reason: reason.into() });
            sink.send(wire::TransferResponse { resync, ..Default::default() })?;
            return Err(Gone);
        }
        if here.position >= at.position && source.transfer_end() >= at.revision {
            return Ok(wire::TransferResponse { at: Some(cursor_out(at)), ..Default::default() });
        }
        sink.sleep(BEHIND_PAUSE)?;
    }
    Err(sink.fail(Status::unavailable("this source is behind where the transfer began")))
}

fn failed(error: SourceError, sink: &mut Sink<wire::TransferResponse>) -> Gone {
    sink.fail(match error {
        SourceError::Unavailable(_) | SourceError::Restart(_) => Status::unavailable(error.to_string()),
        SourceError::Storage(_) => Status::internal(error.to_string()),
    })
}
