//! Decides whether the cluster of a later incarnation has replaced this cluster, or is just a copy that has taken over
//! the archive.
//!
//! A replaced cluster must stop accepting writes, but a staging copy must never stop a running production cluster. So a
//! cluster counts as replaced only if the operator has handed over its archive, or if it was down when the other
//! cluster started.

use tailwater_api::archive::{ArchivePoint, JournalRequest, JournalResponse, journal_response::Sequel};

use super::Writer;
use super::incarnation::history_of;
use crate::ArchiveError;
use crate::archive::{folder, if_whole};
use crate::requests::successor_name;

impl Writer {
    /// Whether any incarnation after the cell's `own` has replaced the cell. The head of `own` must be loaded.
    pub(super) async fn is_replaced(&self, own: u64, last: u64, cell: &JournalResponse) -> Result<bool, ArchiveError> {
        let mut taken_ms = None;
        let mut is_cold = false;
        for number in own + 1..=last {
            let read = self.archive.incarnation(number).await;
            is_cold |= read.as_ref().is_err_and(ArchiveError::is_cold);
            let Some(incarnation) = if_whole(read)? else { continue };
            if self.archive.exists(&successor_name(number - 1, incarnation.history_id)).await? {
                return Ok(true);
            }
            taken_ms.get_or_insert(incarnation.began_ms);
        }
        // Store the result, because a later election could make the cell look as if it had been down.
        let was_running = format!("{}/{:x}", folder(own + 1, "running"), history_of(cell));
        if self.archive.exists(&was_running).await? {
            return Ok(false);
        }
        if let Some(taken_ms) = taken_ms
            && self.was_down(taken_ms, cell).await?
        {
            return Ok(true);
        }
        // Don't store the result if a record is in cold storage: it may become readable again and change the result.
        if !is_cold {
            self.archive.create_marker(&was_running).await?;
        }
        Ok(false)
    }

    /// Whether the cell has held an election since its last segment and had no writes just before `taken_ms`.
    async fn was_down(&self, taken_ms: u64, cell: &JournalResponse) -> Result<bool, ArchiveError> {
        let archived = self.head.borrow().message.to;
        let Some(mut after) = archived.filter(|end| end.term != cell.end.unwrap_or_default().term) else {
            return Ok(false);
        };
        // Another cluster takes over only after a quiet interval. Using half of it allows for clock skew.
        let before_ms = u64::try_from(self.archive.intervals.quiet.as_millis() / 2).unwrap_or(u64::MAX);
        loop {
            let answer = self.ask(JournalRequest { after: Some(after), ..JournalRequest::default() }).await?;
            match answer.sequel() {
                Sequel::Follows => {}
                // Journal entries were dropped, so the cluster was running. A cluster that was down wouldn't have
                // written enough to cause that.
                Sequel::Lost => return Ok(false),
                Sequel::OtherHistory => return Ok(true),
            }
            match answer.entries.iter().find(|entry| entry.clock_ms >= taken_ms.saturating_sub(before_ms)) {
                Some(entry) => return Ok(entry.clock_ms > taken_ms),
                None if answer.entries.is_empty() => return Ok(true),
                None => after = ArchivePoint { entries: after.entries + answer.entries.len() as u64, ..after },
            }
        }
    }
}
