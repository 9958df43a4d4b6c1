//! Writes a bbolt file sequentially, with its size known in advance.
//!
//! bbolt's meta pages come first, but contain the root page's ID and the page count, which aren't known until the end.
//! Writing therefore takes two passes: a [`BoltPlanner`] receives the row lengths, then a [`BoltWriter`] receives the
//! plan and the rows. Both run the same code and differ only in where the pages go, so the plan is exact and the
//! receiver can be told how many bytes remain.
//!
//! The alternatives are worse. A spool file needs as much disk space as the database, and still needs a second pass for
//! its checksum. Overestimating the size and padding with free pages makes files up to twice as large.
//!
//! Layout: the metas are pages 0 and 1. Page 2 is an empty freelist, so that bbolt doesn't have to scan the file on
//! open. The other pages follow as they fill, with the root bucket last. Leaves are filled completely, because after a
//! restore the large bucket only sees appends and deletes, never inserts in the middle.

use std::collections::BTreeMap;
use std::io::{self, Write};

use super::page::{
    BUCKET_BYTES, BUCKET_FLAG, BranchElement, ELEMENT_BYTES, HEADER_BYTES, Header, Kind, LeafElement, Meta, PAGE_BYTES,
    PageId,
};
use super::tree::{Entry, Finished, Leaf, Pages, Tree, Value, WriteError};
use crate::Sha256;

/// Number of pages at the start of the file: two meta pages and the freelist.
const FRONT_PAGES: u64 = 3;
const FREELIST: PageId = PageId(2);

/// The result of a first pass over the lengths of all rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoltPlan {
    root: PageId,
    pages: u64,
}

impl BoltPlan {
    /// Size of the file in bytes, excluding any trailer.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// The first pass, which computes a [`BoltPlan`] from row lengths. It must receive the same sequence of calls as
/// [`BoltWriter`].
#[derive(Debug, Default)]
pub struct BoltPlanner {
    file: FileBuilder,
    pages: CountedPages,
}

impl BoltPlanner {
    /// Ends the current bucket and starts bucket `name`. Buckets may come in any order.
    ///
    /// # Errors
    /// Fails if the name was already used ([`WriteError::BucketTwice`]), or is empty or too long
    /// ([`WriteError::KeyLength`]).
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError> {
        self.file.bucket(name, &mut self.pages)
    }

    /// Adds a row whose value is `value_bytes` long to the current bucket.
    ///
    /// # Errors
    /// Fails if the key is empty or too long ([`WriteError::KeyLength`]), the value is too long
    /// ([`WriteError::ValueLength`]), or the key is not greater than the previous key ([`WriteError::OutOfOrder`]).
    ///
    /// # Panics
    /// If no bucket has been started.
    pub fn put(&mut self, key: &[u8], value_bytes: usize) -> Result<(), WriteError> {
        self.file.put(key, Value::Length(value_bytes), &mut self.pages)
    }

    /// Ends the pass.
    ///
    /// # Errors
    /// This call has no failure cases of its own. It shares its error type with the other methods.
    pub fn finish(mut self) -> Result<BoltPlan, WriteError> {
        let root = self.file.finish(&mut self.pages)?;
        Ok(BoltPlan { root, pages: self.pages.next() })
    }
}

/// The second pass: writes each page to `sink` as soon as it is full.
///
/// Memory use: one leaf (two pages, or one row if that is larger), one branch per tree level, and each bucket's name
/// and root. The sink receives whole pages, so it doesn't need to be buffered.
#[derive(Debug)]
pub struct BoltWriter<W> {
    file: FileBuilder,
    pages: WrittenPages<W>,
}

impl<W: Write> BoltWriter<W> {
    /// Creates a writer, and writes the meta pages and the freelist.
    ///
    /// # Errors
    /// Fails with [`WriteError::Sink`] if writing to the sink fails.
    pub fn new(sink: W, plan: BoltPlan) -> Result<Self, WriteError> {
        let mut pages = WrittenPages { sink, plan, next: FRONT_PAGES, digest: Sha256::default(), page: Vec::new() };
        pages.front()?;
        Ok(Self { file: FileBuilder::default(), pages })
    }

    /// Ends the current bucket and starts bucket `name`.
    ///
    /// # Errors
    /// Fails in the same cases as [`BoltPlanner::bucket`]. Also fails if the sink can't be written
    /// ([`WriteError::Sink`]) or the rows exceed the plan ([`WriteError::NotAsPlanned`]).
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError> {
        self.file.bucket(name, &mut self.pages)
    }

