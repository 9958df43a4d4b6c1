//! Computes the CRC-32C of rows in revision order, although they are read in a different order.
//!
//! The rows make up the whole store, so they are too large to sort. Instead, only their checksums and lengths are
//! sorted and then joined.

use tailwater_model::Revision;

use super::checksum::Checksum;

/// Maximum number of rows sorted at once, at 20 bytes each. A larger store takes several passes.
const ROWS_MAX: usize = 1 << 24;

/// A row's (revision, sub), length and CRC.
#[derive(Clone, Copy)]
struct Row {
    /// Using a byte array avoids alignment padding.
    revision: [u8; 8],
    sub: u32,
    len: u32,
    crc: u32,
}

impl Row {
    /// Returns (revision, sub) as one number, which is quick to compare. Revisions are never negative.
    fn place(&self) -> u128 {
        (u128::from(u64::from_ne_bytes(self.revision)) << u32::BITS) | u128::from(self.sub)
    }
}

/// Accumulates the checksum of rows over one or more passes.
pub(super) struct Ordered {
    hash: u32,
    rows: Vec<Row>,
    rows_max: usize,
    /// The last row that earlier passes have hashed.
    taken: Option<u128>,
    /// The first row that is deferred to another pass. All later rows are deferred too.
    cut: Option<u128>,
    has_begun: bool,
}

impl Ordered {
    /// Starts from `hash`, the checksum of the bytes before the first row.
    pub(super) fn new(hash: u32) -> Self {
        Self { hash, rows: Vec::new(), rows_max: ROWS_MAX, taken: None, cut: None, has_begun: false }
    }

    /// Finishes the previous pass. Returns `true` if another pass is needed, in which the caller must add all rows.
    pub(super) fn begin_pass(&mut self) -> bool {
        self.rows.sort_unstable_by_key(Row::place);
        for row in &self.rows {
            self.hash = Checksum { crc: row.crc, len: row.len.into() }.after(self.hash);
        }
        self.taken = self.rows.last().map(Row::place).or(self.taken);
        self.rows.clear();
        self.cut.take().is_some() || !std::mem::replace(&mut self.has_begun, true)
    }

    /// Adds the row at (revision, sub).
    pub(super) fn add(&mut self, (revision, sub): (Revision, u32), bytes: &[u8]) {
        let len = u32::try_from(bytes.len()).expect("a row is shorter than a message, which has less than 2 GiB");
        let row = Row { revision: revision.0.to_ne_bytes(), sub, len, crc: 0 };
        if self.taken.is_some_and(|taken| row.place() <= taken) || self.cut.is_some_and(|cut| row.place() >= cut) {
            return;
        }
        self.rows.push(Row { crc: crc32c::crc32c(bytes), ..row });
        if self.rows.len() == self.rows_max {
            // Keep the lower half.
            let half = self.rows_max / 2;
            self.cut = Some(self.rows.select_nth_unstable_by_key(half, Row::place).1.place());
            self.rows.truncate(half);
        }
    }

    /// The hash of all rows.
    pub(super) fn hash(&self) -> u32 {
        self.hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_in_any_order_give_the_checksum_of_all() {
        let row = |number: u32| number.to_le_bytes().repeat(number as usize * 7919 % 1300 + 1);
        let place = |number: u32| (Revision(i64::from(number / 3) << 31), number % 3);
        let all: Vec<u8> = b"key".iter().copied().chain((0..100).flat_map(row)).collect();
        for rows_max in 2..=101 {
            let mut ordered = Ordered { rows_max, ..Ordered::new(crc32c::crc32c(b"key")) };
            while ordered.begin_pass() {
                for number in (0..100).map(|at| at * 37 % 100) {
                    ordered.add(place(number), &row(number));
                }
            }
            assert_eq!(ordered.hash(), crc32c::crc32c(&all), "{rows_max} at once");
        }
    }
}
