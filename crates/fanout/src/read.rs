//! Reads at a revision.

pub(crate) mod admission;
pub(crate) mod list;
pub(crate) mod pages;
pub(crate) mod range;
pub(crate) mod state;

use std::sync::Arc;

use tailwater_model::{Event, HistoryError, KeyRange, Revision};

pub use crate::read::admission::ListPermit;

/// A validated etcd RangeRequest.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    /// The range of keys to read.
    pub range: KeyRange,
    /// The revision to read at, or `None` for the newest.
    pub revision: Option<Revision>,
    /// Maximum number of keys to return; 0 means no limit.
    pub limit: usize,
    /// The sort field, and whether the order is descending. `None` sorts by key, ascending.
    pub sort: Option<(SortBy, bool)>,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Whether the caller needs only keys. Values then don't count towards the response's memory.
    pub keys_only: bool,
    /// Inclusive bounds on mod_revision and create_revision: (min_mod, max_mod, min_create, max_create). 0 means no
    /// bound.
    pub revision_bounds: (i64, i64, i64, i64),
}

/// The field to sort by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "etcd's sort targets")]
pub enum SortBy {
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// The result of a [`RangeQuery`].
#[derive(Clone, Debug)]
pub struct RangeAnswer {
    /// The revision for the response header: the newest revision of the snapshot that was read.
    pub header_revision: Revision,
    /// The live versions, shared with the store. Values may be omitted in a keys-only read.
    pub events: Vec<Arc<Event>>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// Number of live keys in the range at the revision, ignoring the limit and the revision bounds.
    pub count: i64,
    /// This list's memory reservation. Keep it until the response has been sent.
    pub permit: Arc<ListPermit>,
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The requested revision is above the newest revision.
    #[error("future revision")]
    FutureRevision,
    /// The requested revision is below the compacted revision.
    #[error("revision compacted")]
    Compacted,
    /// Other large lists have used up the list memory.
    #[error("too many large list requests are in progress")]
    TooManyRequests,
    /// Reading history from the source failed.
    #[error(transparent)]
    History(HistoryError),
    /// The range is not within [`crate::FanoutConfig::ranges`].
    #[error("no replica here covers the range")]
    OutOfScope,
    /// The fanout is stopping, has lost its tail, or is loading state from a different history.
    #[error("stopped")]
    Stopped,
}
