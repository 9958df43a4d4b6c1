//! Caches the number of remaining keys for paginated lists.
//!
//! Each page reports the number of keys in its range, and the next page has the rest of that range, at the same
//! revision. At the newest revision, the key tree provides this count. At an older revision, every page would have to
//! visit all keys that have changed since, or make the source visit every key. To avoid that, each page leaves the count
//! of that rest. A client may ask several nodes in turn, so any later page can start from that count.
//!
//! Invariant: a cached count never changes, because it belongs to a fixed revision.

use std::collections::VecDeque;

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
        let range = match range {
            KeyRange::Span(..) => KeyRange::Span(start.to_vec().into(), end.to_vec().into()),
            KeyRange::From(_) => KeyRange::From(start.to_vec().into()),
            KeyRange::Key(_) => return,
        };
        let mut left = self.left.lock();
        if left.len() == LISTS_MAX {
            left.pop_front();
        }
        left.push_back(Left { history_number, at, range, keys });
    }

    /// Returns the count that a page of `range` at `at` can start from, and the keys of that count that aren't in `range`.
    pub(crate) fn find(&self, history_number: u64, at: Revision, range: &KeyRange) -> Option<(KeyRange, usize)> {
        let left = self.left.lock();
        let closest = &left[closest(&left, history_number, at, range)?];
        Some((skipped(&closest.range, range)?, closest.keys))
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

/// Returns the place of the smallest count at `at` that includes `range`.
fn closest(left: &VecDeque<Left>, history_number: u64, at: Revision, range: &KeyRange) -> Option<usize> {
    let is_earlier =
        |left: &Left| (left.history_number, left.at) == (history_number, at) && skipped(&left.range, range).is_some();
    let earlier = left.iter().enumerate().filter(|(_, left)| is_earlier(left));
    earlier.min_by_key(|(_, left)| left.keys).map(|(place, _)| place)
}

/// If `range` is the end or the start of `counted`, returns the other part.
fn skipped(counted: &KeyRange, range: &KeyRange) -> Option<KeyRange> {
    let (from, until) = match (counted, range) {
        (KeyRange::From(first), KeyRange::From(start)) => (first, start),
        (KeyRange::Span(first, last), KeyRange::Span(start, end)) if last == end => (first, start),
        (KeyRange::Span(first, last), KeyRange::Span(start, end)) if first == start => (end, last),
        _ => return None,
    };
    (from <= until).then(|| KeyRange::Span(from.clone(), until.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(key: &'static str) -> KeyRange {
        span(key, "z")
    }

    fn span(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::Span(start.into(), end.into())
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
            assert_eq!(pages.find(history_number, at, &behind("k")), Some((span("k", "k"), 5)));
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
        assert_eq!(pages.find(1, Revision(7), &behind("m")), Some((span("k", "m"), 5)));
        assert_eq!(pages.find(1, Revision(7), &span("c", "m")), Some((span("m", "z"), 9)), "a descending page");
        assert_eq!(pages.find(1, Revision(7), &span("d", "m")), None);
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
        assert_eq!(pages.find(history_number, Revision(999), &behind("k")), Some((span("k", "k"), 5)));
        assert_eq!(pages.find(history_number, Revision(1), &behind("k")), None);
    }
}
