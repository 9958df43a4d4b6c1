//! Caches the number of remaining keys for paginated lists.
//!
//! Each page reports the number of keys in its range, and the next page starts after its last key, at the same
//! revision. At the newest revision, the key tree provides this count. At an older revision, every page would have to
//! visit all keys that have changed since, or make the source visit every key. To avoid that, each page leaves the count
//! of the keys after it. A client may ask several nodes in turn, so any later page can start from that count.
//!
//! Invariant: a cached count never changes, because it belongs to a fixed revision.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{KeyRange, Revision};

/// Maximum number of cached counts. Beyond this, the oldest count is evicted, and that list's keys must be counted
/// again.
const LISTS_MAX: usize = 256;
/// Maximum size of a cached range's bounds, in bytes. Keeps entries small.
const RANGE_BYTES_MAX: usize = 4 << 10;

/// How many keys are left after each page.
#[derive(Default)]
pub(crate) struct Pages {
    left: Mutex<VecDeque<Left>>,
}

/// The key count of one range at one revision.
struct Left {
    /// See [`crate::ReadSnapshot::history_number`].
    history_number: u64,
    at: Revision,
    /// Copied, so that it doesn't keep the request's buffer alive.
    range: KeyRange,
    keys: usize,
}

impl Pages {
    /// Caches the number of keys in `range` that were live at `at`.
    pub(crate) fn note(&self, history_number: u64, at: Revision, range: &KeyRange, keys: usize) {
        let (start, end) = range.to_etcd();
        if start.len() + end.len() > RANGE_BYTES_MAX {
            return;
        }
        let range = KeyRange::from_etcd(start.to_vec().into(), end.to_vec().into());
        let mut left = self.left.lock();
        if left.len() == LISTS_MAX {
            left.pop_front();
        }
        left.push_back(Left { history_number, at, range, keys });
    }

    /// Returns the count that a page of `range` at `at` can start from: its first key, and its number of keys.
    pub(crate) fn find(&self, history_number: u64, at: Revision, range: &KeyRange) -> Option<(Bytes, usize)> {
        let left = self.left.lock();
        let closest = &left[closest(&left, history_number, at, range)?];
        Some((closest.range.start().clone(), closest.keys))
    }

    /// Removes that count. Call it only once the page is complete, because a read starts again if its revision leaves
    /// the window.
    pub(crate) fn forget(&self, history_number: u64, at: Revision, range: &KeyRange) {
        let mut left = self.left.lock();
        if let Some(place) = closest(&left, history_number, at, range) {
            left.remove(place);
        }
    }
}

/// Returns the place of the count at `at` that begins closest before `range`, and ends where it does.
fn closest(left: &VecDeque<Left>, history_number: u64, at: Revision, range: &KeyRange) -> Option<usize> {
    let (start, end) = range.to_etcd();
    let is_earlier = |left: &Left| {
        (left.history_number, left.at) == (history_number, at)
            && *left.range.start() <= start
            && left.range.to_etcd().1 == end
    };
    let earlier = left.iter().enumerate().filter(|(_, left)| is_earlier(left));
    earlier.max_by_key(|(_, left)| left.range.start()).map(|(place, _)| place)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(key: &'static str) -> KeyRange {
        KeyRange::Span(key.into(), "z".into())
    }

    #[test]
    fn a_count_serves_its_range_revision_and_log_history_until_it_is_forgotten() {
        let pages = Pages::default();
        let (history_number, at) = (1, Revision(7));
        pages.note(history_number, at, &behind("k"), 5);
        assert_eq!(pages.find(2, at, &behind("k")), None);
        assert_eq!(pages.find(history_number, Revision(8), &behind("k")), None);
        assert_eq!(pages.find(history_number, at, &behind("j")), None);
        assert_eq!(pages.find(history_number, at, &KeyRange::From("k".into())), None);
        for _attempt in 0..2 {
            assert_eq!(pages.find(history_number, at, &behind("k")), Some(("k".into(), 5)));
        }
        pages.forget(history_number, at, &behind("k"));
        assert_eq!(pages.find(history_number, at, &behind("k")), None);
    }

    #[test]
    fn a_later_page_gets_the_closest_count() {
        let pages = Pages::default();
        for (start, keys) in [("k", 5), ("c", 9), ("p", 2)] {
            pages.note(1, Revision(7), &behind(start), keys);
        }
        assert_eq!(pages.find(1, Revision(7), &behind("m")), Some(("k".into(), 5)));
    }

    #[test]
    fn cache_is_bounded() {
        let pages = Pages::default();
        let (history_number, long) = (1, "k".repeat(RANGE_BYTES_MAX));
        pages.note(history_number, Revision(1), &KeyRange::Span(long.into(), "z".into()), 5);
        assert!(pages.left.lock().is_empty());
        for at in 0..1000 {
            pages.note(history_number, Revision(at), &behind("k"), 5);
        }
        assert_eq!(pages.left.lock().len(), LISTS_MAX);
        assert_eq!(pages.find(history_number, Revision(999), &behind("k")), Some(("k".into(), 5)));
        assert_eq!(pages.find(history_number, Revision(1), &behind("k")), None);
    }
}
