//! Decides which keys of a range are in the answer, and in which order: etcd's filters, sort and limit.
//!
//! The state machine, a fanout and a gateway all select with this code. Only a sort by value looks at values, so callers
//! select first, and load the values of the answer afterwards.

use std::sync::Arc;

use tailwater_api::compare::Compared;
use tailwater_api::etcdserverpb::RangeRequest;
use tailwater_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use tailwater_api::mvccpb::KeyValue;

use crate::Event;

/// A [`Selector`] gathers at least this many bytes before it drops keys, so that small keys are dropped in batches.
const GATHERED_BYTES_MIN: usize = 16 << 10;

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

/// A range request's filters, order and limit. The default selects all keys, in key order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The maximum number of keys, or 0 for all.
    pub limit: usize,
    /// The field to sort by, and whether the order is descending. Ties stay in key order.
    pub sort: Option<(SortBy, bool)>,
    /// Whether only the lowest `limit + 1` keys are sorted. etcd does that if a request has a sort target but no order.
    pub sorts_first_keys: bool,
    /// Inclusive bounds on the revisions of a key: (min_mod, max_mod, min_create, max_create). 0 means no bound.
    pub revision_bounds: (i64, i64, i64, i64),
}

/// A version of a key that can be selected.
pub trait Candidate {
    /// The key.
    fn key(&self) -> &[u8];

    /// The other fields. The value may be left out, unless the selection [compares values](Selection::compares_values).
    fn fields(&self) -> Compared<'_>;

    /// The revision of the last change, for types that have it without decoding the other fields.
    fn mod_revision(&self) -> i64 {
        self.fields().mod_revision
    }
}

impl Selection {
    /// Reads a request as etcd does.
    #[must_use]
    pub fn of(request: &RangeRequest) -> Self {
        let by = match request.sort_target() {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::Create,
            SortTarget::Mod => SortBy::Mod,
            SortTarget::Value => SortBy::Value,
        };
        let order = request.sort_order();
        let mut selection = Self {
            limit: usize::try_from(request.limit).unwrap_or(0),
            sort: Some((by, order == SortOrder::Descend)).filter(|sort| *sort != (SortBy::Key, false)),
            sorts_first_keys: false,
            revision_bounds: (
                request.min_mod_revision,
                request.max_mod_revision,
                request.min_create_revision,
                request.max_create_revision,
            ),
        };
        selection.sorts_first_keys =
            selection.sort.is_some() && order == SortOrder::None && selection.limit > 0 && !selection.is_filtered();
        selection
    }

    /// Selects the lowest `limit` keys, or all for 0.
    #[must_use]
    pub fn first(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// If only the lowest keys of the range matter, returns how many. One beyond the limit shows whether there are more.
    #[must_use]
    pub fn keys_from_start(&self) -> Option<usize> {
        self.keys_at_one_end().filter(|_| self.sort.is_none() || self.sorts_first_keys)
    }

    /// Like [`Selection::keys_from_start`], for the highest keys.
    #[must_use]
    pub fn keys_from_end(&self) -> Option<usize> {
        self.keys_at_one_end().filter(|_| self.sort == Some((SortBy::Key, true)))
    }

    fn keys_at_one_end(&self) -> Option<usize> {
        (self.limit > 0 && !self.is_filtered()).then(|| self.limit.saturating_add(1))
    }

    /// Whether many of the keys that are looked at may not be in the answer.
    #[must_use]
    pub fn may_drop_many(&self) -> bool {
        self.is_filtered() || (self.limit > 0 && self.keys_from_start().is_none())
    }

    /// Whether selecting needs the values.
    #[must_use]
    pub fn compares_values(&self) -> bool {
        matches!(self.sort, Some((SortBy::Value, _)))
    }

    /// Whether `found` passes the filters.
    pub fn admits(&self, found: &impl Candidate) -> bool {
        let (min_mod, max_mod, min_create, max_create) = self.revision_bounds;
        let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
        within(found.mod_revision(), min_mod, max_mod)
            && ((min_create, max_create) == (0, 0) || within(found.fields().create_revision, min_create, max_create))
    }

    fn is_filtered(&self) -> bool {
        self.revision_bounds != (0, 0, 0, 0)
    }

    /// Sorts `found`, and cuts it at the limit.
    fn sort_and_cut<T: Candidate>(&self, found: &mut Vec<T>) {
        let limit = if self.limit == 0 { found.len() } else { self.limit };
        let Some((by, is_descending)) = self.sort else { return found.truncate(limit) };
        let places = match by {
            SortBy::Key => best(found.iter().map(T::key), is_descending, limit),
            SortBy::Version => best(found.iter().map(|found| found.fields().version), is_descending, limit),
            SortBy::Create => best(found.iter().map(|found| found.fields().create_revision), is_descending, limit),
            SortBy::Mod => best(found.iter().map(T::mod_revision), is_descending, limit),
            SortBy::Value => best(found.iter().map(|found| found.fields().value), is_descending, limit),
        };
        let mut all: Vec<_> = found.drain(..).map(Some).collect();
        found.extend(places.into_iter().filter_map(|place| all[place].take()));
    }
}

/// Returns the places of the first `limit` of `fields` in sorted order. Ties keep their order.
fn best<F: Ord>(fields: impl Iterator<Item = F>, is_descending: bool, limit: usize) -> Vec<usize> {
    let mut ranked: Vec<(F, usize)> = fields.zip(0..).collect();
    let order = |one: &(F, usize), other: &(F, usize)| {
        let by_field = if is_descending { other.0.cmp(&one.0) } else { one.0.cmp(&other.0) };
        by_field.then(one.1.cmp(&other.1))
    };
    if limit < ranked.len() {
        ranked.select_nth_unstable_by(limit, order);
        ranked.truncate(limit);
    }
    ranked.sort_unstable_by(order);
    ranked.into_iter().map(|(_, place)| place).collect()
}

/// Applies a [`Selection`] to keys that arrive in batches. With a limit, it keeps only the best so far: after each batch,
/// at most about twice their bytes.
pub struct Selector<T> {
    selection: Selection,
    size_of: fn(&T) -> usize,
    kept: Vec<T>,
    bytes: usize,
    /// The bytes that were left after the last cut.
    best_bytes: usize,
    /// The number of keys so far, and of those that have passed the filters.
    seen: usize,
    passed: usize,
}

impl<T: Candidate> Selector<T> {
    /// Begins a selection. `size_of` returns the bytes that a key takes.
    #[must_use]
    pub fn new(selection: Selection, size_of: fn(&T) -> usize) -> Self {
        Self { selection, size_of, kept: Vec::new(), bytes: 0, best_bytes: 0, seen: 0, passed: 0 }
    }

