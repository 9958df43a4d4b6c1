//! Reads the log in order.

use bytes::Bytes;
use tailwater_model::{Event, Revision};

use super::engine::{Engine, Family, Rows};
use super::{StorageError, format};

/// A row and its (revision, sub).
pub(super) type PlacedRow = ((Revision, u32), Bytes);

/// Iterates over a snapshot of log rows in (revision, sub) order. A row that is missing between two others is an
/// error.
pub(crate) struct Scan<'a> {
    rows: Rows<'a>,
    last: Option<(Revision, u32)>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(engine: &'a Engine, from: (Revision, u32), to: Revision) -> Self {
        let end = format::log_key(Revision(to.0.saturating_add(1)), 0);
        Self { rows: engine.rows(Family::Log, &format::log_key(from.0, from.1), Some(&end)), last: None }
    }

    /// Makes [`Scan::next_event`] fail unless the first row directly follows the records up to `revision`.
    pub(crate) fn after(self, revision: Revision) -> Self {
        Self { last: Some((revision, u32::MAX)), ..self }
    }

    /// Returns the next event.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if a row is corrupt or missing.
    pub(crate) fn next_event(&mut self) -> Result<Option<Event>, StorageError> {
        self.next_with(|(revision, sub), row| format::copy_log_row(revision, sub, row))
    }

    /// Returns the next row in stored form, with its (revision, sub). The row is not validated.
    pub(super) fn next_row(&mut self) -> Result<Option<PlacedRow>, StorageError> {
        self.next_with(|place, row| Ok((place, Bytes::copy_from_slice(row))))
    }

    /// Passes the next row to `read`, which copies what it needs.
    fn next_with<T>(
        &mut self,
        read: impl FnOnce((Revision, u32), &[u8]) -> Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        let Some((key, row)) = self.rows.row()? else { return Ok(None) };
        let place = format::parse_log_key(key)?;
        if let Some(last) = self.last
            && !format::follows(last, place, row)
        {
            let found = format::place_of_log(place.0, place.1);
            return Err(StorageError::Inconsistent(match last {
                (revision, u32::MAX) => {
                    format!("gap in the log: revision {revision} is followed by {found}")
                }
                (revision, sub) => {
                    format!("gap in the log: {} is followed by {found}", format::place_of_log(revision, sub))
                }
            }));
        }
        self.last = Some(place);
        let found = read(place, row);
        self.rows.step();
        found.map(Some)
    }
}
