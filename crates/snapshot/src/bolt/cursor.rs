//! Iterates over a bucket in key order.
//!
//! The cursor validates all the data it uses. Keys must increase within a page and stay within the bounds set by the
//! parent branches. This also guarantees termination if pages form a cycle or share children: a page that is reached
//! twice repeats earlier keys, and the only page allowed to have no keys is the root of an empty bucket.

use super::page::{
    BUCKET_FLAG, BranchElement, ELEMENT_BYTES, HEADER_BYTES, Header, KEY_BYTES_MAX, Kind, LeafElement, PageId,
};
use super::read::{BoltFile, Bucket, Place, ReadError};
use super::source::ReadAt;

/// Maximum depth of a tree. Even with two children per branch this allows 2^40 leaves, more than fit in any file.
const DEPTH_MAX: usize = 40;

/// One row of a bucket. Valid until the next row is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    /// The key, never empty.
    pub key: &'a [u8],
    /// The value. For a nested bucket, this is its encoded location.
    pub value: &'a [u8],
    /// Whether this row is a nested bucket.
    pub is_bucket: bool,
}

impl Row<'_> {
    /// Returns the nested bucket, or `None` if the row isn't a bucket or its value is too short.
    #[must_use]
    pub fn bucket(&self) -> Option<Bucket> {
        if self.is_bucket { Bucket::from_value(self.value) } else { None }
    }
}

/// A cursor over the rows of a bucket. It keeps one row in memory, plus one page per tree level. At most
/// [`page_buffer_bytes_max`](super::Limits::page_buffer_bytes_max) bytes of each page are buffered.
#[derive(Debug)]
pub struct Rows<'f, R> {
    file: &'f BoltFile<R>,
    /// The bucket to read. It is held here until the first read opens it.
    unopened: Option<Bucket>,
    /// The pages from the root down to the one that holds the next row.
    path: Vec<Node>,
    /// The last key returned. Keys must increase across the whole bucket.
    key: Vec<u8>,
    value: Value,
    /// The visited pages and their overflow counts, if tracking is enabled.
    entered: Option<Vec<(PageId, u32)>>,
}

/// The value of the last row.
#[derive(Debug, Default)]
struct Value {
    /// If set, only the values of nested buckets are read, and all others seem empty.
    is_skipped: bool,
    length: usize,
    bytes: Vec<u8>,
}

/// A page on the cursor's path.
#[derive(Debug)]
struct Node {
    id: PageId,
    kind: Kind,
    count: u16,
    /// Index of the next element.
    index: u16,
    /// The page's offset in the file, or `None` if it is inline.
    file_offset: Option<u64>,
    /// Size of the page, including its overflow pages.
    bytes: u64,
    /// A buffer holding the first part of the page.
    buffer: Vec<u8>,
    /// End offset of the last key or value returned.
    data_end: u64,
    /// The page's key bounds. Keys below `lower` belong to earlier pages, and keys at or above `upper` to later ones.
    lower: Vec<u8>,
    upper: Option<Vec<u8>>,
}

impl<'f, R: ReadAt> Rows<'f, R> {
    pub(crate) fn new(file: &'f BoltFile<R>, bucket: Bucket) -> Self {
        let path = Vec::new();
        let key = Vec::new();
        let value = Value::default();
        Self { file, unopened: Some(bucket), path, key, value, entered: None }
    }

    /// Like [`BoltFile::rows`], but reads only the values of nested buckets.
    pub(crate) fn without_values(file: &'f BoltFile<R>, bucket: Bucket) -> Self {
        Self { value: Value { is_skipped: true, ..Value::default() }, ..Self::new(file, bucket) }
    }

    /// Like [`Rows::without_values`], but also records the visited pages.
    pub(super) fn tracked(file: &'f BoltFile<R>, bucket: Bucket) -> Self {
        Self { entered: Some(Vec::new()), ..Self::without_values(file, bucket) }
    }

    /// Returns the length of the last row's value, even if that wasn't read.
    pub(crate) fn value_bytes(&self) -> usize {
        self.value.length
    }

