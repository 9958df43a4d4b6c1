//! What moves mean for the table of cells: which keys a cell may serve, and from which revision on.

use tailwater_api::cells::range_move::Phase;
use tailwater_api::cells::{MovedRange, RangeMove, Span, Table};
use tailwater_api::etcdserverpb::{TxnRequest, request_op::Request};

use super::{CellTable, Slot, Slots};
use crate::{KeyRange, Revision, Scope};

/// The lowest served revision of a frozen range. No cell ever reaches it.
const NEVER: Revision = Revision(i64::MAX);

/// The keys that a request reads or writes.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    /// etcd's `key` and `range_end`.
    Range(&'a [u8], &'a [u8]),
    /// The keys of all compares and branches.
    Txn(&'a TxnRequest),
}

/// The move that is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenMove {
    /// The step that began the move.
    pub id: u64,
    /// The keys that move.
    pub range: KeyRange,
    /// The cell that the keys come from.
    pub source: Slot,
    /// The cell that the keys go to.
    pub target: Slot,
    /// How far the move has come.
    pub phase: Phase,
    /// See [`RangeMove::is_held`].
    pub is_held: bool,
}

impl OpenMove {
    pub(super) fn new(told: &RangeMove, cells: usize) -> Result<Self, String> {
        let source = Slot(told.source as usize);
        let target = Slot(told.target as usize);
        let range = told.span.as_ref().map(KeyRange::from).filter(|range| !range.is_empty());
        match range {
            Some(range) if source != target && source.max(target).0 < cells => {
                Ok(Self { id: told.id, range, source, target, phase: told.phase(), is_held: told.is_held })
            }
            _ => Err("a move must have a range of keys and two different cells".to_owned()),
        }
    }

    /// Whether the range has been switched to the target, or the move was cancelled. Only the sweep is left then.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        matches!(self.phase, Phase::Moved | Phase::Cancelled)
    }

    /// The cell that owns the range now.
    #[must_use]
    pub fn owner(&self) -> Slot {
        if self.phase == Phase::Moved { self.target } else { self.source }
    }

    /// The cell that may have a copy of the range, but doesn't own it.
    #[must_use]
    pub fn other(&self) -> Slot {
        if self.phase == Phase::Moved { self.source } else { self.target }
    }

    /// Whether the move affects a range, given as etcd's `key` and `range_end`.
    #[must_use]
    pub fn overlaps(&self, key: &[u8], range_end: &[u8]) -> bool {
        overlaps(&Span::from(&self.range), key, range_end)
    }
}

impl CellTable {
    /// Whether a move has ever begun. From then on, a cell may hold keys and history that it must not serve.
    #[must_use]
    pub fn has_moves(&self) -> bool {
        self.message.step > 0
    }

    /// The move that is under way, if any.
    #[must_use]
    pub fn open_move(&self) -> Option<&OpenMove> {
        self.open_move.as_ref()
    }

    /// The move that is under way, if its range is frozen.
    #[must_use]
    pub fn frozen(&self) -> Option<&OpenMove> {
        self.open_move().filter(|open| open.phase == Phase::Frozen)
    }

    /// Whether the cell in slot `own` may serve `keys` from its state at `revision`. A replica that is catching up can
    /// have a table that is newer than its state.
    #[inline]
    #[must_use]
    pub fn serves(&self, own: Option<Slot>, revision: Revision, keys: Keys<'_>) -> bool {
        self.owners_of(keys).is_within(own) && (!self.has_moves() || revision >= self.served_from(keys))
    }

    /// Returns the cells that own any of `keys`.
    #[inline]
    #[must_use]
    pub(crate) fn owners_of(&self, keys: Keys<'_>) -> Slots {
        match keys {
            Keys::Range(key, range_end) => self.owners(key, range_end),
            Keys::Txn(txn) => self.owners_of_txn(txn),
        }
    }

    /// Returns the revision at which any key of a range last moved, or 0. The range's history below that revision
    /// counts as compacted.
    #[must_use]
    pub fn moved_at(&self, key: &[u8], range_end: &[u8]) -> Revision {
        let is_affected = |moved: &&MovedRange| moved.span.as_ref().is_some_and(|it| overlaps(it, key, range_end));
        Revision(self.message.moved.iter().rfind(is_affected).map_or(0, |moved| moved.since))
    }

    /// Returns the revision at which any range last moved, or 0.
    #[must_use]
    pub fn last_moved_at(&self) -> Revision {
        Revision(self.message.moved.last().map_or(0, |moved| moved.since))
    }

    /// Whether `later` differs from this table only by the steps of moves that this table lacks.
    #[must_use]
    pub fn lacks_steps_of(&self, later: &Self) -> bool {
        let lineage = |table: &Self| (table.id, table.message.epoch, table.message.version);
        lineage(self) == lineage(later) && self.message.step < later.message.step
    }

