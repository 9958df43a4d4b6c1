//! An ordered tree of keys with fast range counts and cheap snapshots.
//!
//! A B+tree of reference-counted nodes. A clone shares all nodes. A write copies the shared nodes on its path and
//! changes the others in place. Each branch stores the total and live key counts of each child, so counting a range
//! costs two walks from the root.
//!
//! Invariants: `live_len <= len`; the keys in a node are sorted; a separator is greater than every key to its left and
//! not greater than any key to its right; only the root of an empty tree is empty.

use std::fmt;
use std::sync::Arc;

use crate::{KeyRange, Revision};

mod changes;
mod iter;
mod keys;
mod node;
mod prefetch;

pub use changes::LastChange;
pub use iter::TreeIter;
use keys::Keys;
pub use keys::TreeKey;
use node::{Child, Leaf, Node};

/// A copy-on-write ordered tree from byte keys to `V`. Each entry has a live flag, and live entries are counted.
#[derive(Clone)]
pub struct CountedTree<V> {
    root: Child<V>,
}

impl<V> Default for CountedTree<V> {
    fn default() -> Self {
        Self { root: Child::empty() }
    }
}

impl<V> fmt::Debug for CountedTree<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CountedTree").field("len", &self.len()).field("live_len", &self.live_len()).finish()
    }
}

impl<V> CountedTree<V> {
    /// An empty tree.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of entries, live or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.root.len
    }

    /// Whether the tree has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.root.len == 0
    }

    /// Number of live entries.
    #[must_use]
    pub fn live_len(&self) -> usize {
        self.root.live
    }

    /// The value of `key`, live or not.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        self.get_entry(key).map(|(value, _)| value)
    }

    /// The value of `key` and whether it is live.
    #[must_use]
    pub fn get_entry(&self, key: &[u8]) -> Option<(&V, bool)> {
        self.root.get(key)
    }

    /// Counts the live entries in `range`, in O(log n).
    #[must_use]
    pub fn count_live(&self, range: &KeyRange) -> usize {
        match range {
            KeyRange::Key(key) => usize::from(self.get_entry(key).is_some_and(|(_, live)| live)),
            KeyRange::From(start) => self.live_len() - self.live_below(start),
            KeyRange::Span(start, end) if start < end => self.live_below(end) - self.live_below(start),
            KeyRange::Span(..) => 0,
        }
    }

    /// Counts the live entries whose key is less than `key`.
    fn live_below(&self, key: &[u8]) -> usize {
        self.count_below(key, |child| child.live, Leaf::live_before)
    }

    /// Counts all entries whose key is less than `key`.
    fn len_below(&self, key: &[u8]) -> usize {
        self.count_below(key, |child| child.len, |_, place| place)
    }

    /// Adds up the subtrees before `key`, and the part of its leaf before it.
    fn count_below(
        &self,
        key: &[u8],
        of_child: impl Fn(&Child<V>) -> usize,
        of_leaf: impl Fn(&Leaf<V>, usize) -> usize,
    ) -> usize {
        let mut child = &self.root;
        let mut below = 0;
        loop {
            match child.node.as_ref() {
                Node::Branch(branch) => {
                    let place = branch.child_of(key);
                    below += branch.children[..place].iter().map(&of_child).sum::<usize>();
                    child = &branch.children[place];
                }
                Node::Leaf(leaf) => {
                    let (Ok(place) | Err(place)) = leaf.find(key);
                    return below + of_leaf(leaf, place);
                }
            }
        }
    }

    /// Returns the key with which the last `count` entries of `range` begin, live or not. Returns `None` if the range
    /// has no entries before those. `count` must not be 0.
    #[must_use]
    pub fn start_of_last(&self, range: &KeyRange, count: usize) -> Option<TreeKey<'_>> {
        let end = match range {
            KeyRange::Key(_) => return None,
            KeyRange::Span(_, end) => self.len_below(end),
            KeyRange::From(_) => self.len(),
        };
        let mut index = end.checked_sub(count).filter(|index| *index > self.len_below(range.start()))?;
        let mut child = &self.root;
        loop {
            match child.node.as_ref() {
                Node::Branch(branch) => {
                    for below in &branch.children {
                        child = below;
                        let Some(later) = index.checked_sub(below.len) else { break };
                        index = later;
                    }
                }
                Node::Leaf(leaf) => return Some(leaf.keys.get(index)),
            }
        }
    }

    /// Entries inside `range` in key order, live or not.
    #[must_use]
    pub fn range(&self, range: &KeyRange) -> TreeIter<'_, V> {
        TreeIter::new(&self.root, range.clone(), None, false)
    }

    /// Iterates in key order over the entries in `range` whose key is greater than `after`.
    #[must_use]
    pub fn range_after(&self, range: &KeyRange, after: Option<&[u8]>) -> TreeIter<'_, V> {
        TreeIter::new(&self.root, range.clone(), after, false)
    }

    /// Iterates in key order over the live entries in `range` whose key is greater than `after`. Skips subtrees with no
    /// live entry.
    #[must_use]
    pub fn live_range_after(&self, range: &KeyRange, after: Option<&[u8]>) -> TreeIter<'_, V> {
        TreeIter::new(&self.root, range.clone(), after, true)
    }
}

