//! The keys of a node, stored contiguously with their common prefix removed. Each key costs its suffix plus four bytes,
//! and a node can be searched or copied without following a pointer per key.

use std::cmp::Ordering;

/// A leaf with more key bytes than this is split, so that it stays cheap to copy even with very long keys.
const BYTES_MAX: usize = 64 << 10;

/// A sorted list of keys.
///
/// Invariant: `ends` never decreases, and its last element is the length of `bytes`.
#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    /// The common prefix of all keys.
    prefix: Box<[u8]>,
    /// Each key's suffix.
    bytes: Vec<u8>,
    /// Where each key ends; the next one begins there.
    ends: Vec<u32>,
}

/// A key in the tree.
#[derive(Clone, Copy, Debug)]
pub struct TreeKey<'a> {
    prefix: &'a [u8],
    rest: &'a [u8],
}

impl TreeKey<'_> {
    /// Returns a copy of the full key.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        [self.prefix, self.rest].concat()
    }

    /// Compares this key with `other`.
    #[must_use]
    #[inline]
    pub fn order(&self, other: &[u8]) -> Ordering {
        match other.split_at_checked(self.prefix.len()) {
            Some((begin, rest)) => self.prefix.cmp(begin).then_with(|| self.rest.cmp(rest)),
            None if other == &self.prefix[..other.len()] => Ordering::Greater,
            None => self.prefix.cmp(other),
        }
    }
}

impl Keys {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether adding `more` bytes of keys would exceed the limit. A leaf with one key always accepts a second.
    pub(super) fn is_large_with(&self, more: usize) -> bool {
        self.len() > 1 && self.bytes() + more > BYTES_MAX
    }

    /// Total length of all keys, without prefix compression.
    pub(super) fn bytes(&self) -> usize {
        self.len() * self.prefix.len() + self.bytes.len()
    }

    #[inline]
    fn begin(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    #[inline]
    fn rest(&self, at: usize) -> &[u8] {
        &self.bytes[self.begin(at)..self.ends[at] as usize]
    }

    #[inline]
    pub(super) fn get(&self, at: usize) -> TreeKey<'_> {
        TreeKey { prefix: &self.prefix, rest: self.rest(at) }
    }

    /// Prefetches the memory that a search reads first. Returns a number derived from that memory, so that the reads
    /// aren't optimized away.
    #[inline]
    pub(super) fn touch(&self) -> usize {
        let byte = |bytes: &[u8], quarter: usize| bytes.get(bytes.len() * quarter / 4).map_or(0, |byte| *byte);
        let end = |quarter: usize| self.ends.get(self.len() * quarter / 4).map_or(0, |end| *end as usize);
        let first = usize::from(byte(&self.prefix, 0) ^ byte(&self.prefix, 3));
        (0..4).fold(first, |sum, quarter| sum ^ end(quarter) ^ usize::from(byte(&self.bytes, quarter)))
    }

    /// Returns the index of `key`, or its insertion point as the error.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(wanted) = key.strip_prefix(&*self.prefix) else {
            return Err(if key < &*self.prefix { 0 } else { self.len() });
        };
        let mut low = 0;
        let mut high = self.len();
        let wanted_head = head(wanted, wanted.len());
        while low < high {
            let middle = low.midpoint(high);
            let begin = self.begin(middle);
            let end = self.ends[middle] as usize;
            // Most steps need only one integer comparison.
            let order = head(&self.bytes[begin..], end - begin).cmp(&wanted_head);
            match order.then_with(|| self.bytes[begin..end].cmp(wanted)) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        if self.ends.is_empty() {
            self.prefix = key.into();
        }
        if !key.starts_with(&self.prefix) {
            self.shorten_prefix(common(&self.prefix, key));
        }
        let begin = self.begin(at);
        let rest = &key[self.prefix.len()..];
        // Grow by only an eighth, because spare capacity is wasted in every leaf.
        let room = self.bytes.capacity() - self.bytes.len();
        if room < rest.len() {
            self.bytes.reserve_exact(rest.len().max(self.bytes.len() / 8).max(16));
        }
        self.bytes.extend_from_slice(rest);
        self.bytes[begin..].rotate_right(rest.len());
        self.ends.insert(at, end(begin));
        for later in &mut self.ends[at..] {
            *later = end(*later as usize + rest.len());
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        let begin = self.begin(at);
        let len = self.rest(at).len();
        self.bytes.drain(begin..begin + len);
        self.ends.remove(at);
        for later in &mut self.ends[at..] {
            *later = end(*later as usize - len);
        }
    }

    /// Removes and returns the key at `at`.
    pub(super) fn take(&mut self, at: usize) -> Vec<u8> {
        let key = self.get(at).to_vec();
        self.remove(at);
        key
    }

    /// Creates a list with a single key.
    pub(super) fn of(key: &[u8]) -> Self {
        let mut keys = Self::default();
        keys.insert(0, key);
        keys
    }

    /// Splits off the keys from `at` on, and shrinks the remainder to fit.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let right = self.copy(at, self.len());
        *self = self.copy(0, at);
        right
    }

    /// Appends keys that are greater than all existing keys.
    pub(super) fn append(&mut self, right: &Self) {
        let mut all = self.copy(0, self.len());
        for at in 0..right.len() {
            all.insert(all.len(), &right.get(at).to_vec());
        }
        *self = all;
    }

    /// Copies the keys in `from..to`, using their longest common prefix.
    fn copy(&self, from: usize, to: usize) -> Self {
        if from == to {
            return Self::default();
        }
        // The keys are sorted, so all of them share the common prefix of the first and the last.
        let more = common(self.rest(from), self.rest(to - 1));
        let prefix = [&self.prefix, &self.rest(from)[..more]].concat().into();
        let bytes = self.ends[to - 1] as usize - self.begin(from) - (to - from) * more;
        let mut copy = Self { prefix, bytes: Vec::with_capacity(bytes), ends: Vec::with_capacity(to - from) };
        for at in from..to {
            copy.bytes.extend_from_slice(&self.rest(at)[more..]);
            copy.ends.push(end(copy.bytes.len()));
        }
        copy
    }

    fn shorten_prefix(&mut self, len: usize) {
        let more = self.prefix[len..].to_vec();
        let mut bytes = Vec::with_capacity(self.bytes.len() + self.len() * more.len());
        for at in 0..self.len() {
            bytes.extend_from_slice(&more);
            bytes.extend_from_slice(self.rest(at));
        }
        for (at, last) in self.ends.iter_mut().enumerate() {
            *last = end(*last as usize + (at + 1) * more.len());
        }
        self.bytes = bytes;
        self.prefix = self.prefix[..len].into();
    }
}

/// Returns the first eight bytes of the key `bytes[..len]` as a zero-padded integer. If two keys have different heads,
/// comparing the heads gives the keys' order.
#[inline]
fn head(bytes: &[u8], len: usize) -> u64 {
    let word = match bytes.first_chunk() {
        Some(word) => u64::from_be_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, byte| word >> 8 | u64::from(*byte) << 56),
    };
    if len < 8 { word & !(u64::MAX >> (8 * len)) } else { word }
}

/// Returns the length of the common prefix of two keys.
fn common(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

fn end(end: usize) -> u32 {
    u32::try_from(end).expect("keys are bounded far below 4 GiB, and a leaf holds few large ones")
}
