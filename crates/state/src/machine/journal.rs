//! The metadata journal: a numbered record of the changes that have no revision, kept for the archive.
//!
//! Each journal entry holds either a changed lease, user or role row, or just the leader's clock. The
//! entries are state rows, so they are stored atomically with their raft entry and are included when the state is
//! copied. A cell starts the journal on its first `Clock` command, and drops the oldest entries once the journal
//! exceeds [`BYTES_MAX`].

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::archive::{ArchivePoint, JournalEntry, Row};
use tailwater_api::write::Clock;

use super::level::JOURNAL_LEVEL;
use super::{Machine, encode};
use crate::Answer;

/// The journal's size limit. Members must agree on it, so changing it requires a new format level.
const BYTES_MAX: usize = 32 << 20;
/// Bytes charged for a journal entry in addition to its value.
const OVERHEAD_BYTES: usize = 32;

/// Bookkeeping for the journal entries in the state.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The size of each entry, oldest first. Empty until the cell starts its journal.
    sizes: VecDeque<usize>,
    bytes: usize,
    /// The number of the next entry.
    next: u64,
    clock_ms: u64,
}

impl Journal {
    /// Accounts for a stored journal entry of `len` bytes.
    pub(super) fn count(&mut self, number: u64, entry: &JournalEntry, len: usize) {
        self.sizes.push_back(len + OVERHEAD_BYTES);
        self.bytes += len + OVERHEAD_BYTES;
        if number >= self.next {
            self.next = number.saturating_add(1);
            self.clock_ms = entry.clock_ms;
        }
    }
}

impl Machine {
    /// Records the leader's clock, and starts the journal if necessary.
    pub(super) fn set_clock(&mut self, clock: Clock) -> Answer {
        if self.level() >= JOURNAL_LEVEL && (clock.unix_ms != 0 || self.journal.sizes.is_empty()) {
            self.journal.clock_ms = clock.unix_ms;
            self.add_note(None);
        }
        Answer::Done
    }

    /// Adds a row's change to the journal, if the row belongs in an archive.
    pub(super) fn note_row(&mut self, key: &[u8], value: Option<&[u8]>) {
        if !self.journal.sizes.is_empty() && encode::ARCHIVED.iter().any(|prefix| key.starts_with(prefix)) {
            self.add_note(Some(archived(key, value.unwrap_or_default())));
        }
    }

    /// Returns the current point in history, if the cell keeps a metadata journal.
    pub fn point(&self) -> Option<ArchivePoint> {
        (!self.journal.sizes.is_empty()).then_some(ArchivePoint {
            history_id: self.state.history.0,
            revision: self.state.revision.0,
            position: self.state.applied.0,
            term: self.state.applied_term.0,
            entries: self.journal.next,
            clock_ms: self.journal.clock_ms,
        })
    }

    fn add_note(&mut self, row: Option<Row>) {
        let journal = &mut self.journal;
        let rows = &mut self.output.write.state;
        let entry = JournalEntry { revision: self.state.revision.0, clock_ms: journal.clock_ms, row };
        rows.push((encode::note_key(journal.next), Some(encode::sealed(entry.encode_to_vec()))));
        journal.count(journal.next, &entry, entry.encoded_len());
        while journal.bytes > BYTES_MAX && journal.sizes.len() > 1 {
            rows.push((encode::note_key(journal.next.saturating_sub(journal.sizes.len() as u64)), None));
            journal.bytes -= journal.sizes.pop_front().expect("there are at least two");
        }
    }
}

/// Returns a row in its archived form, which omits the token-signing secret.
pub fn archived(key: &[u8], value: &[u8]) -> Row {
    let len = if key == encode::AUTH { value.len().min(encode::AUTH_BYTES_BEFORE_SECRET) } else { value.len() };
    Row { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(&value[..len]) }
}