    /// Adds a row to the current bucket.
    ///
    /// # Errors
    /// Fails in the same cases as [`BoltPlanner::put`]. Also fails if the sink can't be written ([`WriteError::Sink`])
    /// or the rows exceed the plan ([`WriteError::NotAsPlanned`]).
    ///
    /// # Panics
    /// If no bucket has been started.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        self.file.put(key, Value::Bytes(value), &mut self.pages)
    }

    /// Writes the remaining pages. Doesn't flush the sink.
    ///
    /// Returns the sink and the SHA-256 of everything written to it.
    ///
    /// # Errors
    /// Fails if the sink can't be written ([`WriteError::Sink`]) or the rows don't match the plan
    /// ([`WriteError::NotAsPlanned`]).
    pub fn finish(mut self) -> Result<(W, [u8; 32]), WriteError> {
        let root = self.file.finish(&mut self.pages)?;
        let WrittenPages { sink, plan, next, digest, .. } = self.pages;
        if (BoltPlan { root, pages: next }) != plan {
            return Err(WriteError::NotAsPlanned { planned: plan.pages, written: next });
        }
        Ok((sink, digest.finish()))
    }
}

/// The interface shared by both passes.
pub(crate) trait Pass {
    fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError>;
    fn row(&mut self, key: &[u8], value: Value<'_>) -> Result<(), WriteError>;
}

impl Pass for BoltPlanner {
    fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError> {
        self.bucket(name)
    }

    fn row(&mut self, key: &[u8], value: Value<'_>) -> Result<(), WriteError> {
        self.put(key, value.len())
    }
}

impl<W: Write> Pass for BoltWriter<W> {
    fn bucket(&mut self, name: &[u8]) -> Result<(), WriteError> {
        self.bucket(name)
    }

    fn row(&mut self, key: &[u8], value: Value<'_>) -> Result<(), WriteError> {
        let Value::Bytes(value) = value else { unreachable!("the second pass has the rows themselves") };
        self.put(key, value)
    }
}

/// Builds the buckets of a file. Each method takes the destination for finished pages as an argument.
#[derive(Debug, Default)]
struct FileBuilder {
    open: Option<(Vec<u8>, Tree)>,
    done: BTreeMap<Vec<u8>, Finished>,
}

impl FileBuilder {
    fn bucket(&mut self, name: &[u8], pages: &mut impl Pages) -> Result<(), WriteError> {
        self.close(pages)?;
        if self.done.contains_key(name) {
            return Err(WriteError::BucketTwice { name: String::from_utf8_lossy(name).into_owned() });
        }
        self.open = Some((name.to_vec(), Tree::default()));
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: Value<'_>, pages: &mut impl Pages) -> Result<(), WriteError> {
        let (_, tree) = self.open.as_mut().expect("the caller begins a bucket before it puts a row");
        tree.put(0, key, value, pages)
    }

    fn close(&mut self, pages: &mut impl Pages) -> Result<(), WriteError> {
        if let Some((name, tree)) = self.open.take() {
            let finished = tree.finish(true, pages)?;
            self.done.insert(name, finished);
        }
        Ok(())
    }

    fn finish(&mut self, pages: &mut impl Pages) -> Result<PageId, WriteError> {
        self.close(pages)?;
        let mut root = Tree::default();
        for (name, bucket) in std::mem::take(&mut self.done) {
            let value = match &bucket {
                Finished::Root(page) => bucket_value(*page),
                Finished::Inline(leaf) => inline_value(leaf),
            };
            root.put(BUCKET_FLAG, &name, Value::Bytes(&value), pages)?;
        }
        match root.finish(false, pages)? {
            Finished::Root(page) => Ok(page),
            Finished::Inline(_) => unreachable!("the root bucket was not asked to be inline"),
        }
    }
}

fn bucket_value(root: PageId) -> Vec<u8> {
    let mut value = vec![0; BUCKET_BYTES];
    value[..8].copy_from_slice(&root.0.to_le_bytes());
    value
}

/// Encodes an inline bucket. In the planning pass the result has the right length, with zeros in place of the data.
fn inline_value(leaf: &Leaf) -> Vec<u8> {
    let mut value = bucket_value(PageId(0));
    encode_leaf(leaf, PageId(0), 1, &mut value);
    value.resize(BUCKET_BYTES + leaf.page_bytes(), 0);
    value
}

/// Assigns page IDs without writing anything.
#[derive(Debug, Default)]
struct CountedPages {
    taken: u64,
}

impl CountedPages {
    fn next(&self) -> u64 {
        FRONT_PAGES + self.taken
    }

