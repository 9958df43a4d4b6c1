//! Serves a copy of this member's state. Sends the `base` column family (the keys that are live at the merge point),
//! then the log after that point, and finally the state machine's own rows.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_api::tail as wire;
use tailwater_eventlog::{CopyError, CopyPoint, CopyStep, EventLog, LogState};
use tailwater_model::{Event, HistoryId, Position, Revision};
use tonic::Status;

use super::{Hold, Inner};
use crate::tail::codec::{numbers_out, point_in, point_out};
use crate::tail::pieces::PIECE_BYTES;
use crate::tail::serving::{Gone, Sink, bytes_of};

/// Polling interval for new log rows once the copy has caught up.
const LOG_PAUSE: Duration = Duration::from_millis(20);
/// The copy fails if this source has not reached the requested position and applies nothing for this long.
const BEHIND_MAX: Duration = Duration::from_secs(5);
/// Interval between keepalive messages to a waiting reader.
const WORD_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn serve(
    inner: &Inner,
    log: &EventLog,
    request: &wire::CopyRequest,
    sink: &mut Sink<wire::CopyResponse>,
) -> Result<(), Gone> {
    let hold = Hold::take(log, &inner.config);
    let here = hold.point();
    if here.history == HistoryId(0) {
        return Err(sink.fail(Status::unavailable("this member has no data to copy yet")));
    }
    let bytes_in_all = log.space().counted;
    sink.send(wire::CopyResponse { begin: Some(point_out(here)), bytes_in_all, ..Default::default() })?;
    let (own, step) = wanted(request);
    let goes_on = step.goes_on_at(own, here);
    let step = if goes_on { step } else { CopyStep::Base { after: None } };
    tracing::info!(
        reader = format!("{:x}", request.reader_id),
        merge_point = here.merge_point.0,
        resumed = goes_on,
        "sending a copy of the state to a member"
    );
    // Even a resumed copy uses this member's current copy point rather than the one in the request, because the current
    // one was just sent to the reader.
    let mut copy = Copy { log, hold, point: here, sink };
    let after = match step {
        CopyStep::Base { after } => copy.base(after)?,
        CopyStep::Log { after } => after,
    };
    let position = Position(request.position);
    let after = copy.log(after, |log, complete| {
        let state = log.state();
        state.applied >= position && complete >= state.revision
    })?;
    let revision = copy.state()?;
    copy.log(after, |_, complete| complete >= revision)?;
    sink.send(wire::CopyResponse { deletes: Some(log.copy_deletes()), ..Default::default() })?;
    sink.send(wire::CopyResponse { done: true, ..Default::default() })
}

/// Extracts the reader's progress from its request.
fn wanted(request: &wire::CopyRequest) -> (CopyPoint, CopyStep) {
    let own = request.point.as_ref().map(point_in).unwrap_or_default();
    let step = if request.base_done {
        CopyStep::Log { after: (Revision(request.log_revision), request.log_sub) }
    } else {
        CopyStep::Base { after: Some(request.base_after.clone()).filter(|after| !after.is_empty()) }
    };
    (own, step)
}

struct Copy<'a> {
    log: &'a EventLog,
    hold: Hold,
    point: CopyPoint,
    sink: &'a mut Sink<wire::CopyResponse>,
}

impl Copy<'_> {
    /// Sends the rows of the `base` column family. Returns the revision and sub-revision after which the log starts.
    fn base(&mut self, mut after: Option<Bytes>) -> Result<(Revision, u32), Gone> {
        loop {
            let rows =
                self.log.copy_base(self.point, after.as_ref(), PIECE_BYTES).map_err(|error| self.failed(&error))?;
            let is_end = rows.is_empty();
            if let Some(last) = rows.last() {
                // The row was already validated when it was read.
                let last = Event::from_row(last.clone()).map_err(|_| Gone)?;
                after = Some(Bytes::copy_from_slice(last.key()));
            }
            let bytes = bytes_of(&rows);
            let message = wire::CopyResponse { base: rows, base_done: is_end, ..Default::default() };
            self.sink.send_rows(message, bytes)?;
            self.hold.renew();
            if is_end {
                return Ok((self.point.merge_point.max(Revision(1)), u32::MAX));
            }
        }
    }

    /// Sends the log until `is_enough` returns true for the last complete revision. Returns the revision and
    /// sub-revision up to which the log was sent.
    fn log(
        &mut self,
        mut after: (Revision, u32),
        is_enough: impl Fn(&EventLog, Revision) -> bool,
    ) -> Result<(Revision, u32), Gone> {
        let mut told = None;
        let mut moved = (Position(0), Instant::now());
        loop {
            let copied = self.log.copy_log(self.point.history, after, PIECE_BYTES);
            let copied = copied.map_err(|error| self.failed(&error))?;
            if let Some(last) = copied.rows.last() {
                let last = Event::from_row(last.clone()).map_err(|_| Gone)?;
                let sub = if copied.complete >= last.revision() { u32::MAX } else { last.sub() };
                after = (last.revision(), sub);
            }
            let news = (copied.complete, Instant::now());
            // Send a message periodically even without progress, so that the reader knows this source is alive.
            let is_news = told.is_none_or(|(complete, at)| complete < news.0 || at + WORD_INTERVAL < news.1);
            if is_news || !copied.rows.is_empty() {
                told = Some(news);
                let bytes = bytes_of(&copied.rows);
                let message =
                    wire::CopyResponse { log: copied.rows, complete: copied.complete.0, ..Default::default() };
                self.sink.send_rows(message, bytes)?;
            }
            self.hold.renew();
            if !copied.is_end {
                continue;
            }
            if is_enough(self.log, copied.complete) {
                return Ok(after);
            }
            let applied = self.log.state().applied;
            if applied > moved.0 {
                moved = (applied, Instant::now());
            } else if moved.1.elapsed() > BEHIND_MAX {
                return Err(self.sink.fail(Status::unavailable(
                    "this source has not reached the requested log position, and is making no progress",
                )));
            }
            self.sink.sleep(LOG_PAUSE)?;
        }
    }

    /// Sends the state machine's own rows and returns the revision that they correspond to.
    fn state(&mut self) -> Result<Revision, Gone> {
        let log = self.log;
        let sink = &mut *self.sink;
        let hold = &self.hold;
        let mut sent: Result<Option<LogState>, Gone> = Ok(None);
        let read = log.copy_state(PIECE_BYTES, |state, rows| {
            // Only the first piece carries the state's numeric fields.
            let numbers = matches!(sent, Ok(None)).then(|| numbers_out(state));
            let bytes = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
            let state_rows = rows.into_iter().map(|row| wire::StateRow { key: row.key, value: row.value }).collect();
            let message = wire::CopyResponse { numbers, state: state_rows, ..Default::default() };
            hold.renew();
            sent = sink.send_rows(message, bytes).map(|()| Some(*state));
            if sent.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        if let Err(error) = read {
            return Err(self.failed(&CopyError::Storage(error)));
        }
        Ok(sent?.map_or(Revision(0), |state| state.revision))
    }

    fn failed(&mut self, error: &CopyError) -> Gone {
        self.sink.fail(match error {
            // The reader will retry and start over.
            CopyError::Moved(_) => Status::aborted(error.to_string()),
            CopyError::Storage(_) => Status::internal(error.to_string()),
        })
    }
}