    /// Returns the next row, or `None` at the end or after an error.
    ///
    /// # Errors
    /// Fails if a page is corrupt ([`ReadError::Page`]), a value exceeds the limit ([`ReadError::ValueTooLong`]), or an
    /// IO error occurs ([`ReadError::Source`]).
    #[expect(clippy::should_implement_trait, reason = "a row borrows from the walk, which an iterator's item can't")]
    pub fn next(&mut self) -> Result<Option<Row<'_>>, ReadError> {
        match self.advance() {
            Ok(Some(is_bucket)) => Ok(Some(Row { key: &self.key, value: &self.value.bytes, is_bucket })),
            Ok(None) => Ok(None),
            Err(error) => {
                self.path.clear();
                Err(error)
            }
        }
    }

    /// Returns the pages visited since the last call, with their overflow counts.
    pub(super) fn take_entered(&mut self) -> Vec<(PageId, u32)> {
        self.entered.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Reads the next row into `key` and `value`, and returns whether it is a bucket.
    fn advance(&mut self) -> Result<Option<bool>, ReadError> {
        if let Some(bucket) = self.unopened.take() {
            let root = self.open(bucket)?;
            if root.count == 0 && root.kind == Kind::Branch {
                return Err(root.wrong("is a branch without children"));
            }
            self.path.push(root);
        }
        loop {
            let Some(node) = self.path.last_mut() else { return Ok(None) };
            if node.index == node.count {
                self.path.pop();
                continue;
            }
            if node.kind == Kind::Leaf {
                return node.read_row(self.file, &mut self.key, &mut self.value).map(Some);
            }
            let child = self.descend()?;
            self.path.push(child);
        }
    }

    /// Opens the next child of the deepest page on the path.
    fn descend(&mut self) -> Result<Node, ReadError> {
        let depth = self.path.len();
        let node = self.path.last_mut().expect("the caller has just looked at it");
        if depth == DEPTH_MAX {
            return Err(node.wrong("exceeds the maximum tree depth"));
        }
        let (child, lower) = node.read_child(self.file)?;
        let upper = node.peek_key(self.file)?.or_else(|| node.upper.clone());
        let mut opened = self.open(Bucket(Place::Page(child)))?;
        if opened.count == 0 {
            return Err(opened.wrong("is empty"));
        }
        opened.lower = lower;
        opened.upper = upper;
        Ok(opened)
    }

    fn open(&mut self, bucket: Bucket) -> Result<Node, ReadError> {
        let (header, file_offset, bytes, buffer) = match bucket.0 {
            Place::Page(id) => {
                let header = self.file.header(id)?;
                if let Some(entered) = &mut self.entered {
                    entered.push((id, header.overflow));
                }
                let page_bytes = u64::from(self.file.meta.page_bytes);
                let bytes = (u64::from(header.overflow) + 1) * page_bytes;
                let wanted = if self.value.is_skipped { page_bytes } else { bytes };
                let held = usize::try_from(wanted).unwrap_or(usize::MAX).min(self.file.limits.page_buffer_bytes_max);
                let mut buffer = vec![0; held];
                self.file.source.read_exact_at(&mut buffer, id.0 * page_bytes)?;
                (header, Some(id.0 * page_bytes), bytes, buffer)
            }
            Place::Inline(page) => {
                let wrong = |what| ReadError::Page { page: PageId(0), what };
                let header = page.first_chunk::<HEADER_BYTES>().ok_or(wrong("inline bucket is too short"))?;
                let header = Header::decode(header).ok_or(wrong("has an unknown page type"))?;
                if header.kind != Kind::Leaf {
                    return Err(wrong("is an inline bucket that is not a leaf"));
                }
                (header, None, page.len() as u64, page)
            }
        };
        let table = table_bytes(header.count);
        let node = Node {
            id: header.id,
            kind: header.kind,
            count: header.count,
            index: 0,
            file_offset,
            bytes,
            buffer,
            data_end: table,
            lower: Vec::new(),
            upper: None,
        };
        if !matches!(node.kind, Kind::Leaf | Kind::Branch) {
            return Err(node.wrong("is neither a leaf nor a branch"));
        }
        if table > bytes {
            return Err(node.wrong("has more elements than fit in a page"));
        }
        Ok(node)
    }
}

/// Size of a page header plus `count` elements.
fn table_bytes(count: u16) -> u64 {
    HEADER_BYTES as u64 + u64::from(count) * ELEMENT_BYTES as u64
}

impl Node {
    fn wrong(&self, what: &'static str) -> ReadError {
        ReadError::Page { page: self.id, what }
    }

