//! Finds the groups that match an event. The cost depends on the number of matches, not on the number of watchers.
//!
//! Single keys and prefixes are stored in one hash table; prefixes take one lookup per prefix *length* in use. All
//! other ranges are stored in an interval tree.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use hashbrown::HashTable;
use tailwater_model::{Event, Revision};

use crate::store::window::WindowEvent;
use crate::watch::group::{Chunk, ChunkBuilder, GroupKey, Kind, SharedGroup};
use crate::watch::inbox::Inbox;
use crate::watch::interval::IntervalTree;

/// The chunks that a batch produced for one group.
#[derive(Debug)]
pub(crate) struct Matched {
    pub(crate) group: SharedGroup,
    pub(crate) chunks: Vec<Chunk>,
    pub(crate) dropped: Option<(Revision, Revision)>,
}

/// Limits on the shared chunks of one batch. Events beyond them are read from the window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShareBounds {
    /// The limit for one chunk.
    pub(crate) chunk_bytes: usize,
    /// The combined limit for all groups. It decreases as the batch is matched.
    pub(crate) batch_bytes: usize,
}

/// A batch of events to match.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch<'a> {
    pub(crate) events: &'a [WindowEvent],
    /// The batch's last revision.
    pub(crate) last: Revision,
    /// The compacted revision. Events at or below it are sent without their previous version.
    pub(crate) compacted: Revision,
    /// When the batch was applied, according to the local clock.
    pub(crate) committed: Instant,
}

/// All groups and their index.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    slots: Vec<Option<SharedGroup>>,
    free: Vec<u32>,
    /// Slot numbers, hashed by the kind and range of their groups.
    index: Index,
    hasher: RandomState,
    /// The number of groups for each prefix length in use.
    prefix_lengths: BTreeMap<usize, usize>,
    odd: IntervalTree,
    /// Every batch up to this revision has been matched.
    matched: Revision,
    hits: Vec<usize>,
}

/// A hash table in 256 parts. Growing one table of millions of groups would stop all events for seconds.
#[derive(Debug)]
struct Index(Box<[HashTable<u32>; 256]>);

impl Default for Index {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| HashTable::new())))
    }
}

impl Index {
    /// A table uses the lowest and the highest bits of a hash.
    fn place(hash: u64) -> usize {
        hash.to_le_bytes()[5].into()
    }

    fn part(&self, hash: u64) -> &HashTable<u32> {
        &self.0[Self::place(hash)]
    }

    fn part_mut(&mut self, hash: u64) -> &mut HashTable<u32> {
        &mut self.0[Self::place(hash)]
    }
}

impl Registry {
    /// Returns the group for a new watcher, and whether the group is new. A new group already contains the watcher. The
    /// caller must join an existing group after releasing the registry's lock. Pair each call with a
    /// [`Registry::release`].
    pub(crate) fn acquire(&mut self, key: GroupKey, watch_id: i64, inbox: &Arc<Inbox>) -> (SharedGroup, bool) {
        let hash = self.hash(key.view().kind(), key.view().written());
        let slots = &self.slots;
        let known = self.index.part(hash).find(hash, |&at| group(slots, at).key() == key.view());
        if let Some(&at) = known {
            let group = group(&self.slots, at).clone();
            group.watchers.fetch_add(1, Ordering::Relaxed);
            return (group, false);
        }
        let made = SharedGroup::new(&key, self.matched, watch_id, inbox);
        let at = self.free.pop().unwrap_or_else(|| {
            // Grow by an eighth. Doubling could leave half of the memory unused.
            if self.slots.len() == self.slots.capacity() {
                self.slots.reserve_exact(64 + self.slots.len() / 8);
            }
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("memory ends long before 2^32 groups")
        });
        self.slots[at as usize] = Some(made.clone());
        let slots = &self.slots;
        let hasher = &self.hasher;
        self.index.part_mut(hash).insert_unique(hash, at, |&at| hash_of(hasher, group(slots, at)));
        let key = made.key();
        let (start, end) = key.ends();
        match key.kind() {
            Kind::Exact => {}
            Kind::Prefix => *self.prefix_lengths.entry(start.len()).or_default() += 1,
            Kind::From | Kind::Span => {
                self.odd.insert(Bytes::copy_from_slice(start), end.map(Bytes::copy_from_slice), at as usize);
            }
        }
        (made, true)
    }

    /// Releases a watcher's reference to a group. Returns `true` if it was the last one and the group was removed.
    pub(crate) fn release(&mut self, released: &SharedGroup) -> bool {
        if released.watchers.fetch_sub(1, Ordering::Relaxed) > 1 {
            return false;
        }
        let hash = hash_of(&self.hasher, released);
        let slots = &self.slots;
        let entry = self.index.part_mut(hash).find_entry(hash, |&at| group(slots, at).is(released));
        let (at, _) = entry.expect("a group lives as long as its watchers").remove();
        self.slots[at as usize] = None;
        self.free.push(at);
        let (start, _) = released.key().ends();
        match released.key().kind() {
            Kind::Exact => {}
            Kind::Prefix => {
                let count = self.prefix_lengths.get_mut(&start.len()).expect("the length was counted");
                *count -= 1;
                if *count == 0 {
                    self.prefix_lengths.remove(&start.len());
                }
            }
            Kind::From | Kind::Span => self.odd.remove(start, at as usize),
        }
        true
    }

