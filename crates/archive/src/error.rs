//! Errors from reading or writing an archive, and the formatting of its timestamps.

use std::fmt;

use chrono::{DateTime, SecondsFormat};
use tailwater_api::archive::ArchivePoint;
use tailwater_model::{Revision, StorageError};

use crate::StoreError;

/// A revision, and the leader's clock at that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Point {
    /// The revision.
    pub revision: Revision,
    /// Unix milliseconds; 0 if unknown.
    pub clock_ms: u64,
}

impl From<ArchivePoint> for Point {
    fn from(point: ArchivePoint) -> Self {
        Self { revision: Revision(point.revision), clock_ms: point.clock_ms }
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.clock_ms {
            0 => write!(f, "revision {}", self.revision),
            clock_ms => write!(f, "revision {} ({})", self.revision, format_time(clock_ms)),
        }
    }
}

/// What is wrong with one object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The object doesn't exist, although other objects prove that it once did.
    #[error("is missing")]
    Missing,
    /// The object is truncated.
    #[error("is truncated: it has {found} of at least {wanted} bytes")]
    Cut {
        /// The actual size.
        found: u64,
        /// The expected size.
        wanted: u64,
    },
    /// The object's bytes have changed.
    #[error("is damaged: {0}")]
    Changed(&'static str),
    /// A newer release wrote the object.
    #[error("has format {0}, but this release reads only format 1: use the release that wrote it")]
    Newer(u8),
    /// The object is encrypted with a key that wasn't provided.
    #[error("is encrypted with a key that isn't in --archive-key-file")]
    Locked,
    /// The object is intact, but its contents don't match its name.
    #[error("has contents that are inconsistent with its name or with the objects before it")]
    Foreign,
}

/// Why an operation on an archive failed.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The object store is not responding, or rejected the request.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An object can't be used.
    #[error("{name} {damage}")]
    Object {
        /// The object's name, relative to the archive's prefix.
        name: String,
        /// What is wrong with it.
        damage: Damage,
    },
    /// An object can't be used, but the history before it can.
    #[error(
        "{cause}. Everything up to {reached} can still be restored, with --incarnation={incarnation} --revision={}",
        reached.revision
    )]
    Stopped {
        /// The error for the first unusable object.
        cause: Box<ArchiveError>,
        /// The incarnation that was read.
        incarnation: u64,
        /// The last point that can be restored.
        reached: Point,
    },
    /// The latest point that can be restored isn't the last one that clients have seen.
    #[error(
        "the archive lacks writes after {reached}: {reasons}. Put back any missing objects, or start the cluster that \
         has those writes. If that cluster was restored and is lost, repeat its restore"
    )]
    Incomplete {
        /// What shows that writes are missing.
        reasons: String,
        /// The last point that can be restored.
        reached: Point,
    },
    /// No base is old enough. Holds the oldest restorable point, if any.
    #[error("{}", .0.map_or("the archive has nothing to restore".into(), |oldest| format!("the archive begins later, at {oldest}")))]
    TooOld(Option<Point>),
    /// The archive ends before the requested point.
    #[error("the requested point is after the end of the archive, which ends at {0}")]
    TooNew(Point),
    /// The requested point falls in a gap.
    #[error("the requested point falls in a gap in the archive, after {before}{}", after.map_or(String::new(), |after| format!(" and before {after}")))]
    Gap {
        /// The last point before the gap.
        before: Point,
        /// The first restorable point after the gap.
        after: Option<Point>,
    },
    /// The restored state can't be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The state of the cell or of another cluster prevents the operation. Holds the explanation.
    #[error("{0}")]
    Refused(String),
}

impl ArchiveError {
    /// Whether an object is intact, but needs a different encryption key or release.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Object { damage: Damage::Locked | Damage::Newer(_), .. })
    }

    /// Whether an object exists, but has been moved to cold storage.
    #[must_use]
    pub fn is_cold(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_cold())
    }

    /// Whether the contents of an object are gone, or in cold storage.
    pub(crate) fn is_loss(&self) -> bool {
        matches!(self, Self::Object { .. }) && !self.is_unreadable() || self.is_cold()
    }
}

/// Formats Unix milliseconds as RFC 3339 in UTC.
#[must_use]
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(|| unix_ms.to_string(), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Parses an RFC 3339 time into Unix milliseconds.
///
/// # Errors
/// Fails if the text isn't a valid RFC 3339 time or is before 1970. The error message includes an example.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let time = DateTime::parse_from_rfc3339(text).ok().and_then(|time| u64::try_from(time.timestamp_millis()).ok());
    time.ok_or_else(|| "give a time with its zone, such as 2026-01-02T03:04:05Z or 2026-01-02T04:04:05+01:00".into())
}