    /// Returns the table in which `range` belongs to `target` since the revision `since`.
    #[must_use]
    pub fn with_moved(&self, range: &KeyRange, target: Slot, since: Revision) -> Table {
        let mut table = self.message.clone();
        let span = Span::from(range);
        for (slot, cell) in table.cells.iter_mut().enumerate().skip(1) {
            cell.spans = if Slot(slot) == target {
                let ranges: Vec<_> = cell.spans.iter().chain([&span]).map(KeyRange::from).collect();
                Scope::new(&ranges).spans().iter().map(Span::from).collect()
            } else {
                cell.spans.iter().flat_map(|held| without(held, &span)).collect()
            };
        }
        table.moved.retain(|earlier| earlier.span.as_ref().is_some_and(|it| !without(it, &span).is_empty()));
        table.moved.push(MovedRange { span: Some(span), since: since.0 });
        table
    }

    fn served_from(&self, keys: Keys<'_>) -> Revision {
        match keys {
            Keys::Range(key, range_end) if self.frozen().is_some_and(|it| it.overlaps(key, range_end)) => NEVER,
            Keys::Range(key, range_end) => self.moved_at(key, range_end),
            Keys::Txn(txn) => {
                let compared = txn.compare.iter().map(|compare| Keys::Range(&compare.key, &compare.range_end));
                let requests = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
                let used = requests.map(|request| match request {
                    Request::RequestRange(range) => Keys::Range(&range.key, &range.range_end),
                    Request::RequestPut(put) => Keys::Range(&put.key, &[]),
                    Request::RequestDeleteRange(delete) => Keys::Range(&delete.key, &delete.range_end),
                    Request::RequestTxn(inner) => Keys::Txn(inner),
                });
                compared.chain(used).map(|keys| self.served_from(keys)).max().unwrap_or_default()
            }
        }
    }
}

/// Whether a span overlaps a range, given as etcd's `key` and `range_end`. An empty range is treated as its start key,
/// as in routing.
pub(crate) fn overlaps(span: &Span, key: &[u8], range_end: &[u8]) -> bool {
    let reaches_start = key >= &span.start[..] || range_end == [0] || range_end > &span.start[..];
    reaches_start && (span.end.is_empty() || key < &span.end[..])
}

/// Returns the parts of `held` that are outside of `taken`.
fn without(held: &Span, taken: &Span) -> Vec<Span> {
    let ends_after = |span: &Span, key| span.end.is_empty() || span.end > key;
    if !ends_after(held, taken.start.clone()) || !ends_after(taken, held.start.clone()) {
        return vec![held.clone()];
    }
    let mut parts = Vec::new();
    if held.start < taken.start {
        parts.push(Span { start: held.start.clone(), end: taken.start.clone() });
    }
    if !taken.end.is_empty() && ends_after(held, taken.end.clone()) {
        parts.push(Span { start: taken.end.clone(), end: held.end.clone() });
    }
    parts
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use tailwater_api::cells::Cell;

    use super::*;

    fn three_cells() -> CellTable {
        CellTable::new(Table { cells: vec![Cell::default(); 3], step: 1, ..Table::default() }).unwrap()
    }

    proptest! {
        #[test]
        fn a_key_belongs_to_the_target_of_its_last_move(
            moves in prop::collection::vec(("[a-e]", "[b-f]?", 0..3usize), 1..6),
            probe in "[a-g]{1,2}",
        ) {
            let mut table = three_cells();
            let mut expected = (Slot::HOME, Revision(0));
            for (since, (start, end, target)) in (10..).zip(moves) {
                let range = KeyRange::from(&Span { start: start.into(), end: end.into() });
                if range.is_empty() {
                    continue;
                }
                table = CellTable::new(table.with_moved(&range, Slot(target), Revision(since))).unwrap();
                if range.contains(probe.as_bytes()) {
                    expected = (Slot(target), Revision(since));
                }
            }
            prop_assert_eq!((table.owner(probe.as_bytes()), table.moved_at(probe.as_bytes(), b"")), expected);
        }
    }

    #[test]
    fn a_range_is_served_only_while_it_is_not_frozen_and_from_its_move_on() {
        let range = KeyRange::Span("b".into(), "d".into());
        let mut open = RangeMove { span: Some(Span::from(&range)), target: 1, ..RangeMove::default() };
        open.set_phase(Phase::Frozen);
        let frozen = CellTable::new(Table { moving: Some(open), ..three_cells().message }).unwrap();
        let home_serves = |key: &str, end: &str| {
            frozen.serves(Some(Slot::HOME), Revision(5), Keys::Range(key.as_bytes(), end.as_bytes()))
        };
        for (key, end) in [("a", ""), ("a", "b"), ("d", ""), ("d", "\0")] {
            assert!(home_serves(key, end), "{key:?} to {end:?}");
        }
        for (key, end) in [("b", ""), ("cz", ""), ("a", "ba"), ("a", "\0"), ("c", "z")] {
            assert!(!home_serves(key, end), "{key:?} to {end:?}");
        }
        let moved = CellTable::new(three_cells().with_moved(&range, Slot(1), Revision(9))).unwrap();
        let serves = |slot, revision| moved.serves(Some(Slot(slot)), Revision(revision), Keys::Range(b"c", b""));
        assert_eq!([serves(1, 8), serves(1, 9), serves(0, 9)], [false, true, false]);
    }
}