impl<V: Clone> CountedTree<V> {
    /// Sets the value and live flag for `key`. Returns the previous value, if any.
    pub fn insert(&mut self, key: &[u8], value: V, live: bool) -> Option<V> {
        let mut value = Some(value);
        let mut replaced = None;
        self.upsert(key, |old| match old {
            Some(old) => {
                replaced = value.take().map(|value| std::mem::replace(old, value));
                (None, live)
            }
            None => (value.take(), live),
        });
        replaced
    }

    /// Updates the value of `key` in place, or inserts it. `change` receives the existing value, if any. It returns the
    /// value to insert (if the key is new) and the entry's new live flag.
    ///
    /// # Panics
    /// Panics if `change` gets `None` and returns no value.
    pub fn upsert(&mut self, key: &[u8], change: impl FnOnce(Option<&mut V>) -> (Option<V>, bool)) {
        self.upsert_at(key, Revision(0), |_| Revision(0), change);
    }

    /// Like [`CountedTree::upsert`], and records that `key` changes at `revision`. `revision_of` returns the revision of
    /// any value's last change. A tree that is searched for changes must get all of its entries this way.
    pub fn upsert_at(
        &mut self,
        key: &[u8],
        revision: Revision,
        revision_of: fn(&V) -> Revision,
        change: impl FnOnce(Option<&mut V>) -> (Option<V>, bool),
    ) {
        let mut change = Some(change);
        let mut once = |old: Option<&mut V>| change.take().expect("a key has one place")(old);
        if let Some((separator, right)) = self.root.upsert(key, revision, revision_of, &mut once) {
            let left = std::mem::replace(&mut self.root, Child::empty());
            self.root = Child::branch(Keys::of(&separator), vec![left, right]);
        }
    }

    /// Sets whether `key` is live. Returns `false` if the key doesn't exist.
    pub fn set_live(&mut self, key: &[u8], live: bool) -> bool {
        let found = self.get_entry(key).map(|(_, is_live)| is_live);
        if found.is_some_and(|is_live| is_live != live) {
            self.upsert(key, |_| (None, live));
        }
        found.is_some()
    }

    /// Returns a mutable reference to the value of `key`. The live flag is unchanged.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        let mut child = &mut self.root;
        loop {
            // Avoid copying shared nodes if the key is missing.
            if Arc::get_mut(&mut child.node).is_none() {
                child.get(key)?;
            }
            match Arc::make_mut(&mut child.node) {
                Node::Branch(branch) => {
                    let place = branch.child_of(key);
                    child = &mut branch.children[place];
                }
                Node::Leaf(leaf) => {
                    let place = leaf.find(key).ok()?;
                    return Some(&mut leaf.values[place]);
                }
            }
        }
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        self.get_entry(key)?;
        let (removed, _) = self.root.remove(key);
        self.root.shorten();
        Some(removed)
    }
}

#[cfg(test)]
mod tests;
