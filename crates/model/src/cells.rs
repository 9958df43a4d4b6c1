//! The table of cells, which determines the keys that each cell in a cluster holds and the revisions it may use.

mod moves;

use std::fmt;

use bytes::{Buf as _, Bytes};
use sha2::{Digest as _, Sha256};
use tailwater_api::cells::{Cell, Detached, Span, Table};
use tailwater_api::etcdserverpb::{TxnRequest, request_op::Request};

use crate::{KeyRange, Revision};
pub(crate) use moves::overlaps;
pub use moves::{Keys, OpenMove};

/// The maximum number of cells. A cell's revisions equal its slot modulo this number, so no two cells share a revision.
pub const CELLS_MAX: usize = 64;

/// Returns the maximum revision increase per write. Divide a revision difference by this to estimate the number of
/// writes.
#[must_use]
pub fn stride(is_one_of_several: bool) -> i64 {
    if is_one_of_several { Slot::HOME.revision_after(Revision(0)).0 } else { 1 }
}

/// A cell's index in the table of cells. The home cell has slot 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(pub usize);

/// A set of cells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slots(u64);

/// The table of cells, indexed for lookups.
#[derive(Clone, PartialEq)]
pub struct CellTable {
    message: Table,
    /// Each row maps a key range to a cell. The range extends from the row's key up to the next row's key. The first
    /// row's key is empty.
    rows: Vec<(Bytes, Slot)>,
    id: u64,
    open_move: Option<OpenMove>,
}

impl Slot {
    /// The home cell, which holds the table of cells, leases, users and the compacted revision.
    pub const HOME: Self = Self(0);

    /// Returns the revision that this cell assigns to its next write after `revision`.
    #[must_use]
    #[expect(clippy::cast_possible_wrap, reason = "slots are small")]
    pub fn revision_after(self, revision: Revision) -> Revision {
        Revision(revision.0 + 1 + (self.0 as i64 - revision.0 - 1).rem_euclid(CELLS_MAX as i64))
    }
}

impl Slots {
    /// Returns a set that contains only `slot`.
    #[must_use]
    pub fn of(slot: Slot) -> Self {
        Self(1 << slot.0)
    }

    /// Returns the union of the two sets.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the set without `slot`.
    #[must_use]
    pub fn without(self, slot: Slot) -> Self {
        Self(self.0 & !Self::of(slot).0)
    }

    /// Returns the only cell in the set, or `None` if the set is empty or has several cells.
    #[must_use]
    pub fn sole(self) -> Option<Slot> {
        self.0.is_power_of_two().then(|| Slot(self.0.trailing_zeros() as usize))
    }

    /// Whether the set has no cell other than `own`.
    #[must_use]
    pub fn is_within(self, own: Option<Slot>) -> bool {
        own.is_some_and(|own| self.without(own) == Self::default())
    }

    /// Iterates in slot order.
    pub fn iter(self) -> impl Iterator<Item = Slot> {
        (0..CELLS_MAX).filter(move |slot| self.0 >> slot & 1 == 1).map(Slot)
    }
}

impl CellTable {
    /// Validates a table and indexes it for lookups.
    ///
    /// # Errors
    /// Fails if the table has no cells or too many, or if ranges are empty or overlap. The error message gives the
    /// reason.
    pub fn new(message: Table) -> Result<Self, String> {
        if !(1..=CELLS_MAX).contains(&message.cells.len()) {
            return Err(format!("a cluster must have 1 to {CELLS_MAX} cells"));
        }
        let cells = message.cells.iter().enumerate().skip(1);
        let mut spans: Vec<_> =
            cells.flat_map(|(slot, cell)| cell.spans.iter().map(move |span| (span, Slot(slot)))).collect();
        spans.sort_by_key(|(span, _)| &span.start);
        let mut rows = vec![(Bytes::new(), Slot::HOME)];
        for (Span { start, end }, slot) in spans {
            let (from, owner) = rows.last().expect("there is a first row");
            let name = &message.cells[slot.0].name;
            let shown = start.escape_ascii();
            if start.is_empty() || !end.is_empty() && end <= start {
                return Err(format!(
                    "the range of cell {name} from \"{shown}\" must have a first key, and end after it"
                ));
            }
            if start < from || *owner != Slot::HOME {
                let (_, other) = rows.iter().rfind(|(_, slot)| *slot != Slot::HOME).expect("a range ends there");
                return Err(format!(
                    "\"{shown}\" overlaps: it would belong to both cells {} and {name}",
                    message.cells[other.0].name
                ));
            }
            rows.pop_if(|(from, _)| from == start);
            rows.push((start.clone(), slot));
            rows.extend((!end.is_empty()).then(|| (end.clone(), Slot::HOME)));
        }
        let is_hashed = message.id == 0 && !message.secret.is_empty();
        let id = if is_hashed { (&Sha256::digest(&message.secret)[..]).get_u64() } else { message.id };
        let open_move = message.moving.as_ref().map(|it| OpenMove::new(it, message.cells.len())).transpose()?;
        Ok(Self { message, rows, id, open_move })
    }

