//! The terms of a log, one row for each election.

use std::collections::BTreeMap;

use tailwater_model::{ELECTIONS_MAX, Position, Term};

/// The first position of each known term, for the latest [`ELECTIONS_MAX`] elections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TermTable {
    by_first: BTreeMap<Position, Term>,
}

impl TermTable {
    /// Records that `term` starts at `first`. If this evicts the oldest term, returns that term's first position.
    pub(crate) fn begin(&mut self, first: Position, term: Term) -> Option<Position> {
        self.by_first.insert(first, term);
        if self.by_first.len() <= ELECTIONS_MAX {
            return None;
        }
        self.by_first.pop_first().map(|(oldest, _)| oldest)
    }

    /// Returns the term of a current or trimmed entry; `None` if it is before the start of the table.
    pub(crate) fn term_at(&self, position: Position) -> Option<Term> {
        self.by_first.range(..=position).next_back().map(|(_, term)| *term)
    }

    /// The newest term, with its first position.
    pub(crate) fn last(&self) -> Option<(Position, Term)> {
        self.by_first.last_key_value().map(|(first, term)| (*first, *term))
    }

    /// All terms, each with its first position, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Position, Term)> {
        self.by_first.iter().map(|(first, term)| (*first, *term))
    }
}
