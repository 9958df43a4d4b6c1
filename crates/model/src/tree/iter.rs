//! Iteration in key order.

use super::keys::TreeKey;
use super::node::{Branch, Child, Leaf, Node};
use crate::{KeyRange, Revision};

/// An iterator over entries in key order. Yields each entry's key, value and live flag.
pub struct TreeIter<'a, V> {
    /// The branches from the root down, each with the index of the next child to visit.
    path: Vec<(&'a Branch<V>, usize)>,
    /// The current leaf, and the index of its next entry.
    leaf: Option<(&'a Leaf<V>, usize)>,
    /// Whether the rest of the leaf is known to be in the range, which saves comparing each key.
    is_inside: bool,
    range: KeyRange,
    live_only: bool,
    /// Subtrees whose last change is before this revision are skipped.
    since: Revision,
}

impl<'a, V> TreeIter<'a, V> {
    pub(super) fn new(root: &'a Child<V>, range: KeyRange, after: Option<&[u8]>, live_only: bool) -> Self {
        let mut iter = Self { path: Vec::new(), leaf: None, is_inside: false, range, live_only, since: Revision(0) };
        if iter.range.is_empty() {
            return iter;
        }
        let after = after.filter(|after| iter.range.start().as_ref() <= *after);
        let start = after.unwrap_or(iter.range.start());
        let mut child = root;
        loop {
            match child.node.as_ref() {
                Node::Branch(branch) => {
                    let place = branch.child_of(start);
                    iter.path.push((branch, place + 1));
                    child = &branch.children[place];
                }
                Node::Leaf(leaf) => {
                    let place = match leaf.find(start) {
                        Ok(place) => place + usize::from(after.is_some()),
                        Err(place) => place,
                    };
                    iter.leaf = Some((leaf, place));
                    return iter;
                }
            }
        }
    }

    pub(super) fn changed_since(self, since: Revision) -> Self {
        Self { since, ..self }
    }

    /// Advances to the next leaf that may hold a matching entry.
    fn next_leaf(&mut self) -> Option<(&'a Leaf<V>, usize)> {
        loop {
            let (branch, place) = self.path.last_mut()?;
            let branch: &'a Branch<V> = branch;
            let Some(child) = branch.children.get(*place) else {
                self.path.pop();
                continue;
            };
            *place += 1;
            if (self.live_only && child.live == 0) || child.last_change.get() < self.since {
                continue;
            }
            match child.node.as_ref() {
                Node::Branch(below) => self.path.push((below, 0)),
                Node::Leaf(leaf) => {
                    let last = leaf.keys.len().checked_sub(1);
                    self.is_inside = last.is_some_and(|last| !ends_before(&self.range, leaf.keys.get(last)));
                    return Some((leaf, 0));
                }
            }
        }
    }
}

impl<'a, V> Iterator for TreeIter<'a, V> {
    type Item = (TreeKey<'a>, &'a V, bool);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (leaf, place) = self.leaf?;
            if place >= leaf.keys.len() {
                self.leaf = self.next_leaf();
                continue;
            }
            let key = leaf.keys.get(place);
            if !self.is_inside && ends_before(&self.range, key) {
                self.leaf = None;
                return None;
            }
            self.leaf = Some((leaf, place + 1));
            let live = leaf.is_live(place);
            if live || !self.live_only {
                return Some((key, &leaf.values[place], live));
            }
        }
    }
}

/// See [`KeyRange::ends_before`].
fn ends_before(range: &KeyRange, key: TreeKey<'_>) -> bool {
    match range {
        KeyRange::Key(only) => key.order(only).is_gt(),
        KeyRange::Span(_, end) => key.order(end).is_ge(),
        KeyRange::From(_) => false,
    }
}