    fn hash(&self, kind: Kind, written: &[u8]) -> u64 {
        self.hasher.hash_one((kind, written))
    }

    /// Number of groups.
    pub(crate) fn groups(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Iterates over all groups in slot order.
    pub(crate) fn all(&self) -> impl Iterator<Item = &SharedGroup> {
        self.slots.iter().flatten()
    }

    /// Appends the groups from up to `slots_max` slots, starting at `next`, and advances `next`. Returns `true` once
    /// all slots have been visited.
    pub(crate) fn part(&self, next: &mut usize, slots_max: usize, groups: &mut Vec<SharedGroup>) -> bool {
        let end = self.slots.len().min(next.saturating_add(slots_max));
        groups.extend(self.slots.get(*next..end).unwrap_or_default().iter().flatten().cloned());
        *next = end;
        end == self.slots.len()
    }

    /// Marks the batches up to `revision` as matched. New groups start after that revision.
    pub(crate) fn set_matched(&mut self, revision: Revision) {
        self.matched = revision;
    }

    /// The revision up to which all batches have been matched.
    pub(crate) fn matched(&self) -> Revision {
        self.matched
    }

    /// Appends the slots whose range contains `key`. Returns the number of table lookups and tree nodes visited.
    pub(crate) fn find(&self, key: &[u8], hits: &mut Vec<usize>) -> usize {
        let begin = hits.len();
        let mut looked = 1;
        self.find_written(Kind::Exact, key, hits);
        for &length in self.prefix_lengths.range(..=key.len()).map(|(length, _)| length) {
            looked += 1;
            self.find_written(Kind::Prefix, &key[..length], hits);
        }
        looked += self.odd.stab(key, &mut |at| hits.push(at));
        // The hash table's order is random, so sort for determinism.
        hits[begin..].sort_unstable();
        looked
    }

    fn find_written(&self, kind: Kind, written: &[u8], hits: &mut Vec<usize>) {
        let hash = self.hash(kind, written);
        for &at in self.index.part(hash).iter_hash(hash) {
            let key = group(&self.slots, at).key();
            if key.kind() == kind && key.written() == written {
                hits.push(at as usize);
            }
        }
    }

    /// Matches a batch, and encodes each group's events once. Also returns the number of (event, group) pairs.
    pub(crate) fn match_batch(&mut self, batch: Batch<'_>, mut bounds: ShareBounds) -> (Vec<Matched>, usize) {
        let mut hits = std::mem::take(&mut self.hits);
        let mut builders: BTreeMap<usize, ChunkBuilder> = BTreeMap::new();
        let mut pairs = 0;
        for entry in batch.events {
            let event = entry.fresh();
            hits.clear();
            self.find(event.key(), &mut hits);
            pairs += hits.len();
            for &at in &hits {
                let key = self.slots[at].as_ref().expect("an indexed slot is in use").key();
                if !key.filter().wants(&event) {
                    continue;
                }
                let with_prev = key.prev_kv() && prev_is_visible(&event, batch.compacted);
                let prev = if with_prev { entry.version.before(&event) } else { None };
                let builder = builders.entry(at).or_default();
                if prev.as_ref().is_some_and(|prev| !prev.is_whole()) {
                    // The tail thread must not wait for the disk, so watchers fetch the value themselves, on a thread
                    // that may block.
                    entry.node.ask();
                    builder.drop_from(event.revision());
                    continue;
                }
                builder.push(&event, prev.as_deref(), &mut bounds);
            }
        }
        self.hits = hits;
        self.matched = batch.last;
        let finish = |(at, builder): (usize, ChunkBuilder)| {
            let (chunks, dropped) = builder.finish(batch.last, batch.committed);
            let group = self.slots[at].as_ref().expect("an indexed slot is in use").clone();
            Matched { group, chunks, dropped }
        };
        (builders.into_iter().map(finish).collect(), pairs)
    }
}

fn group(slots: &[Option<SharedGroup>], at: u32) -> &SharedGroup {
    slots[at as usize].as_ref().expect("an indexed slot is in use")
}

fn hash_of(hasher: &RandomState, group: &SharedGroup) -> u64 {
    hasher.hash_one((group.key().kind(), group.key().written()))
}

/// Whether the event's previous version may be sent. etcd reads it at the event's revision minus one, and finds nothing
/// if that revision has been compacted.
pub(crate) fn prev_is_visible(event: &Event, compacted: Revision) -> bool {
    event.revision() > compacted
}

#[cfg(test)]
mod tests;
