//! The apply thread's in-memory index, which maps each key to its revisions.
//!
//! A mutex guards the tree, so that a transfer on another thread can take a snapshot (one reference) at any time. The
//! apply thread locks it for each call, normally uncontended. Writes copy tree nodes only while a snapshot is held.
//!
//! Invariants: the versions of a key are sorted by (revision, sub); a tree entry is live if the key's newest version is
//! a put.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{CountedTree, Envelope, Event, EventKind, KeyRange, LeaseId, Revision, TreeKey};

mod history;

pub use history::counted_bytes;
pub(crate) use history::{KeyHistory, Version};

/// An index entry: one live version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyMeta {
    /// The key.
    pub key: Bytes,
    /// Revision of this version.
    pub mod_revision: Revision,
    /// Sub-revision of this version.
    pub sub: u32,
    /// Revision at which the key was created.
    pub create_revision: Revision,
    /// Number of puts since the key was created, including the first.
    pub version: i64,
    /// The attached lease, or 0 if there is none.
    pub lease: LeaseId,
    /// The length of the value.
    pub value_bytes: usize,
}

impl KeyMeta {
    /// Returns this put without its value.
    pub(crate) fn without_value(&self) -> Event {
        let Self { mod_revision: revision, sub, create_revision, version, lease, .. } = *self;
        let envelope = Envelope { kind: EventKind::Put, revision, sub, create_revision, version, lease, prev: None };
        Event::put_without_value(envelope, &self.key, self.value_bytes).expect("the sub-revision came from an event")
    }
}

/// The index's tree, shared with other threads.
pub(crate) type SharedTree = Arc<Mutex<CountedTree<KeyHistory>>>;

/// Running totals of the sizes of all versions added to the index and dropped from it; see [`Version::bytes`].
#[derive(Debug, Default)]
pub(crate) struct IndexBytes {
    pub(crate) added: AtomicU64,
    pub(crate) dropped: AtomicU64,
    /// The number of compactions that have visited every key.
    pub(crate) compactions: AtomicU64,
}

/// An ordered index of all keys and their uncompacted revisions, with range counts. Owned by the apply thread.
#[derive(Debug, Default)]
pub struct KeyIndex {
    tree: SharedTree,
    bytes: Arc<IndexBytes>,
    newest: Revision,
    sweep: Option<Sweep>,
}

/// A compaction that has not visited every key yet.
#[derive(Debug)]
struct Sweep {
    compacted: Revision,
    /// The last key visited.
    after: Option<Bytes>,
}

impl KeyIndex {
    /// Adds an event. Events must be added in (revision, sub) order.
    ///
    /// # Panics
    /// Panics if the index already has an event for this key at the same or a later (revision, sub).
    pub fn insert(&mut self, event: &Event) {
        let (envelope, value_bytes) = event.envelope_and_value_len();
        self.insert_envelope(event.key(), &envelope, value_bytes);
    }

    /// Like [`KeyIndex::insert`], for a caller that already has the event's envelope.
    ///
    /// # Panics
    /// See [`KeyIndex::insert`].
    pub fn insert_envelope(&mut self, key: &[u8], envelope: &Envelope, value_bytes: usize) {
        self.newest = self.newest.max(envelope.revision);
        let version = Version::of(envelope, value_bytes);
        self.bytes.added.fetch_add(version.bytes(key.len()), Ordering::Relaxed);
        let live = envelope.kind == EventKind::Put;
        self.tree.lock().upsert(key, |history| match history {
            None => (Some(KeyHistory::new(version)), live),
            Some(history) => {
                history.push(version);
                (None, live)
            }
        });
    }

    /// The version of `key` that is live as of revision `at` (inclusive). `at` must not be below the compacted
    /// revision.
    #[must_use]
    pub fn get(&self, key: &[u8], at: Revision) -> Option<KeyMeta> {
        self.tree.lock().get(key)?.live_at(at).map(|version| version.meta(key.to_vec()))
    }

