//! Key ranges.

use bytes::Bytes;
use tailwater_api::etcdserverpb::RangeRequest;

/// A range of keys, encoded as in etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub(crate) key: Bytes,
    /// The exclusive end of the range. Empty for a single key. A single zero byte means no upper bound.
    pub(crate) end: Bytes,
}

impl KeyRange {
    /// A single key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// All keys that start with `prefix`. An empty prefix matches every key.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix: Bytes = prefix.into();
        let mut end = prefix.to_vec();
        // A prefix that is empty or all 0xff bytes has no successor, so the range has no upper bound.
        while end.pop_if(|last| *last == 0xff).is_some() {}
        match end.last_mut() {
            Some(last) => *last += 1,
            None => end = vec![0],
        }
        let key = if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix };
        Self { key, end: end.into() }
    }

    /// The keys from `start`, inclusive, to `end`, exclusive.
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { key: start.into(), end: end.into() }
    }

    /// The first key.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        &self.key
    }

    /// The first key after the range. Empty for a single key. A single zero byte means no upper bound.
    #[must_use]
    pub fn end(&self) -> &Bytes {
        &self.end
    }

    /// Builds a cheap request for the servers' revision. The request only counts a single key within the range, so
    /// permission to read the range is sufficient.
    pub(crate) fn revision_request(&self) -> RangeRequest {
        RangeRequest { key: self.key.clone(), count_only: true, ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_its_successor() {
        let end = |prefix: &'static [u8]| KeyRange::prefix(prefix).end;
        assert_eq!(end(b"/a/"), "/a0");
        assert_eq!(end(b"a\xff\xff"), "b");
        assert_eq!(end(b"\xff"), &b"\0"[..]);
        assert_eq!(KeyRange::prefix(""), KeyRange::between(&b"\0"[..], &b"\0"[..]));
    }
}