    /// The table as it is stored and sent between nodes.
    #[must_use]
    pub fn message(&self) -> &Table {
        &self.message
    }

    /// Returns the table with its secret removed, so that it can be shown to clients.
    #[must_use]
    pub fn without_secret(&self) -> Table {
        Table { secret: Bytes::new(), id: self.id, ..self.message.clone() }
    }

    /// Like [`CellTable::without_secret`], but marks the table as describing the data of the cell with this cluster ID.
    /// Returns `None` if the table doesn't list that cell.
    #[must_use]
    pub fn as_part(&self, cluster_id: u64) -> Option<Table> {
        Some(Table { part: self[self.slot_of(cluster_id)?].name.clone(), ..self.without_secret() })
    }

    /// The cluster's ID, or 0 if the table wasn't created by a home cell.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// See [`Table::generation`].
    #[must_use]
    pub fn generation(&self) -> (u64, i64, usize) {
        self.message.generation()
    }

    /// Whether the cell that stores this table is detached, and so serves no keys.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.message.detached != Detached::Attached as i32
    }

    /// Whether the cluster has any cells besides the home cell.
    #[must_use]
    pub fn has_several(&self) -> bool {
        self.all().sole().is_none()
    }

    /// Whether both tables belong to the same cluster and have the same cell in `slot`. A replacement counts as a
    /// different cell.
    #[must_use]
    pub fn agrees(&self, other: &Self, slot: Slot) -> bool {
        let identity = |table: &Self| {
            table.cells().get(slot.0).map(|cell| (table.id, table.message.epoch, cell.cluster_id, cell.since))
        };
        identity(self) == identity(other)
    }

    /// Whether the cell in slot `own` may accept the table `next` from its home cell.
    #[must_use]
    pub fn continues_with(&self, next: &Self, own: Slot) -> bool {
        self.agrees(next, own) && self.agrees(next, Slot::HOME) && next.generation() >= self.generation()
    }

    /// Returns the slot of the cell with this name.
    ///
    /// # Errors
    /// Fails if no cell has this name. The error message lists the existing cells.
    pub fn named(&self, name: &str) -> Result<Slot, String> {
        self.all().iter().find(|slot| self[*slot].name == name).ok_or_else(|| {
            let names: Vec<_> = self.all().iter().map(|slot| &*self[slot].name).collect();
            format!("there is no cell {name:?}; the cells are {}", names.join(", "))
        })
    }

    /// Returns the archive folder for the cell called `name`, within the home cell's archive.
    #[must_use]
    pub fn archive_folder(name: &str) -> String {
        format!("cells/{name}")
    }

    /// All cells, indexed by slot, including removed ones.
    #[must_use]
    pub fn cells(&self) -> &[Cell] {
        &self.message.cells
    }

    /// Returns the set of all cells that haven't been removed.
    #[must_use]
    pub fn all(&self) -> Slots {
        Slots(self.cells().iter().rfold(0, |all, cell| all << 1 | u64::from(!cell.is_removed)))
    }

    /// Returns the slot of the cell with this cluster ID, or `None` if it hasn't been added yet or is detached.
    #[must_use]
    pub fn slot_of(&self, cluster_id: u64) -> Option<Slot> {
        self.cells().iter().position(|cell| cell.cluster_id == cluster_id).map(Slot).filter(|_| !self.is_detached())
    }

    /// Returns the cell that holds `key`.
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Slot {
        self.rows[self.row_of(key)].1
    }

    /// Returns the cells that overlap a range, given as etcd's `key` and `range_end`. An empty range is treated as its
    /// start key.
    #[must_use]
    pub fn owners(&self, key: &[u8], range_end: &[u8]) -> Slots {
        self.rows_of(key, range_end).iter().fold(Slots::default(), |all, (_, slot)| all.and(Slots::of(*slot)))
    }

    /// Returns the cells that own the keys in any of a txn's compares or branches.
    #[must_use]
    pub fn owners_of_txn<'a>(&self, txn: &'a TxnRequest) -> Slots {
        // A Kubernetes txn refers to the same key three times, so remember the last lookup instead of repeating it.
        let mut last = None;
        let mut further = |key: &'a [u8], range_end: &'a [u8]| {
            let is_repeated = range_end.is_empty() && last.replace(key) == Some(key);
            if is_repeated { Slots::default() } else { self.owners(key, range_end) }
        };
        let compared = txn.compare.iter().map(|compare| further(&compare.key, &compare.range_end));
        let compared = compared.fold(Slots::default(), Slots::and);
        let used = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()).map(|op| match op {
            Request::RequestRange(range) => further(&range.key, &range.range_end),
            Request::RequestPut(put) => further(&put.key, &[]),
            Request::RequestDeleteRange(delete) => further(&delete.key, &delete.range_end),
            Request::RequestTxn(inner) => self.owners_of_txn(inner),
        });
        used.fold(compared, Slots::and)
    }

    /// Returns the cells that overlap a quota's prefix. A user quota has no prefix, and belongs to the home cell.
    #[must_use]
    pub fn owners_of_quota(&self, prefix: &Bytes) -> Slots {
        let (key, range_end) = KeyRange::prefixed(prefix.clone()).to_etcd();
        if prefix.is_empty() { Slots::of(Slot::HOME) } else { self.owners(&key, &range_end) }
    }

    /// Returns the cells that hold keys in the folder `path`, which may end with a slash.
    #[must_use]
    pub fn owners_below(&self, path: &[u8]) -> Slots {
        let path = path.strip_suffix(b"/").unwrap_or(path);
        let row = self.row_of(path);
        if self.rows.get(row + 1).is_some_and(|(from, _)| from.starts_with(path)) {
            return self.owners(&[path, b"/"].concat(), &[path, b"0"].concat());
        }
        Slots::of(self.rows[row].1)
    }

    /// Splits a range at cell boundaries. Returns at least one part, in key order. A cell may get several parts.
    #[must_use]
    pub fn split(&self, range: &KeyRange) -> Vec<(Slot, KeyRange)> {
        let (key, range_end) = range.to_etcd();
        let rows = self.rows_of(&key, &range_end);
        let part = |(at, (from, slot)): (usize, &(Bytes, Slot))| {
            let end = rows.get(at + 1).map_or(&range_end, |(next, _)| next);
            (*slot, KeyRange::from_etcd(from.max(&key).clone(), end.clone()))
        };
        rows.iter().enumerate().map(part).collect()
    }

    fn row_of(&self, key: &[u8]) -> usize {
        self.rows.partition_point(|(from, _)| from.as_ref() <= key) - 1
    }

    fn rows_of(&self, key: &[u8], range_end: &[u8]) -> &[(Bytes, Slot)] {
        let first = self.row_of(key);
        let end = match range_end {
            [] => 0,
            [0] => self.rows.len(),
            end => self.rows.partition_point(|(from, _)| from.as_ref() < end),
        };
        &self.rows[first..end.max(first + 1)]
    }
}

