//! A waiting writer, which tracks the head for as long as the active writer keeps up.
//!
//! The leader relays the writer's reports, so a single request to the object store is enough to check that the reported
//! segment exists. A waiting writer searches for the head and downloads it only if there is no recent report.

use std::collections::VecDeque;
use std::time::Duration;

use tailwater_api::archive::{ArchivePoint, JournalRequest, Segment, WriterReport, journal_response::Sequel};
use tokio::time::{Instant, sleep};

use super::Writer;
use super::collect::diverged_error;
use crate::ArchiveError;
use crate::archive::{Stored, folder, segment_name};
use crate::chain::has_reached;

/// A fanout takes over when changes have waited this long for a segment. A member waits three times as long.
const TAKEOVER: Duration = Duration::from_secs(2);
/// How often a waiting writer checks the archive.
const LOOK: Duration = Duration::from_secs(1);
/// Maximum number of leader responses to remember until the archive catches up with them.
const PENDING_MAX: usize = 64;

impl Writer {
    /// Waits until this node should write the next segment.
    pub(super) async fn stand_by(&self) -> Result<(), ArchiveError> {
        let intervals = self.archive.intervals;
        let delay = self.interval.saturating_sub(Self::INTERVAL);
        let mut grown = Instant::now();
        let mut awaited = None::<Instant>;
        let mut reviewed = None::<Instant>;
        let mut pending = VecDeque::new();
        while !self.comes_first() {
            let Segment { incarnation, number, to: after, .. } = self.head.borrow().message;
            let asked = Instant::now();
            let answer = self.ask(JournalRequest { after, ..JournalRequest::default() }).await?;
            if answer.sequel() == Sequel::OtherHistory {
                return Err(diverged_error());
            }
            let is_late = |by: Duration| {
                awaited.is_some_and(|since| since.elapsed() >= delay + by)
                    || grown.elapsed() >= intervals.heartbeat + by
            };
            if !self.follow_report(answer.reports).await? {
                if is_late(if self.config.is_member { TAKEOVER * 3 } else { TAKEOVER }) {
                    // The writer may still be active: newer segments may exist beyond the deleted ones.
                    if self.load_end(incarnation).await?.0 <= number {
                        return Ok(());
                    }
                } else if self.reported.get().is_none() || is_late(LOOK) {
                    self.follow_store().await?;
                }
            }
            if self.head.borrow().message.number > number {
                grown = Instant::now();
                awaited = None;
            }
            let pause = if self.is_restorable() { intervals.expiry } else { intervals.incarnation_check };
            if self.reported.get().is_none() && reviewed.is_none_or(|at| at.elapsed() >= pause) {
                let (newest, last) = self.archive.newest_base(incarnation).await?;
                self.adopt_base(newest, last).await?;
                reviewed = Some(Instant::now());
            }
            self.measure_lag(&mut pending, (asked, answer.end.unwrap_or_default()));
            awaited = awaited.or(Some(Instant::now())).filter(|_| !pending.is_empty());
            if !self.comes_first() {
                sleep(LOOK).await;
            }
        }
        Ok(())
    }

    /// Whether this node should start writing without waiting for the node that wrote the head.
    fn comes_first(&self) -> bool {
        let head = &self.head.borrow().message;
        head.to.is_none() || self.has_written_head() || head.by_member && !self.config.is_member
    }

    /// Applies the report from the node that wrote the head segment. Returns whether the report names a new head. A
    /// head taken from a report has no digest.
    async fn follow_report(&self, reports: Vec<WriterReport>) -> Result<bool, ArchiveError> {
        let Segment { incarnation, number, writer_id, since, .. } = self.head.borrow().message;
        let mut reports = reports.into_iter().filter_map(|report| Some((report.head?, report.is_restorable)));
        let fits =
            |head: &Segment| (head.incarnation, head.writer_id) == (incarnation, writer_id) && head.since >= since;
        let Some((head, is_restorable)) = reports.find(|(head, _)| fits(head)) else {
            self.reported.set(None);
            return Ok(false);
        };
        // Check that the reported segment exists, because this node may be configured with a different archive, or a
        // copy of the writer's.
        let is_new = head.number > number;
        let exists = !is_new || self.archive.exists(&segment_name(incarnation, head.number)).await?;
        self.reported.set(Some(is_restorable && exists));
        self.base.take();
        if !self.is_restorable() {
            self.health.uncover();
        }
        if is_new && exists {
            self.head.replace(Stored { message: head, ..Stored::default() });
        }
        Ok(is_new && exists)
    }

    async fn follow_store(&self) -> Result<(), ArchiveError> {
        let head = self.head.borrow().message.clone();
        match self.archive.probe(&folder(head.incarnation, "segments"), head.number).await? {
            number if number > head.number => self.load_head(number, &head).await,
            _ => Ok(()),
        }
    }

    /// Adds a leader response to `pending`, and removes those that the archive has caught up with.
    fn measure_lag(&self, pending: &mut VecDeque<(Instant, ArchivePoint)>, answer: (Instant, ArchivePoint)) {
        pending.truncate(PENDING_MAX - 1);
        pending.push_back(answer);
        let end = self.head.borrow().message.to.unwrap_or_default();
        let reached = pending.partition_point(|(_, point)| has_reached(end, *point));
        self.cover(pending.drain(..reached).next_back().map(|(asked, _)| asked));
    }
}
