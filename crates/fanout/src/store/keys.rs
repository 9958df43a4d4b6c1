//! An ordered key tree that can count the keys in a range, and find those that changed since a revision.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_model::{CountedTree, KeyRange, LastChange, Revision};

use crate::store::version::KeyNode;

/// The keys in sorted order. Keys deleted within the window remain, marked as not live. Clones share unchanged nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyTree {
    tree: CountedTree<Entry>,
}

#[derive(Clone)]
struct Entry {
    node: Arc<KeyNode>,
    /// The node knows this too, but reading it there would miss the CPU cache for each key.
    last_change: LastChange,
    /// The key was neither created nor deleted after this revision.
    live_changed: Revision,
}

impl KeyTree {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<KeyNode>> {
        self.tree.get(key).map(|entry| &entry.node)
    }

    /// Records that `key` changes at `revision`. Returns its node, and whether the key is live.
    pub(crate) fn get_to_change(&mut self, key: &[u8], revision: Revision) -> Option<(&Arc<KeyNode>, bool)> {
        let (entry, is_live) = self.tree.get_to_change(key, revision)?;
        entry.last_change.raise(revision);
        Some((&entry.node, is_live))
    }

    /// See [`CountedTree::prefetch`].
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.tree.prefetch(keys, |entry| Arc::strong_count(&entry.node));
    }

    /// Records that `key` changes at `revision`, and calls `change` with its node, if there is one. For a new key,
    /// `change` returns the node. For an existing key, it must return `None`.
    pub(crate) fn upsert(
        &mut self,
        key: &[u8],
        revision: Revision,
        is_live: bool,
        change: impl FnOnce(Option<&KeyNode>) -> Option<Arc<KeyNode>>,
    ) {
        let revision_of = |entry: &Entry| entry.last_change.get();
        self.tree.upsert_at(key, revision, revision_of, |entry| {
            let node = change(entry.map(|entry| {
                entry.last_change.raise(revision);
                entry.live_changed = entry.live_changed.max(revision);
                &*entry.node
            }));
            (node.map(|node| Entry { node, last_change: LastChange::at(revision), live_changed: revision }), is_live)
        });
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        self.tree.remove(key);
    }

    /// Number of live keys.
    pub(crate) fn live_len(&self) -> usize {
        self.tree.live_len()
    }

    /// Number of live keys in `range`.
    pub(crate) fn count(&self, range: &KeyRange) -> usize {
        self.tree.count_live(range)
    }

    /// Number of keys in `range` that were live at the older revision `at`, if the window still has that. Visits only
    /// the keys that were created or deleted since.
    pub(crate) fn count_at(&self, range: &KeyRange, at: Revision) -> usize {
        let near = self.tree.near_changes(range, at.next());
        near.filter(|(_, entry, _)| entry.live_changed > at).fold(self.count(range), |count, (_, entry, is_live)| {
            count + usize::from(entry.node.live_revision_at(at).is_some()) - usize::from(is_live)
        })
    }

    /// See [`CountedTree::start_of_last`].
    pub(crate) fn start_of_last(&self, range: &KeyRange, count: usize) -> Option<Bytes> {
        self.tree.start_of_last(range, count).map(|key| key.to_vec().into())
    }

    /// Iterates in order over the keys in `range` that are greater than `after`, whether live or not.
    pub(crate) fn range_after(&self, range: &KeyRange, after: Option<&[u8]>) -> impl Iterator<Item = &Arc<KeyNode>> {
        self.tree.range_after(range, after).map(|(_, entry, _)| &entry.node)
    }

    /// Iterates over the keys in `range` that changed at or after `since`, whether live or not. That includes changes
    /// that aren't published yet. The cost depends on their number, not on the width of the range.
    pub(crate) fn changed_since(&self, range: &KeyRange, since: Revision) -> impl Iterator<Item = &Arc<KeyNode>> {
        let near = self.tree.near_changes(range, since).map(|(_, entry, _)| entry);
        near.filter(move |entry| entry.last_change.get() >= since).map(|entry| &entry.node)
    }

    /// Like [`KeyTree::range_after`], but skips keys that aren't live.
    pub(crate) fn live_range_after(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = &Arc<KeyNode>> {
        self.tree.live_range_after(range, after).map(|(_, entry, _)| &entry.node)
    }
}
