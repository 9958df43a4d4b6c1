//! Draws sizes, numbers, keys and names from a seed. Most are at a limit of the API, of an encoding, or of a file
//! format that later stores the data.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SIZES_SMALL: [usize; 6] = [0, 1, 127, 128, 255, 256];
/// 32,768 bytes is the maximum key length in etcd's file format.
const SIZES_MEDIUM: [usize; 7] = [4095, 16_384, 32_767, 32_768, 32_769, 65_535, 65_536];
/// Estimates of a request's size without its largest value.
const REST_BYTES: [usize; 5] = [0, 16, 64, 300, 4096];
const NUMBERS: [i64; 18] = [
    0,
    1,
    -1,
    2,
    127,
    128,
    (1 << 31) - 1,
    1 << 31,
    -(1 << 31),
    (1 << 32) - 1,
    1 << 32,
    1 << 53,
    (1 << 53) + 1,
    9_000_000_000,
    i64::MAX - 1,
    i64::MAX,
    i64::MIN + 1,
    i64::MIN,
];
const KEYS: [&[u8]; 12] = [
    b"a",
    b"a/b",
    b"a\0",
    b"b/",
    b"\0",
    b"\0\0",
    b"\xff",
    b"\xff\xff",
    b"\xc3\x28",
    b"\"\\\n",
    b"/registry/pods/default/",
    "\u{e9}\u{1f980}".as_bytes(),
];
const NAMES: [&str; 12] =
    ["u", " ", "a b", "a/b", "a\"b", "\\", "\0", "\u{1b}[31m", "line\nline", "\u{e9}\u{1f980}", "\u{feff}", "%s{}"];

/// A seeded generator. Large sizes count against a budget that limits the size of a batch.
pub(crate) struct Draw {
    random: StdRng,
    request_bytes_max: usize,
    bytes_left: usize,
    names: usize,
    /// Whether to refer only to things that exist.
    pub(crate) is_careful: bool,
}

impl Draw {
    pub(crate) fn new(seed: u64, request_bytes_max: usize) -> Self {
        Self { random: StdRng::seed_from_u64(seed), request_bytes_max, bytes_left: 0, names: 0, is_careful: false }
    }

    /// Resets the budget for large sizes to `bytes`.
    pub(crate) fn allow(&mut self, bytes: usize) {
        self.bytes_left = bytes;
    }

    /// Returns `true` with probability 1/`n`.
    pub(crate) fn one_in(&mut self, n: u32) -> bool {
        self.random.random_range(0..n) == 0
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.random.random_range(0..end)
    }

    pub(crate) fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    /// Usually picks from `known`. Calls `other` occasionally, and whenever `known` is empty.
    pub(crate) fn known<T: Clone>(&mut self, known: &[T], other: impl FnOnce(&mut Self) -> T) -> T {
        if known.is_empty() || !self.is_careful && self.one_in(20) {
            other(self)
        } else {
            known[self.below(known.len())].clone()
        }
    }

    pub(crate) fn number(&mut self) -> i64 {
        self.pick(&NUMBERS)
    }

    /// A size for the largest part of a request.
    pub(crate) fn size(&mut self) -> usize {
        let size = match self.below(24) {
            0..17 => return self.pick(&SIZES_SMALL),
            17..22 => self.pick(&SIZES_MEDIUM),
            22 => 1 << 20,
            _ => self.size_max(),
        };
        self.afford(size)
    }

    /// The largest size that a request allows, or a little less.
    pub(crate) fn size_max(&mut self) -> usize {
        self.request_bytes_max - self.pick(&REST_BYTES)
    }

    fn afford(&mut self, size: usize) -> usize {
        if self.affords(size) { size } else { self.pick(&SIZES_SMALL) }
    }

    /// Deducts `size` bytes from the budget, or returns `false` if too little is left. Small sizes are free.
    pub(crate) fn affords(&mut self, size: usize) -> bool {
        let cost = if size > SIZES_SMALL[SIZES_SMALL.len() - 1] { size } else { 0 };
        let left = self.bytes_left.checked_sub(cost);
        self.bytes_left = left.unwrap_or(self.bytes_left);
        left.is_some()
    }

    pub(crate) fn value(&mut self) -> Vec<u8> {
        let filling = self.pick(b"v\0\xff\"");
        vec![filling; self.size()]
    }

    /// Returns a key that probably doesn't exist yet. Most are short.
    pub(crate) fn key(&mut self) -> Vec<u8> {
        let mut key = self.pick(&KEYS).to_vec();
        if self.one_in(2) {
            key.extend(self.below(1000).to_string().bytes());
        }
        if self.one_in(6) {
            let size = self.size();
            self.pad(&mut key, size);
        }
        key
    }

    /// Returns a unique key, padded to `size` bytes.
    pub(crate) fn key_of(&mut self, size: usize) -> Vec<u8> {
        self.names += 1;
        let mut key = format!("k{}/", self.names).into_bytes();
        self.pad(&mut key, size);
        key
    }

    fn pad(&mut self, key: &mut Vec<u8>, size: usize) {
        let filling = self.pick(b"k\0\xff/");
        key.resize(size.max(key.len()), filling);
    }

    /// Returns a range end for `key`. The range may be a single key, a prefix, open-ended or empty.
    pub(crate) fn range_end(&mut self, key: &[u8]) -> Vec<u8> {
        match self.below(8) {
            0..3 => Vec::new(),
            3 => vec![0],
            4 => [key, &[0]].concat(),
            5 => self.key(),
            6 => key.to_vec(),
            _ => prefix_end(key),
        }
    }

    /// Returns an unused name. Most are short.
    pub(crate) fn name(&mut self) -> String {
        let size = if self.one_in(8) { self.size() } else { 0 };
        self.name_of(size)
    }

    /// Returns an unused name of about `size` bytes.
    pub(crate) fn name_of(&mut self, size: usize) -> String {
        self.names += 1;
        let mut name = format!("{}{}", self.pick(&NAMES), self.names);
        let filling = self.pick(&['n', '/', '\u{1}', '\u{e9}']);
        let missing = size.saturating_sub(name.len()) / filling.len_utf8();
        name.extend(std::iter::repeat_n(filling, missing));
        name
    }
}

/// The end of the range of all keys that begin with `prefix`.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return end;
        }
    }
    vec![0]
}
