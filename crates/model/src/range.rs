//! A range of keys, as etcd's `key` and `range_end` describe it.

use bytes::Bytes;

/// Half-open range of keys in bytewise order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyRange {
    /// Exactly one key.
    Key(Bytes),
    /// `start <= key < end`; empty when `start >= end`.
    Span(Bytes, Bytes),
    /// `start <= key`, without an end.
    From(Bytes),
}

impl KeyRange {
    /// Converts etcd's `key` and `range_end`. An empty `range_end` means a single key; a single zero byte means no
    /// upper bound.
    #[must_use]
    pub fn from_etcd(key: Bytes, range_end: Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::Key(key),
            [0] => Self::From(key),
            _ => Self::Span(key, range_end),
        }
    }

    /// Returns the range as etcd's pair of `key` and `range_end`.
    #[must_use]
    pub fn to_etcd(&self) -> (Bytes, Bytes) {
        match self {
            Self::Key(key) => (key.clone(), Bytes::new()),
            Self::Span(start, end) => (start.clone(), end.clone()),
            Self::From(start) => (start.clone(), Bytes::from_static(&[0])),
        }
    }

    /// The range of all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::From(Bytes::new())
    }

    /// The inclusive lower bound.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        match self {
            Self::Key(start) | Self::Span(start, _) | Self::From(start) => start,
        }
    }

    /// Whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(start) => start == key,
            Self::Span(start, end) => start <= key && key < end.as_ref(),
            Self::From(start) => start <= key,
        }
    }

    /// Whether `key` is past the range, so that an ordered scan from [`KeyRange::start`] can stop.
    #[must_use]
    pub fn ends_before(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(start) => start < key,
            Self::Span(_, end) => end <= key,
            Self::From(_) => false,
        }
    }

    /// Whether the range can't contain any key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Span(start, end) if start >= end)
    }
}
