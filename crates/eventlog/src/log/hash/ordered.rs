//! Computes the CRC-32C of rows in revision order, although they are read in a different order.
//!
//! The rows make up the whole store, so they are too large to sort. Instead, only their checksums and lengths are
//! sorted and then combined. Extending a checksum with a row is equivalent to extending it with the same number of zero
//! bytes and then XORing in the row's own checksum.

use bytes::Bytes;
use tailwater_model::Revision;

/// Maximum number of rows sorted at once, at 20 bytes each. A larger store takes several passes.
const ROWS_MAX: usize = 1 << 24;
/// The CRC-32C polynomial, bit-reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// A row's (revision, sub), length and checksum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    /// Big-endian. Using a byte array avoids alignment padding.
    revision: [u8; 8],
    sub: u32,
    len: u32,
    checksum: u32,
}

impl Row {
    fn place(&self) -> ([u8; 8], u32) {
        (self.revision, self.sub)
    }
}

/// Accumulates the checksum of rows over one or more passes.
pub(super) struct Ordered {
    hash: u32,
    zeros: Zeros,
    rows: Vec<Row>,
    rows_max: usize,
    /// The last row that earlier passes have hashed.
    taken: Option<([u8; 8], u32)>,
    /// The first row that is deferred to another pass. All later rows are deferred too.
    cut: Option<([u8; 8], u32)>,
    has_begun: bool,
}

impl Ordered {
    /// Starts from `hash`, the checksum of the bytes before the first row.
    pub(super) fn new(hash: u32) -> Self {
        let zeros = Zeros::new();
        let rows = Vec::new();
        Self { hash, zeros, rows, rows_max: ROWS_MAX, taken: None, cut: None, has_begun: false }
    }

    /// Finishes the previous pass. Returns `true` if another pass is needed, in which the caller must add all rows.
    pub(super) fn begin_pass(&mut self) -> bool {
        self.rows.sort_unstable();
        for row in &self.rows {
            self.hash = self.zeros.append(self.hash, row.len) ^ row.checksum;
        }
        self.taken = self.rows.last().map(Row::place).or(self.taken);
        self.rows.clear();
        self.cut.take().is_some() || !std::mem::replace(&mut self.has_begun, true)
    }

    /// Adds a row formed by concatenating `parts`.
    pub(super) fn add(&mut self, (revision, sub): (Revision, u32), parts: &[Bytes]) {
        let revision = revision.0.to_be_bytes();
        if self.taken.is_some_and(|taken| (revision, sub) <= taken)
            || self.cut.is_some_and(|cut| (revision, sub) >= cut)
        {
            return;
        }
        let checksum = parts.iter().fold(0, |checksum, part| crc32c::crc32c_append(checksum, part));
        let len = parts.iter().map(Bytes::len).sum::<usize>();
        let len = u32::try_from(len).expect("a row is shorter than a message, which has less than 2 GiB");
        self.rows.push(Row { revision, sub, len, checksum });
        if self.rows.len() == self.rows_max {
            // Keep the lower half.
            let half = self.rows_max / 2;
            self.cut = Some(self.rows.select_nth_unstable(half).1.place());
            self.rows.truncate(half);
        }
    }

    /// The hash of all rows.
    pub(super) fn hash(&self) -> u32 {
        self.hash
    }
}

/// Extends a checksum as if a run of zeros were appended to the data, by multiplying it by a bit matrix. Holds one
/// matrix per power-of-two length.
struct Zeros([[u32; 32]; 32]);

impl Zeros {
    fn new() -> Self {
        let mut matrix = std::array::from_fn(|bit| if bit == 0 { POLYNOMIAL } else { 1 << (bit - 1) });
        // Turn the matrix for one zero bit into the matrix for four.
        for _ in 0..2 {
            matrix = squared(&matrix);
        }
        Self(std::array::from_fn(|_| {
            matrix = squared(&matrix);
            matrix
        }))
    }

    fn append(&self, checksum: u32, len: u32) -> u32 {
        bits(len).fold(checksum, |checksum, bit| times(&self.0[bit], checksum))
    }
}

fn bits(number: u32) -> impl Iterator<Item = usize> {
    (0..32).filter(move |bit| number >> bit & 1 == 1)
}

fn times(matrix: &[u32; 32], vector: u32) -> u32 {
    bits(vector).fold(0, |sum, bit| sum ^ matrix[bit])
}

fn squared(matrix: &[u32; 32]) -> [u32; 32] {
    std::array::from_fn(|bit| times(matrix, matrix[bit]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_in_any_order_give_the_checksum_of_all() {
        let row = |number: u32| Bytes::from(number.to_le_bytes().repeat(number as usize * 7919 % 1300 + 1));
        let place = |number: u32| (Revision(i64::from(number / 3) << 31), number % 3);
        let all: Vec<u8> = std::iter::once(Bytes::from_static(b"key")).chain((0..100).map(row)).flatten().collect();
        for rows_max in 2..=101 {
            let mut ordered = Ordered { rows_max, ..Ordered::new(crc32c::crc32c(b"key")) };
            while ordered.begin_pass() {
                for number in (0..100).map(|at| at * 37 % 100) {
                    let row = row(number);
                    ordered.add(place(number), &[row.slice(..1), row.slice(1..)]);
                }
            }
            assert_eq!(ordered.hash(), crc32c::crc32c(&all), "{rows_max} at once");
        }
    }
}
