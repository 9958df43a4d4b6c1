//! Finds the entries that changed since a revision, without visiting the rest.
//!
//! Each subtree has an upper bound on the revisions of its entries. The writer raises a bound in place, even in a node
//! that it shares with clones. A clone may therefore see a later bound than its own entries need, but never an earlier
//! one.

use std::sync::atomic::{AtomicI64, Ordering};

use super::node::Node;
use super::{CountedTree, TreeIter};
use crate::{KeyRange, Revision};

/// The revision of the last change. Only one thread may raise it.
#[derive(Debug, Default)]
pub struct LastChange(AtomicI64);

impl LastChange {
    /// Starts at `revision`.
    #[must_use]
    #[inline]
    pub fn at(revision: Revision) -> Self {
        Self(AtomicI64::new(revision.0))
    }

    /// Returns the revision.
    #[must_use]
    #[inline]
    pub fn get(&self) -> Revision {
        Revision(self.0.load(Ordering::Relaxed))
    }

    /// Raises the revision to `revision`, unless it is higher already.
    #[inline]
    pub fn raise(&self, revision: Revision) {
        if self.get() < revision {
            self.0.store(revision.0, Ordering::Relaxed);
        }
    }
}

impl Clone for LastChange {
    #[inline]
    fn clone(&self) -> Self {
        Self::at(self.get())
    }
}

impl<V> CountedTree<V> {
    /// Like [`CountedTree::get_entry`], and records that `key` changes at `revision`.
    #[must_use]
    pub fn get_to_change(&self, key: &[u8], revision: Revision) -> Option<(&V, bool)> {
        let mut child = &self.root;
        loop {
            child.last_change.raise(revision);
            match child.node.as_ref() {
                Node::Branch(branch) => child = &branch.children[branch.child_of(key)],
                Node::Leaf(_) => return child.get(key),
            }
        }
    }

    /// Iterates over the entries in `range` that changed at or after `since`, and over their neighbours in the same leaf.
    #[must_use]
    pub fn near_changes(&self, range: &KeyRange, since: Revision) -> TreeIter<'_, V> {
        self.range(range).changed_since(since)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::tree::node::WIDTH_MAX;

    fn put(tree: &mut CountedTree<LastChange>, key: u32, revision: i64) {
        let (key, revision) = (key.to_be_bytes(), Revision(revision));
        match tree.get_to_change(&key, revision) {
            Some((value, _)) => value.raise(revision),
            None => tree.upsert_at(&key, revision, LastChange::get, |_| (Some(LastChange::at(revision)), true)),
        }
    }

    fn span(start: u32, end: u32) -> KeyRange {
        KeyRange::Span(Bytes::copy_from_slice(&start.to_be_bytes()), Bytes::copy_from_slice(&end.to_be_bytes()))
    }

    #[test]
    fn a_wide_range_costs_a_leaf_for_each_change() {
        let mut tree = CountedTree::new();
        // Every leaf splits off from one that has a busy key.
        put(&mut tree, 0, 9);
        put(&mut tree, 100_000, 9);
        for key in 1..100_000 {
            put(&mut tree, key, 2);
        }
        assert!(tree.near_changes(&span(1, 100_000), Revision(3)).count() <= 2 * WIDTH_MAX);
        put(&mut tree, 50_000, 10);
        assert!(tree.near_changes(&span(1, 100_000), Revision(3)).count() <= 3 * WIDTH_MAX);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn no_change_is_overlooked(steps in prop::collection::vec((0..9000u32, 1..400u32, any::<bool>()), 1..150)) {
            let (mut tree, mut model) = (CountedTree::new(), BTreeMap::new());
            for (revision, (first, count, is_put)) in (2..).zip(steps) {
                let _shared = tree.clone();
                for key in first..first + count {
                    if is_put {
                        put(&mut tree, key, revision);
                        model.insert(key, revision);
                    } else {
                        tree.remove(&key.to_be_bytes());
                        model.remove(&key);
                    }
                }
                let since = revision - i64::from(count % 20);
                let near = tree.near_changes(&span(count, 9000), Revision(since));
                let found = near.filter(|(_, value, _)| value.get().0 >= since).count();
                prop_assert_eq!(found, model.range(count..9000).filter(|(_, at)| **at >= since).count());
            }
        }
    }
}
