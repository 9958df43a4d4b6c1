//! Finds the last gap in a snapshot's history. etcd leaves gaps at and below the compacted revision, and where a restore
//! has bumped the revision.

use crate::bolt::Rows;
use crate::{Facts, ReadAt, RowKey, RowRevision, SnapshotError, SnapshotReader};

/// The revisions that a history spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The newest revision.
    pub revision: i64,
    /// The oldest revision that can be read. It is higher than the file's own compacted revision if the history has a
    /// gap after that revision.
    pub compacted: i64,
    /// The history above this revision is complete: no revision or event is missing.
    pub merge_point: i64,
}

impl Shape {
    /// Reads the revisions of the whole history, but not its values, to find its last gap.
    ///
    /// # Errors
    /// Fails if the database can't be read ([`SnapshotError::Read`]) or a revision is malformed ([`SnapshotError::Row`]).
    pub fn of<R: ReadAt>(reader: &SnapshotReader<R>, facts: &Facts) -> Result<Self, SnapshotError> {
        Self::measure(reader, facts).map(|(shape, _)| shape)
    }

    /// Like [`Shape::of`], but also returns the size of all puts, in bytes.
    ///
    /// # Errors
    /// The same.
    pub fn measure<R: ReadAt>(reader: &SnapshotReader<R>, facts: &Facts) -> Result<(Self, u64), SnapshotError> {
        let compacted = facts.compacted().unwrap_or(0).max(0);
        // Revision 1 never has a record, so its absence is not a gap.
        let mut last = RowRevision { main: 1, sub: 0 };
        let mut whole_above = 0;
        let mut put_bytes = 0;
        let mut rows = Rows::without_values(reader.bolt(), reader.history_bucket()?);
        while let Some(row) = rows.next()? {
            let RowKey { revision: at, is_tombstone } = RowKey::decode(row.key)?;
            let is_next = at == RowRevision { main: last.main, sub: last.sub + 1 }
                || at == RowRevision { main: last.main + 1, sub: 0 };
            if !is_tombstone && rows.value_bytes() == 0 {
                // This row only raises the revision.
                whole_above = at.main;
            } else if !is_next {
                whole_above = if at.sub == 0 { at.main - 1 } else { at.main };
            }
            if !is_tombstone {
                put_bytes += rows.value_bytes() as u64;
            }
            last = at;
        }
        let revision = last.main.max(compacted);
        if compacted > last.main {
            // There is no record at or above the compacted revision.
            whole_above = compacted;
        }
        // A watch may start at the compacted revision, so keep its record in the log if it exists.
        let merge_point = whole_above.max(compacted - 1).max(0);
        Ok((Self { revision, compacted: compacted.max(whole_above.min(merge_point)), merge_point }, put_bytes))
    }
}