    /// Reads the row at `index` and advances.
    fn read_row(
        &mut self,
        file: &BoltFile<impl ReadAt>,
        key: &mut Vec<u8>,
        value: &mut Value,
    ) -> Result<bool, ReadError> {
        let element = LeafElement::decode(&self.element(file, self.index)?);
        let key_at = self.data_at(self.index, element.offset, element.key_bytes)?;
        let value_at = key_at + u64::from(element.key_bytes);
        if u64::from(element.value_bytes) > self.bytes - value_at {
            return Err(self.wrong("has a value that extends past the end of the page"));
        }
        let value_bytes = element.value_bytes as usize;
        if value_bytes > file.limits.value_bytes_max {
            let limit = file.limits.value_bytes_max;
            return Err(ReadError::ValueTooLong { page: self.id, bytes: value_bytes, limit });
        }
        let mut found = std::mem::take(&mut value.bytes);
        self.read_into(file, key_at, element.key_bytes as usize, &mut found)?;
        // Before the first row, `key` is empty, so it sorts before every valid key.
        if found.as_slice() <= key.as_slice() {
            return Err(self.wrong("has keys out of order"));
        }
        self.check_span(&found)?;
        std::mem::swap(key, &mut found);
        value.bytes = found;
        value.length = value_bytes;
        let is_bucket = element.flags & BUCKET_FLAG != 0;
        let wanted = if value.is_skipped && !is_bucket { 0 } else { value_bytes };
        self.read_into(file, value_at, wanted, &mut value.bytes)?;
        self.data_end = value_at + u64::from(element.value_bytes);
        self.index += 1;
        Ok(is_bucket)
    }

    /// Reads the child and key of the branch element at `index`, and advances.
    fn read_child(&mut self, file: &BoltFile<impl ReadAt>) -> Result<(PageId, Vec<u8>), ReadError> {
        let element = BranchElement::decode(&self.element(file, self.index)?);
        let key_at = self.data_at(self.index, element.offset, element.key_bytes)?;
        let mut key = Vec::new();
        self.read_into(file, key_at, element.key_bytes as usize, &mut key)?;
        self.check_span(&key)?;
        self.data_end = key_at + u64::from(element.key_bytes);
        self.index += 1;
        // Later keys must be greater. `descend` uses this key as the child's lower bound.
        self.lower.clone_from(&key);
        Ok((element.child, key))
    }

    /// Returns the key of the branch element at `index`, or `None` at the end.
    fn peek_key(&self, file: &BoltFile<impl ReadAt>) -> Result<Option<Vec<u8>>, ReadError> {
        if self.index == self.count {
            return Ok(None);
        }
        let element = BranchElement::decode(&self.element(file, self.index)?);
        let key_at = self.data_at(self.index, element.offset, element.key_bytes)?;
        let mut key = Vec::new();
        self.read_into(file, key_at, element.key_bytes as usize, &mut key)?;
        // `lower` is the previous element's key.
        if key <= self.lower {
            return Err(self.wrong("has keys out of order"));
        }
        Ok(Some(key))
    }

    fn check_span(&self, key: &[u8]) -> Result<(), ReadError> {
        let is_within = key >= self.lower.as_slice() && self.upper.as_deref().is_none_or(|upper| key < upper);
        if is_within { Ok(()) } else { Err(self.wrong("has a key outside the range that its parent allows")) }
    }

    fn element(&self, file: &BoltFile<impl ReadAt>, index: u16) -> Result<[u8; ELEMENT_BYTES], ReadError> {
        let mut element = [0; ELEMENT_BYTES];
        self.read(file, table_bytes(index), &mut element)?;
        Ok(element)
    }

    /// Returns the offset within the page of the key for element `index`. Requires keys and values to be stored in
    /// element order, as they always are in bbolt files. This ensures that no byte is returned twice, even if the
    /// offsets are corrupt.
    fn data_at(&self, index: u16, offset: u32, key_bytes: u32) -> Result<u64, ReadError> {
        let at = table_bytes(index) + u64::from(offset);
        if key_bytes == 0 || key_bytes as usize > KEY_BYTES_MAX {
            return Err(self.wrong("has a key that is empty or too long"));
        }
        if at < self.data_end {
            return Err(self.wrong("has overlapping keys and values"));
        }
        if at + u64::from(key_bytes) > self.bytes {
            return Err(self.wrong("has a key that extends past the end of the page"));
        }
        Ok(at)
    }

    fn read_into(
        &self,
        file: &BoltFile<impl ReadAt>,
        at: u64,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        out.clear();
        out.resize(bytes, 0);
        self.read(file, at, out)
    }

    /// Fills `out` starting at offset `at`. The caller must have checked that the range is within the page.
    fn read(&self, file: &BoltFile<impl ReadAt>, at: u64, out: &mut [u8]) -> Result<(), ReadError> {
        let held = usize::try_from(at).ok().and_then(|at| self.buffer.get(at..)?.get(..out.len()));
        match (held, self.file_offset) {
            (Some(held), _) => out.copy_from_slice(held),
            (None, Some(offset)) => file.source.read_exact_at(out, offset + at)?,
            (None, None) => return Err(self.wrong("inline bucket is too short")),
        }
        Ok(())
    }
}
