//! The set of keys that a replica holds.

use bytes::{BufMut, Bytes, BytesMut};

use crate::KeyRange;

/// A union of key ranges. The default covers all keys.
///
/// Invariant: `spans` are sorted and non-empty, and never overlap or touch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    spans: Vec<KeyRange>,
}

impl Default for Scope {
    fn default() -> Self {
        Self { spans: vec![KeyRange::all()] }
    }
}

impl Scope {
    /// Creates a scope from ranges, which may be unsorted and may overlap. An empty list means all keys.
    #[must_use]
    pub fn new(ranges: &[KeyRange]) -> Self {
        if ranges.is_empty() {
            return Self::default();
        }
        let mut bounds: Vec<_> = ranges.iter().filter(|range| !range.is_empty()).map(bounds).collect();
        bounds.sort_unstable();
        let mut merged: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        for (start, end) in bounds {
            match merged.last_mut() {
                Some((_, last)) if last.as_ref().is_none_or(|last| *last >= start) => {
                    if last.is_some() && end.as_ref().is_none_or(|end| last.as_ref() < Some(end)) {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        let span = |(start, end)| match end {
            Some(end) => KeyRange::Span(start, end),
            None => KeyRange::From(start),
        };
        Self { spans: merged.into_iter().map(span).collect() }
    }

    /// Whether the scope covers all keys.
    #[must_use]
    pub fn is_all(&self) -> bool {
        matches!(self.spans.as_slice(), [KeyRange::From(start)] if start.is_empty())
    }

    /// Returns the spans in key order. [`Scope::new`] rebuilds the same scope from them, unless the scope is empty.
    #[must_use]
    pub fn spans(&self) -> &[KeyRange] {
        &self.spans
    }

    /// Returns the ranges in the form that requests and configuration use: an empty list means all keys.
    #[must_use]
    pub fn ranges(&self) -> &[KeyRange] {
        if self.is_all() { &[] } else { &self.spans }
    }

    /// Whether `key` is in the scope.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let at = self.spans.partition_point(|span| span.start().as_ref() <= key);
        at > 0 && self.spans[at - 1].contains(key)
    }

    /// Whether any key of `range` is in the scope.
    #[must_use]
    pub fn meets(&self, range: &KeyRange) -> bool {
        !range.is_empty()
            && self.spans().iter().any(|span| span.contains(range.start()) || range.contains(span.start()))
    }

    /// Whether every key of `range` is in the scope.
    #[must_use]
    pub fn covers(&self, range: &KeyRange) -> bool {
        if range.is_empty() {
            return true;
        }
        let (start, end) = bounds(range);
        let at = self.spans.partition_point(|span| *span.start() <= start);
        // Adjacent spans are merged, so a covered range is within a single span.
        at > 0
            && match (bounds(&self.spans[at - 1]).1, end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(own), Some(end)) => end <= own,
            }
    }

    /// Whether the scope covers all of `ranges`. An empty list means all keys.
    #[must_use]
    pub fn covers_all(&self, ranges: &[KeyRange]) -> bool {
        if ranges.is_empty() { self.is_all() } else { ranges.iter().all(|range| self.covers(range)) }
    }
}

/// Returns the start and end of a non-empty range. An end of `None` means unbounded.
fn bounds(range: &KeyRange) -> (Bytes, Option<Bytes>) {
    match range {
        KeyRange::Key(key) => {
            let mut end = BytesMut::with_capacity(key.len() + 1);
            end.put_slice(key);
            end.put_u8(0);
            (key.clone(), Some(end.freeze()))
        }
        KeyRange::Span(start, end) => (start.clone(), Some(end.clone())),
        KeyRange::From(start) => (start.clone(), None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0u8..3, 0..3).prop_map(Bytes::from)
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        prop_oneof![
            key().prop_map(KeyRange::Key),
            (key(), key()).prop_map(|(start, end)| KeyRange::Span(start, end)),
            key().prop_map(KeyRange::From),
        ]
    }

    /// Returns enough keys to distinguish any two generated ranges.
    fn keys() -> Vec<Vec<u8>> {
        let mut keys = vec![vec![]];
        for len in 1..=3 {
            keys.extend((0..3u8.pow(len)).map(|n| (0..len).map(|d| n / 3u8.pow(d) % 3).collect()));
        }
        keys
    }

    proptest! {
        #[test]
        fn scope_is_the_union_of_its_ranges(ranges in prop::collection::vec(range(), 1..5), asked in range()) {
            let scope = Scope::new(&ranges);
            for key in keys() {
                prop_assert_eq!(scope.contains(&key), ranges.iter().any(|r| r.contains(&key)), "{:?}", key);
            }
            // The first missing key is either a bound of a range or the successor of a single key.
            let is_inside = keys().iter().filter(|key| asked.contains(key)).all(|key| scope.contains(key));
            prop_assert_eq!(scope.covers(&asked), is_inside, "{:?} {:?}", scope, asked);
            prop_assert!(scope.spans().is_empty() || Scope::new(scope.spans()) == scope);
        }
    }

    #[test]
    fn empty_range_list_means_all_keys() {
        let all = Scope::new(&[]);
        assert!(all.is_all() && all.covers_all(&[]) && all.covers(&KeyRange::all()) && all.ranges().is_empty());
        let some = Scope::new(&[KeyRange::from_etcd(Bytes::from_static(b"a"), Bytes::from_static(b"b"))]);
        assert!(!some.covers_all(&[]) && !some.is_all());
        assert!(
            Scope::new(&[
                KeyRange::Span(Bytes::new(), Bytes::from_static(b"b")),
                KeyRange::From(Bytes::from_static(b"b"))
            ])
            .is_all()
        );
    }
}