    /// Returns a copy that later changes don't affect. It shares the tree's nodes, so it costs nothing to take.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self { tree: Arc::new(Mutex::new(self.tree.lock().clone())), newest: self.newest, ..Self::default() }
    }

    /// Speeds up upcoming reads and writes of `keys`; see [`CountedTree::prefetch`].
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.tree.lock().prefetch(keys, KeyHistory::touch);
    }

    /// Like [`KeyIndex::get`], but the result shares the bytes of `key` instead of copying them.
    #[must_use]
    pub fn get_shared(&self, key: &Bytes, at: Revision) -> Option<KeyMeta> {
        self.tree.lock().get(key)?.live_at(at).map(|version| version.meta(key.clone()))
    }

    /// Returns the newest live version of `key`, including writes from the revision currently being applied.
    #[must_use]
    pub fn latest(&self, key: &[u8]) -> Option<KeyMeta> {
        self.get(key, Revision(i64::MAX))
    }

    /// Returns the keys in `range` that are live at `at`, in key order. A `limit` of 0 means no limit.
    #[must_use]
    pub fn range(&self, range: &KeyRange, at: Revision, limit: usize) -> Vec<KeyMeta> {
        self.batch(range, None, at, if limit == 0 { usize::MAX } else { limit }, usize::MAX)
    }

    /// Returns the next keys of [`KeyIndex::range`] after the key `after`: at most `keys_max`, and no further once they
    /// and their values have `bytes_max` bytes.
    #[must_use]
    pub fn batch(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        at: Revision,
        keys_max: usize,
        bytes_max: usize,
    ) -> Vec<KeyMeta> {
        let tree = self.tree.lock();
        let entries =
            if at >= self.newest { tree.live_range_after(range, after) } else { tree.range_after(range, after) };
        let live = entries.filter_map(|(key, history, _)| Some((key, history.live_at(at)?)));
        take_keys(live.take(keys_max), bytes_max, true)
    }

    /// Counts the keys in `range` that are live at `at`. At the newest revision this costs O(log keys).
    #[must_use]
    pub fn count(&self, range: &KeyRange, at: Revision) -> usize {
        let tree = self.tree.lock();
        if at >= self.newest {
            return tree.count_live(range);
        }
        tree.range(range).filter(|(_, history, _)| history.is_live_at(at)).count()
    }

    /// Whether a live key in `range` was put after revision `since`, which may be compacted.
    #[must_use]
    pub fn has_live_after(&self, range: &KeyRange, since: Revision) -> bool {
        let is_later = |history: &KeyHistory| history.live_at(Revision(i64::MAX)).is_some_and(|it| it.revision > since);
        self.tree.lock().live_range_after(range, None).any(|(_, history, _)| is_later(history))
    }

    /// The length of a live key's value.
    #[must_use]
    pub fn value_bytes(&self, key: &[u8]) -> Option<usize> {
        self.tree.lock().get(key)?.live_at(Revision(i64::MAX))?.value_bytes()
    }

    /// Calls `visit` with each live key in `range` after `after`, along with its value's length. Stops if `visit`
    /// returns `false`. Returns `true` if all keys were visited.
    pub fn each_live(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        mut visit: impl FnMut(Vec<u8>, usize) -> bool,
    ) -> bool {
        self.tree.lock().live_range_after(range, after).all(|(key, history, _)| {
            visit(key.to_vec(), history.live_at(Revision(i64::MAX)).and_then(Version::value_bytes).unwrap_or(0))
        })
    }

    /// The total size of the keys and values of all puts in `range` after revision `since`, which must not be below the
    /// compacted revision.
    #[must_use]
    pub fn bytes_put(&self, range: &KeyRange, since: Revision) -> u64 {
        let tree = self.tree.lock();
        let puts = tree.range(range).flat_map(|(key, history, _)| {
            let versions = history.between((since.next(), 0), Revision(i64::MAX));
            versions.filter_map(move |version| Some((version.value_bytes()? + key.to_vec().len()) as u64))
        });
        puts.sum()
    }

    /// The number of puts included in [`KeyIndex::bytes_put`].
    #[must_use]
    pub fn count_puts(&self, range: &KeyRange, since: Revision) -> u64 {
        let tree = self.tree.lock();
        let versions =
            tree.range(range).flat_map(|(_, history, _)| history.between((since.next(), 0), Revision(i64::MAX)));
        versions.filter(|version| version.kind() == EventKind::Put).count() as u64
    }

    /// Drops the versions that no read at or above `compacted` can see. Visits at most `keys_max` keys, starting where
    /// the previous call for the same compaction stopped. Returns `true` when done.
    pub fn compact_step(&mut self, compacted: Revision, keys_max: usize) -> bool {
        let mut sweep = self.sweep.take().filter(|sweep| sweep.compacted == compacted);
        let after = sweep.as_mut().and_then(|sweep| sweep.after.take());
        let mut tree = self.tree.lock();
        let mut visited = 0;
        let mut last = None;
        let mut outdated = Vec::new();
        for (key, history, _) in tree.range_after(&KeyRange::all(), after.as_deref()).take(keys_max.max(1)) {
            visited += 1;
            last = Some(key);
            if history.has_outdated(compacted) {
                let key = key.to_vec();
                self.bytes.dropped.fetch_add(history.outdated_bytes(compacted, key.len()), Ordering::Relaxed);
                outdated.push(key);
            }
        }
        let after = last.map(|last| Bytes::from(last.to_vec()));
        for key in outdated {
            let emptied = tree.get_mut(&key).is_some_and(|history| history.compact(compacted));
            if emptied {
                tree.remove(&key);
            }
        }
        let done = visited < keys_max.max(1);
        self.bytes.compactions.fetch_add(done.into(), Ordering::Release);
        self.sweep = (!done).then_some(Sweep { compacted, after });
        done
    }

    /// Number of keys with at least one revision, live or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tree.lock().len()
    }

    /// Whether the index has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The tree, for snapshots on other threads.
    pub(crate) fn shared_tree(&self) -> SharedTree {
        Arc::clone(&self.tree)
    }

    pub(crate) fn shared_bytes(&self) -> Arc<IndexBytes> {
        Arc::clone(&self.bytes)
    }
}

/// Takes from `live` until the keys have `bytes_max` bytes, with or without their values.
pub(crate) fn take_keys<'a>(
    mut live: impl Iterator<Item = (TreeKey<'a>, &'a Version)>,
    bytes_max: usize,
    with_values: bool,
) -> Vec<KeyMeta> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_max as u64
        && let Some((key, version)) = live.next()
    {
        let meta = version.meta(key.to_vec());
        bytes += counted_bytes(meta.key.len(), if with_values { meta.value_bytes } else { 0 });
        keys.push(meta);
    }
    keys
}

#[cfg(test)]
mod tests;
