//! Builds a B+ tree from sorted rows. Leaves are emitted as they fill, and each level above them has one open branch.
//!
//! Leaf boundaries depend only on key and value lengths, so a planning pass that sees only the lengths yields the same
//! pages and IDs as the pass that writes the rows. The planning pass uses a [`Pages`] implementation that only counts
//! pages.
//!
//! bbolt relies on two invariants when it later modifies the file: every branch has at least two children, and only a
//! root leaf may be empty.

use std::io;

use super::page::{ELEMENT_BYTES, HEADER_BYTES, KEY_BYTES_MAX, PAGE_BYTES, PageId, VALUE_BYTES_MAX};

/// Why a file can't be written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// Writing to the sink failed.
    #[error("cannot write the snapshot: {0}")]
    Sink(#[from] io::Error),
    /// A key is empty or exceeds bbolt's limit.
    #[error("a key is {bytes} bytes long, but bbolt allows only 1 to {KEY_BYTES_MAX} bytes")]
    KeyLength {
        /// The key's length.
        bytes: usize,
    },
    /// A value exceeds bbolt's limit.
    #[error("a value is {bytes} bytes long, but bbolt allows at most {VALUE_BYTES_MAX} bytes")]
    ValueLength {
        /// The value's length.
        bytes: usize,
    },
    /// A row's key is not greater than the previous key in its bucket.
    #[error("key {key:02x?} is out of order: it does not sort after the previous key")]
    OutOfOrder {
        /// The row's key.
        key: Vec<u8>,
    },
    /// Two buckets have the same name.
    #[error("bucket {name:?} was already written")]
    BucketTwice {
        /// The bucket's name.
        name: String,
    },
    /// The number of pages that the rows need differs from the plan made in the first pass.
    #[error("the snapshot's size changed while it was being written: expected {planned} pages, but got {written}")]
    NotAsPlanned {
        /// Number of pages planned.
        planned: u64,
        /// Number of pages that the rows need, or the count so far if they exceeded the plan.
        written: u64,
    },
}

/// The destination for finished pages. IDs are assigned in call order.
pub(crate) trait Pages {
    /// Adds a leaf that spans `pages` pages.
    fn leaf(&mut self, leaf: &Leaf, pages: usize) -> Result<PageId, WriteError>;
    /// Adds a branch that spans `pages` pages.
    fn branch(&mut self, entries: &[Entry], pages: usize) -> Result<PageId, WriteError>;
}

/// A leaf that is being filled.
#[derive(Debug, Default)]
pub(crate) struct Leaf {
    /// Flags, key length and value length of each row.
    pub(crate) rows: Vec<(u32, usize, usize)>,
    /// The concatenated keys and values. Empty in the planning pass.
    pub(crate) data: Vec<u8>,
    first_key: Vec<u8>,
    bytes: usize,
}

/// A child of a branch.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Vec<u8>,
    pub(crate) child: PageId,
}

/// A row's value, or just its length in the planning pass.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Bytes(&'a [u8]),
    Length(usize),
}

impl Value<'_> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Length(bytes) => bytes,
        }
    }
}

/// Number of pages needed for `bytes`.
pub(crate) fn pages_of(bytes: usize) -> usize {
    bytes.div_ceil(PAGE_BYTES)
}

impl Leaf {
    /// Size of the encoded leaf, without padding.
    pub(crate) fn page_bytes(&self) -> usize {
        HEADER_BYTES + self.bytes
    }

    /// Whether a row of `bytes` should be added to this leaf.
    ///
    /// Rows are added while they fit in the pages that the leaf already occupies. In addition, two rows smaller than a
    /// page may share an overflow page. Otherwise, rows of just over half a page would leave almost half of the file
    /// empty.
    fn takes(&self, bytes: usize) -> bool {
        let filled = self.page_bytes();
        filled + bytes <= pages_of(filled) * PAGE_BYTES
            || self.rows.len() == 1 && filled <= PAGE_BYTES && bytes <= PAGE_BYTES
    }

    fn push(&mut self, flags: u32, key: &[u8], value: Value<'_>) {
        if self.rows.is_empty() {
            self.first_key.clear();
            self.first_key.extend_from_slice(key);
        }
        self.rows.push((flags, key.len(), value.len()));
        self.bytes += ELEMENT_BYTES + key.len() + value.len();
        if let Value::Bytes(value) = value {
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        }
    }

    fn clear(&mut self) {
        self.rows.clear();
        self.data.clear();
        self.bytes = 0;
    }
}

/// The branch page being filled at one level of the tree. It holds the entries that fit in the page plus at most one
/// more, so that the next page always starts with at least two entries.
#[derive(Debug, Default)]
struct Level {
    entries: Vec<Entry>,
    /// Number of entries that fit in the first page.
    fitting: usize,
    /// Total size of the entries that fit, excluding the page header.
    fitting_bytes: usize,
}