    /// The most keys that the next batch may have. 0 if no later key can change the answer.
    #[must_use]
    pub fn wanted(&self) -> usize {
        match self.selection.keys_from_start() {
            Some(keys) => keys.saturating_sub(self.seen),
            None if self.selection.sort.is_none() && self.has_more() => 0,
            None => usize::MAX,
        }
    }

    /// Takes the next keys. They must come in key order, unless they are sorted by key.
    pub fn add(&mut self, mut found: Vec<T>) {
        self.seen += found.len();
        if self.selection.is_filtered() {
            found.retain(|found| self.selection.admits(found));
        }
        self.passed += found.len();
        self.bytes += found.iter().map(self.size_of).sum::<usize>();
        if self.kept.is_empty() {
            self.kept = found;
        } else {
            self.kept.append(&mut found);
        }
        let is_due = self.bytes >= 2 * self.best_bytes + GATHERED_BYTES_MIN;
        if is_due && self.has_more() && self.selection.may_drop_many() {
            self.selection.sort_and_cut(&mut self.kept);
            self.bytes = self.kept.iter().map(self.size_of).sum();
            self.best_bytes = self.bytes;
        }
    }

    /// The number of keys so far, before filters and the limit.
    #[must_use]
    pub fn seen(&self) -> usize {
        self.seen
    }

    /// The number of keys that are kept now, and their bytes.
    #[must_use]
    pub fn kept(&self) -> (usize, usize) {
        (self.kept.len(), self.bytes)
    }

    /// Returns the keys of the answer, and whether the limit has cut it.
    #[must_use]
    pub fn finish(mut self) -> (Vec<T>, bool) {
        let has_more = self.has_more();
        self.selection.sort_and_cut(&mut self.kept);
        (self.kept, has_more)
    }

    fn has_more(&self) -> bool {
        (1..self.passed).contains(&self.selection.limit)
    }
}

impl Candidate for Arc<Event> {
    #[inline]
    fn key(&self) -> &[u8] {
        Event::key(self)
    }

    #[inline]
    fn fields(&self) -> Compared<'_> {
        self.compared()
    }

    #[inline]
    fn mod_revision(&self) -> i64 {
        self.revision().0
    }
}

impl Candidate for KeyValue {
    fn key(&self) -> &[u8] {
        &self.key
    }

    fn fields(&self) -> Compared<'_> {
        let Self { version, create_revision, mod_revision, lease, .. } = *self;
        Compared { version, create_revision, mod_revision, lease, value: &self.value }
    }
}

#[cfg(test)]
mod tests;