impl std::ops::Index<Slot> for CellTable {
    type Output = Cell;

    fn index(&self, slot: Slot) -> &Cell {
        &self.message.cells[slot.0]
    }
}

impl Eq for CellTable {}

/// Omits the secret.
impl fmt::Debug for CellTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.cells()).finish()
    }
}

impl From<&KeyRange> for Span {
    fn from(range: &KeyRange) -> Self {
        let end = match range {
            KeyRange::Key(key) => [key, &b"\0"[..]].concat().into(),
            KeyRange::Span(_, end) => end.clone(),
            KeyRange::From(_) => Bytes::new(),
        };
        Self { start: range.start().clone(), end }
    }
}

impl From<&Span> for KeyRange {
    fn from(Span { start, end }: &Span) -> Self {
        if end.is_empty() { Self::From(start.clone()) } else { Self::Span(start.clone(), end.clone()) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use tailwater_api::etcdserverpb::Compare;

    use super::*;

    fn table(cells: &[&[(&'static str, &'static str)]]) -> Result<CellTable, String> {
        let cell = |(slot, spans): (usize, &[(&'static str, &'static str)])| Cell {
            name: format!("c{slot}"),
            spans: spans.iter().map(|&(start, end)| Span { start: start.into(), end: end.into() }).collect(),
            ..Cell::default()
        };
        let cells = [&[][..]].into_iter().chain(cells.iter().copied()).enumerate().map(cell).collect();
        CellTable::new(Table { cells, ..Table::default() })
    }

    #[test]
    fn empty_and_overlapping_ranges_are_refused() {
        assert_eq!(
            table(&[&[("a", "c")], &[("b", "d")]]).unwrap_err(),
            "\"b\" overlaps: it would belong to both cells c1 and c2"
        );
        assert_eq!(
            table(&[&[("x", "y")], &[("a", "")]]).unwrap_err(),
            "\"x\" overlaps: it would belong to both cells c2 and c1"
        );
        for span in [("b", "b"), ("b", "a"), ("", "a")] {
            assert!(table(&[&[span]]).unwrap_err().contains("must have a first key"));
        }
        assert_eq!(table(&[&[][..]; CELLS_MAX - 1]).unwrap().all().iter().count(), CELLS_MAX);
        assert!(table(&[&[][..]; CELLS_MAX]).is_err());
    }

    proptest! {
        #[test]
        fn a_cell_takes_the_next_revision_of_its_own(slot in 0..CELLS_MAX, revision in 1..1i64 << 53) {
            let next = Slot(slot).revision_after(Revision(revision)).0;
            prop_assert!(next > revision && next - revision <= 64 && next % 64 == i64::try_from(slot).unwrap());
        }

        #[test]
        fn a_folder_is_in_the_cells_of_its_range(path in "([a-d][./a]?[ab])?|[a-d]", slash in "/?") {
            let table = table(&[&[("a/b", "b.a"), ("d", "")], &[("b/", "b0")]]).unwrap();
            let expected = table.owners(format!("{path}/").as_bytes(), format!("{path}0").as_bytes());
            prop_assert_eq!(table.owners_below((path + &slash).as_bytes()), expected);
        }

        #[test]
        fn a_txn_is_in_the_cells_of_all_its_ranges(ranges in prop::collection::vec(("[a-c]", "[b-d]?"), 0..4)) {
            let table = table(&[&[("b", "c")], &[("c", "d")]]).unwrap();
            let each = ranges.iter().map(|(key, end)| table.owners(key.as_bytes(), end.as_bytes()));
            let expected = each.fold(Slots::default(), Slots::and);
            let compare = |(key, end): (String, String)| Compare { key: key.into(), range_end: end.into(), ..Compare::default() };
            let txn = TxnRequest { compare: ranges.into_iter().map(compare).collect(), ..TxnRequest::default() };
            prop_assert_eq!(table.owners_of_txn(&txn), expected);
        }

        #[test]
        fn parts_cover_a_range_exactly(key in "[a-g]{1,2}", end in "\0|[a-g]{0,2}", probe in "[a-g]{1,3}") {
            let table = table(&[&[("b", "c"), ("f", "")], &[("c", "cd")]]).unwrap();
            let range = KeyRange::from_etcd(key.clone().into(), end.clone().into());
            let parts = table.split(&range);
            let holders: Vec<_> = parts.iter().filter(|(_, part)| part.contains(probe.as_bytes())).map(|it| it.0).collect();
            let expected = range.contains(probe.as_bytes()).then(|| table.owner(probe.as_bytes()));
            prop_assert_eq!(holders, Vec::from_iter(expected));
            prop_assert!(range.is_empty() || parts.iter().all(|(_, part)| !part.is_empty()));
            let slots = parts.iter().fold(Slots::default(), |all, (slot, _)| all.and(Slots::of(*slot)));
            prop_assert_eq!(slots, table.owners(key.as_bytes(), end.as_bytes()));
        }
    }
}
