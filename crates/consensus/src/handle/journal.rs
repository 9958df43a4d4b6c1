//! Serves the archive writer's requests on the leader: the metadata journal, and the rows of leases, users and roles.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use tailwater_api::archive::{
    ArchivePoint, JournalEntry, JournalRequest, JournalResponse, WriterReport, journal_response::Sequel,
};
use tailwater_api::write::{Clock, command::Command};
use tailwater_model::{Position, StorageError, Term};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::machine::{ARCHIVED, JOURNAL_LEVEL, NOTE, REPAIRS_LEVEL, archived, note_key};
use tailwater_state::restored_digest;

use super::Consensus;

/// Approximate size of a response. The data is read on the thread that also handles heartbeats.
const PAGE_BYTES: usize = 128 << 10;
/// Maximum number of archive writer reports to keep. A cell may have several archives, and some writers may have
/// stopped.
const REPORTS_MAX: usize = 4;
/// A node with an archive polls the metadata journal at least every 5 s. After this long without a request, archiving
/// is considered disabled.
const ASKED_WITHIN: Duration = Duration::from_secs(10);

impl Consensus {
    /// See [`tailwater_plane::Request::Journal`].
    pub(crate) async fn read_journal(&self, request: JournalRequest) -> Result<JournalResponse, ProposeError> {
        let refused = |refusal: String| Ok(JournalResponse { refusal, ..JournalResponse::default() });
        self.barrier().await?;
        *self.shared.journal_asked.lock() = Some((self.shared.ticks.load(Ordering::Relaxed), request.url));
        let table = self.shared.cells.table.borrow().clone();
        if table.as_ref().is_some_and(|table| table.is_detached()) {
            return refused("this cell is detached; archiving resumes once it is serving again".into());
        }
        if let Err(members) = self.want_level(if table.is_some() { REPAIRS_LEVEL } else { JOURNAL_LEVEL }, None) {
            return refused(super::healing::level_reason(&members));
        }
        if self.shared.point.lock().is_none() {
            // The 0 is a placeholder. The next batch records the real time.
            self.execute(Proposal::internal(Command::Clock(Clock { unix_ms: 0 }))).await?;
        }
        let Some(end) = *self.shared.point.lock() else { return Err(ProposeError::LeaderChanged) };
        let cluster_id = self.shared.config.cluster_id;
        let restored = restored_digest(&self.events)?;
        let table = table.and_then(|table| table.as_part(cluster_id));
        let mut response =
            JournalResponse { end: Some(end), cluster_id, restored, table, ..JournalResponse::default() };
        match request.report {
            Some(report) => self.keep_report(report),
            None => response.reports.clone_from(&self.shared.writer_reports.lock()),
        }
        if let Some(after) = request.after {
            let sequel = self.entries_between(after, end, &mut response.entries)?;
            response.set_sequel(sequel);
        }
        if let Some(from) = request.rows_from {
            self.rows_from(&from, &mut response)?;
        }
        Ok(response)
    }

    /// Returns the URL of this cell's archive, if this member learned of one while it was the leader. Otherwise returns
    /// an empty string.
    #[must_use]
    pub fn archive_url(&self) -> String {
        let asked = self.shared.journal_asked.lock().clone().filter(|(tick, _)| self.age(*tick) < ASKED_WITHIN);
        asked.map(|(_, url)| url.trim_end_matches('/').to_owned()).unwrap_or_default()
    }

    fn keep_report(&self, report: WriterReport) {
        let writer = |report: &WriterReport| report.head.as_ref().map(|head| head.writer_id);
        let mut reports = self.shared.writer_reports.lock();
        reports.retain(|other| writer(other) != writer(&report));
        reports.insert(0, report);
        reports.truncate(REPORTS_MAX);
    }

    fn entries_between(
        &self,
        after: ArchivePoint,
        end: ArchivePoint,
        entries: &mut Vec<JournalEntry>,
    ) -> Result<Sequel, StorageError> {
        let terms = self.log.terms();
        let begun = terms.partition_point(|(first, _)| *first <= Position(after.position));
        let term = begun.checked_sub(1).map_or(Term(0), |at| terms[at].1);
        let has_other_term = term != Term(0) && after.term != 0 && term.0 != after.term;
        let is_ahead = after.position > end.position || after.revision > end.revision || after.entries > end.entries;
        if after.history_id != end.history_id || is_ahead || has_other_term {
            return Ok(Sequel::OtherHistory);
        }
        if after.entries == end.entries {
            return Ok(Sequel::Follows);
        }
        let rows = self.events.state_page(NOTE, &note_key(after.entries), PAGE_BYTES)?;
        if rows.first().is_none_or(|(key, _)| *key != note_key(after.entries)) {
            return Ok(Sequel::Lost);
        }
        for (number, (_, value)) in (after.entries..end.entries).zip(rows) {
            let unreadable = |error| {
                StorageError::Inconsistent(format!("entry {number} of the metadata journal can't be read: {error}"))
            };
            // Skip the format byte.
            entries.push(JournalEntry::decode(value.get(1..).unwrap_or_default()).map_err(unreadable)?);
        }
        Ok(Sequel::Follows)
    }

    fn rows_from(&self, from: &[u8], response: &mut JournalResponse) -> Result<(), StorageError> {
        for prefix in ARCHIVED {
            let rows = self.events.state_page(prefix, from, PAGE_BYTES)?;
            if let Some((last, _)) = rows.last() {
                response.rows_next = Some([last, &[0][..]].concat().into());
                response.rows = rows.iter().map(|(key, value)| archived(key, value)).collect();
                break;
            }
        }
        Ok(())
    }
}
