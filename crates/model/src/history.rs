//! Reads uncompacted events from storage, for readers that no longer have them in memory.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::tail::StatePart;

use crate::{Event, KeyRange, Revision, StorageError};

/// A point in the history. Reading continues with the first event at or after this point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryPoint {
    /// Revision of the next event.
    pub revision: Revision,
    /// Sub-revision of the next event.
    pub sub: u32,
}

/// An event and, if requested, the previous version of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEvent {
    /// The event.
    pub event: Arc<Event>,
    /// The key's version before the event's revision. `None` if it wasn't requested, if the key was not live, or if
    /// that version has been compacted.
    pub prev: Option<Arc<Event>>,
}

/// A chunk of history, in revision order.
#[derive(Clone, Debug)]
pub struct HistoryChunk {
    /// The matching events.
    pub events: Vec<HistoryEvent>,
    /// Where the next read continues. `None` once everything up to `to` has been read.
    pub next: Option<HistoryPoint>,
    /// The source's compacted revision *after* the read. The chunk is complete only if `from` is at or above it.
    pub compacted: Revision,
}

/// A request for part of the state at an earlier revision.
#[derive(Clone, Debug)]
pub struct StateQuery {
    /// The range of keys to read.
    pub range: KeyRange,
    /// If set, the read starts after this key.
    pub after: Option<Bytes>,
    /// The revision to read at.
    pub at: Revision,
    /// Maximum number of keys to return.
    pub keys_max: usize,
    /// Approximate limit on the total size of the returned events. The first key is returned even if it exceeds the
    /// limit.
    pub bytes_max: usize,
    /// Whether to count the remaining keys after this chunk.
    pub count: bool,
    /// What the source may leave out. Must be [`Needed::All`] together with `count`.
    pub needed: Needed,
}

impl StateQuery {
    /// Asks for the first `bytes_max` bytes of `range` at revision `at`, with values and without a count.
    #[must_use]
    pub fn new(range: KeyRange, at: Revision, bytes_max: usize) -> Self {
        Self { range, after: None, at, keys_max: usize::MAX, bytes_max, count: false, needed: Needed::All }
    }
}

/// The part of a range that a reader needs. A source may always send more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Needed {
    /// All keys, with their values.
    All,
    /// All keys, [without their values](Event::without_value).
    Keys,
    /// This many keys at the end of the range, without their values. Must not be 0.
    LastKeys(usize),
    /// These keys, with their values. They are in ascending order.
    Only(Arc<[Bytes]>),
}

impl Needed {
    /// Whether the reader needs values.
    #[must_use]
    pub fn has_values(&self) -> bool {
        matches!(self, Self::All | Self::Only(_))
    }

    /// Takes the fields of a request from another node.
    pub fn take_from(part: &mut StatePart) -> Self {
        if part.count {
            Self::All
        } else if !part.only_keys.is_empty() {
            part.only_keys.sort();
            part.only_keys.dedup();
            Self::Only(std::mem::take(&mut part.only_keys).into())
        } else if part.last_keys > 0 {
            Self::LastKeys(usize::try_from(part.last_keys).unwrap_or(usize::MAX))
        } else if part.keys_only {
            Self::Keys
        } else {
            Self::All
        }
    }

    /// Returns a request that has only these fields set.
    #[must_use]
    pub fn to_part(&self) -> StatePart {
        match self {
            Self::All => StatePart::default(),
            Self::Keys => StatePart { keys_only: true, ..StatePart::default() },
            Self::LastKeys(keys) => StatePart { last_keys: *keys as u64, ..StatePart::default() },
            Self::Only(keys) => StatePart { only_keys: keys.to_vec(), ..StatePart::default() },
        }
    }
}

/// A chunk of the state at a revision, in key order.
#[derive(Clone, Debug, Default)]
pub struct StateChunk {
    /// The versions that were live at the revision: one put per key.
    pub events: Vec<Arc<Event>>,
    /// The next read continues after this key. `None` if no keys remain.
    pub resume_after: Option<Bytes>,
    /// Number of remaining keys, or 0 if no count was requested.
    pub rest: usize,
}

/// Why history can't be read.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// `from` is below the compacted revision.
    #[error("required revision has been compacted (compacted at {0})")]
    Compacted(Revision),
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The source is currently unreachable.
    #[error("history source unavailable: {0}")]
    Unavailable(String),
}

/// A source of history. Its methods block, so call them only from threads that are allowed to block.
pub trait History: Send + Sync {
    /// Returns the events from `from` through revision `to` whose key is in one of `ranges` (empty means all keys).
    /// Stops after about `bytes_max` bytes of events, or at a limit on scanning. A record may be split across two
    /// chunks; [`HistoryChunk::next`] then points into the record.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] when `from.revision` is below the compacted revision before or after the read.
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError>;

    /// Returns the keys that were live at `query.at`. The source must have reached that revision. The cost depends on
    /// the number of keys returned (and counted), not on the number of later events.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] when the revision is below the compacted revision before or after the read.
    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError>;

    /// Like [`History::state_at`], but may leave out the keys that have no event after `query.at` and up to `until`,
    /// because the reader has them. A source that hasn't reached `until` leaves out nothing. `query.count` must not be
    /// set.
    ///
    /// # Errors
    /// See [`History::state_at`].
    fn changed_state_at(&self, query: &StateQuery, _until: Revision) -> Result<StateChunk, HistoryError> {
        self.state_at(query)
    }
}