impl Level {
    /// Adds an entry. If that completes a page, returns the page's entries.
    fn push(&mut self, entry: Entry) -> Option<Vec<Entry>> {
        let had = self.entries.len();
        self.entries.push(entry);
        if self.fitting == had {
            self.extend();
        }
        if self.entries.len() - self.fitting < 2 {
            return None;
        }
        let rest = self.entries.split_off(self.fitting);
        let full = std::mem::replace(&mut self.entries, rest);
        self.fitting = 0;
        self.fitting_bytes = 0;
        while self.fitting < self.entries.len() {
            self.extend();
        }
        Some(full)
    }

    /// Adds the next entry to the first page if it fits.
    fn extend(&mut self) {
        let bytes = ELEMENT_BYTES + self.entries[self.fitting].key.len();
        if self.fitting < 2 || HEADER_BYTES + self.fitting_bytes + bytes <= PAGE_BYTES {
            self.fitting += 1;
            self.fitting_bytes += bytes;
        }
    }

    /// Returns the entries of this level's last one or two pages.
    fn finish(mut self) -> Vec<Vec<Entry>> {
        // A branch needs at least two entries. If the last page would have only one, move an entry over from the
        // previous page. If that page has only two, keep all three in one page instead.
        if self.entries.len() - self.fitting == 1 && self.fitting > 2 {
            let last = self.entries.split_off(self.fitting - 1);
            return vec![self.entries, last];
        }
        vec![self.entries]
    }
}

/// A tree under construction.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    leaf: Leaf,
    levels: Vec<Level>,
    last_key: Vec<u8>,
}

/// A finished tree.
#[derive(Debug)]
pub(crate) enum Finished {
    /// All pages have been emitted. Holds the root page's ID.
    Root(PageId),
    /// A single leaf that is small enough to store in the bucket's value. It hasn't been emitted.
    Inline(Leaf),
}

/// As in bbolt, a bucket is stored inline if its only leaf doesn't exceed this size.
pub(crate) const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;

impl Tree {
    /// Adds the next row.
    pub(crate) fn put(
        &mut self,
        flags: u32,
        key: &[u8],
        value: Value<'_>,
        pages: &mut impl Pages,
    ) -> Result<(), WriteError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(WriteError::KeyLength { bytes: key.len() });
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(WriteError::ValueLength { bytes: value.len() });
        }
        if key <= self.last_key.as_slice() {
            return Err(WriteError::OutOfOrder { key: key.to_vec() });
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        if !self.leaf.rows.is_empty() && !self.leaf.takes(ELEMENT_BYTES + key.len() + value.len()) {
            self.close_leaf(pages)?;
        }
        self.leaf.push(flags, key, value);
        Ok(())
    }

    fn close_leaf(&mut self, pages: &mut impl Pages) -> Result<(), WriteError> {
        let child = pages.leaf(&self.leaf, pages_of(self.leaf.page_bytes()))?;
        let key = std::mem::take(&mut self.leaf.first_key);
        self.leaf.clear();
        self.push(0, Entry { key, child }, pages)
    }

    fn push(&mut self, mut level: usize, mut entry: Entry, pages: &mut impl Pages) -> Result<(), WriteError> {
        loop {
            if level == self.levels.len() {
                self.levels.push(Level::default());
            }
            let Some(full) = self.levels[level].push(entry) else { return Ok(()) };
            entry = close_branch(full, pages)?;
            level += 1;
        }
    }

    /// Emits the remaining pages. If `may_inline` is set and the tree is a single small leaf, returns that leaf instead
    /// of emitting it.
    pub(crate) fn finish(mut self, may_inline: bool, pages: &mut impl Pages) -> Result<Finished, WriteError> {
        if self.levels.is_empty() {
            if may_inline && self.leaf.page_bytes() <= INLINE_BYTES_MAX {
                return Ok(Finished::Inline(self.leaf));
            }
            let page_count = pages_of(self.leaf.page_bytes());
            return Ok(Finished::Root(pages.leaf(&self.leaf, page_count)?));
        }
        self.close_leaf(pages)?;
        let mut level = 0;
        loop {
            let mut open = std::mem::take(&mut self.levels[level]);
            let is_top = level + 1 == self.levels.len();
            if is_top && open.entries.len() == 1 {
                return Ok(Finished::Root(open.entries.remove(0).child));
            }
            for full in open.finish() {
                let entry = close_branch(full, pages)?;
                self.push(level + 1, entry, pages)?;
            }
            level += 1;
        }
    }
}

fn close_branch(mut entries: Vec<Entry>, pages: &mut impl Pages) -> Result<Entry, WriteError> {
    let bytes = HEADER_BYTES + entries.iter().map(|entry| ELEMENT_BYTES + entry.key.len()).sum::<usize>();
    let child = pages.branch(&entries, pages_of(bytes))?;
    Ok(Entry { key: std::mem::take(&mut entries[0].key), child })
}
