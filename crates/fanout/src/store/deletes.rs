//! A fanout's delete summary. Watchers of the same wide range share one search of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_model::{DeleteSummary, KeyRange, Revision};

/// A range counts as wide if it overlaps more of the summary's intervals than this.
const NARROW_INTERVALS_MAX: usize = 32;
/// Maximum number of remembered results.
const WIDE_RANGES_MAX: usize = 1024;
/// The result for a range with longer keys isn't remembered.
const RANGE_BYTES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Deletes {
    summary: DeleteSummary,
    /// The last delete in each wide range that was searched since the summary last changed.
    wide: BTreeMap<KeyRange, Revision>,
}

impl Deletes {
    pub(crate) fn summary(&self) -> &DeleteSummary {
        &self.summary
    }

    pub(super) fn summary_mut(&mut self) -> &mut DeleteSummary {
        self.wide.clear();
        &mut self.summary
    }

    /// See [`DeleteSummary::last_in`].
    pub(crate) fn last_in(&mut self, range: &KeyRange) -> Revision {
        if let Some(last) = self.wide.get(range) {
            return *last;
        }
        let intervals = self.summary.intervals_in(range);
        let (count, last) = intervals.fold((0, Revision(0)), |(count, last), at| (count + 1, at.max(last)));
        if count > NARROW_INTERVALS_MAX {
            self.remember(range, last);
        }
        last
    }

    fn remember(&mut self, range: &KeyRange, last: Revision) {
        // The keys may be slices of a large request.
        let copy = Bytes::copy_from_slice;
        let range = match range {
            KeyRange::Span(start, end) if start.len() + end.len() <= RANGE_BYTES_MAX => {
                KeyRange::Span(copy(start), copy(end))
            }
            KeyRange::From(start) if start.len() <= RANGE_BYTES_MAX => KeyRange::From(copy(start)),
            _ => return,
        };
        if self.wide.len() >= WIDE_RANGES_MAX {
            self.wide.clear();
        }
        self.wide.insert(range, last);
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::Event;

    use super::*;

    #[test]
    fn a_wide_range_is_remembered_until_the_next_delete() {
        let mut deletes = Deletes::default();
        for revision in 2..100 {
            let event = Event::delete(Revision(revision), 0, format!("pods/{revision}").as_bytes(), None);
            deletes.summary_mut().note(&[event]);
            assert_eq!(deletes.last_in(&KeyRange::prefixed("pods/".into())), Revision(revision));
            assert_eq!(deletes.last_in(&KeyRange::Key("pods/2".into())), Revision(2));
        }
        assert_eq!(deletes.wide, [(KeyRange::prefixed("pods/".into()), Revision(99))].into());
    }
}
