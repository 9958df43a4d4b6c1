//! Reads at a revision.

pub(crate) mod admission;
pub(crate) mod copies;
pub(crate) mod list;
pub(crate) mod load;
pub(crate) mod page_threads;
pub(crate) mod pages;
pub(crate) mod range;
pub(crate) mod state;

use std::sync::Arc;

use tailwater_model::{Event, HistoryError, KeyRange, Revision, Selection};

pub use crate::read::admission::ListPermit;

/// The size of the largest answer, which is gRPC's limit in etcd.
pub const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

/// A validated etcd RangeRequest.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    /// The range of keys to read.
    pub range: KeyRange,
    /// The revision to read at, or `None` for the newest.
    pub revision: Option<Revision>,
    /// The filters, the order and the limit.
    pub selection: Selection,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Whether the caller needs only keys. Values then don't count towards the response's memory.
    pub keys_only: bool,
}

impl RangeQuery {
    /// Asks for the first `limit` keys of `range` with their values, or for all if that is 0.
    #[must_use]
    pub fn first(range: KeyRange, revision: Option<Revision>, limit: usize) -> Self {
        Self { range, revision, selection: Selection::first(limit), count_only: false, keys_only: false }
    }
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
    /// The answer has at least this many bytes, which is more than [`ANSWER_BYTES_MAX`]. The text is gRPC's.
    #[error("grpc: trying to send message larger than max ({0} vs. {ANSWER_BYTES_MAX})")]
    TooLarge(usize),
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