    fn take(&mut self, pages: usize) -> PageId {
        let id = PageId(self.next());
        self.taken += pages as u64;
        id
    }
}

impl Pages for CountedPages {
    fn leaf(&mut self, _: &Leaf, pages: usize) -> Result<PageId, WriteError> {
        Ok(self.take(pages))
    }

    fn branch(&mut self, _: &[Entry], pages: usize) -> Result<PageId, WriteError> {
        Ok(self.take(pages))
    }
}

/// Writes pages to a sink.
#[derive(Debug)]
struct WrittenPages<W> {
    sink: W,
    plan: BoltPlan,
    next: u64,
    digest: Sha256,
    /// Buffer for the next page to write.
    page: Vec<u8>,
}

impl<W: Write> WrittenPages<W> {
    fn front(&mut self) -> Result<(), WriteError> {
        for id in 0..2 {
            let header = Header { id: PageId(id), kind: Kind::Meta, count: 0, overflow: 0 };
            let meta = Meta {
                page_bytes: u32::try_from(PAGE_BYTES).expect("a small constant"),
                root: self.plan.root,
                freelist: FREELIST,
                pages: self.plan.pages,
                // Both meta pages describe the same state. The next commit gets ID 2 and overwrites page 0.
                transaction: id,
            };
            self.page.extend_from_slice(&header.encode());
            self.page.extend_from_slice(&meta.encode());
            self.send(1)?;
        }
        let header = Header { id: FREELIST, kind: Kind::Freelist, count: 0, overflow: 0 };
        self.page.extend_from_slice(&header.encode());
        Ok(self.send(1)?)
    }

    /// Writes the buffered page, padded to `pages` pages.
    fn send(&mut self, pages: usize) -> io::Result<()> {
        self.page.resize(pages * PAGE_BYTES, 0);
        self.digest.update(&self.page);
        self.sink.write_all(&self.page)?;
        self.page.clear();
        Ok(())
    }

    fn take(&mut self, pages: usize) -> Result<PageId, WriteError> {
        let id = PageId(self.next);
        self.next += pages as u64;
        // Fail before writing more bytes than were announced.
        if self.next > self.plan.pages {
            return Err(WriteError::NotAsPlanned { planned: self.plan.pages, written: self.next });
        }
        Ok(id)
    }
}

impl<W: Write> Pages for WrittenPages<W> {
    fn leaf(&mut self, leaf: &Leaf, pages: usize) -> Result<PageId, WriteError> {
        let id = self.take(pages)?;
        encode_leaf(leaf, id, pages, &mut self.page);
        self.send(pages)?;
        Ok(id)
    }

    fn branch(&mut self, entries: &[Entry], pages: usize) -> Result<PageId, WriteError> {
        let id = self.take(pages)?;
        encode_branch(entries, id, pages, &mut self.page);
        self.send(pages)?;
        Ok(id)
    }
}

/// Converts a count or length to its on-disk type. Pages are closed long before a field could overflow.
fn field<T: TryFrom<usize>>(value: usize) -> T {
    T::try_from(value).unwrap_or_else(|_| panic!("{value} does not fit into a page's field"))
}

fn encode_leaf(leaf: &Leaf, id: PageId, pages: usize, out: &mut Vec<u8>) {
    let header = Header { id, kind: Kind::Leaf, count: field(leaf.rows.len()), overflow: field(pages - 1) };
    out.extend_from_slice(&header.encode());
    let mut data_at = HEADER_BYTES + leaf.rows.len() * ELEMENT_BYTES;
    for (index, &(flags, key_bytes, value_bytes)) in leaf.rows.iter().enumerate() {
        let offset = field(data_at - HEADER_BYTES - index * ELEMENT_BYTES);
        let element = LeafElement { flags, offset, key_bytes: field(key_bytes), value_bytes: field(value_bytes) };
        out.extend_from_slice(&element.encode());
        data_at += key_bytes + value_bytes;
    }
    out.extend_from_slice(&leaf.data);
}

fn encode_branch(entries: &[Entry], id: PageId, pages: usize, out: &mut Vec<u8>) {
    let header = Header { id, kind: Kind::Branch, count: field(entries.len()), overflow: field(pages - 1) };
    out.extend_from_slice(&header.encode());
    let mut data_at = HEADER_BYTES + entries.len() * ELEMENT_BYTES;
    for (index, entry) in entries.iter().enumerate() {
        let offset = field(data_at - HEADER_BYTES - index * ELEMENT_BYTES);
        let element = BranchElement { offset, key_bytes: field(entry.key.len()), child: entry.child };
        out.extend_from_slice(&element.encode());
        data_at += entry.key.len();
    }
    for entry in entries {
        out.extend_from_slice(&entry.key);
    }
}
