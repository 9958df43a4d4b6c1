//! Joins the CRC-32Cs of consecutive parts, so that the parts can be read in any order.
//!
//! Extending a CRC with a part is equivalent to extending it with the same number of zero bytes, and then XORing in the
//! part's own CRC.

use std::sync::LazyLock;

/// Element `n` extends a CRC with 2^n zero bytes.
static ZEROS: LazyLock<Vec<Zeros>> = LazyLock::new(|| {
    // The XOR cancels the inversions at the start and the end of a CRC-32C.
    let one = Zeros::of(|crc| crc32c::crc32c_append(crc, &[0]) ^ crc32c::crc32c(&[0]));
    let doubled = |half: &Zeros| Some(Zeros::of(|crc| half.extend(half.extend(crc))));
    std::iter::successors(Some(one), doubled).take(u64::BITS as usize).collect()
});

/// The CRC-32C and the length of a part.
#[derive(Clone, Copy, Default)]
pub(super) struct Checksum {
    pub(super) crc: u32,
    pub(super) len: u64,
}

impl Checksum {
    /// Appends `bytes` to the part.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.len += bytes.len() as u64;
    }

    /// Returns the CRC of some earlier bytes followed by this part. `before` is the CRC of those bytes.
    pub(super) fn after(self, before: u32) -> u32 {
        let mut crc = before;
        let mut left = self.len;
        while left != 0 {
            let power = left.trailing_zeros();
            crc = ZEROS[power as usize].extend(crc);
            left -= 1 << power;
        }
        crc ^ self.crc
    }
}

/// Extends a CRC with a fixed number of zero bytes. That is a linear function, so it is stored as its result for each
/// value of each of the CRC's eight hexadecimal digits.
struct Zeros([[u32; 16]; 8]);

impl Zeros {
    /// Stores the results of `extend`.
    fn of(extend: impl Fn(u32) -> u32) -> Self {
        let mut tables = [[0; 16]; 8];
        for (place, table) in tables.iter_mut().enumerate() {
            for (digit, result) in (0_u32..).zip(table) {
                *result = extend(digit << (4 * place));
            }
        }
        Self(tables)
    }

    fn extend(&self, crc: u32) -> u32 {
        let digit = |place: usize| ((crc >> (4 * place)) & 0xf) as usize;
        self.0.iter().enumerate().fold(0, |sum, (place, table)| sum ^ table[digit(place)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_any_length_are_joined() {
        let before = crc32c::crc32c(b"key");
        for len in [0, 1, 2, 3, 255, 256, 70_001, (1 << 32) + 5, usize::MAX] {
            let part = Checksum { crc: if len == 0 { 0 } else { 0x1234_5678 }, len: len as u64 };
            assert_eq!(part.after(before), crc32c::crc32c_combine(before, part.crc, len), "{len} bytes");
        }
    }
}
