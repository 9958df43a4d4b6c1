//! The in-memory store: the tail thread's mutable state, and the snapshots that it publishes.
//!
//! Invariants: `window floor <= snapshot revision`; a key is in the tree at least while it is live or its newest
//! version is above the floor; the tree's counts reflect the newest revision.

pub(crate) mod backfill;
pub(crate) mod commit_times;
mod deletes;
pub(crate) mod demand;
pub(crate) mod keys;
mod packed;
pub(crate) mod prefetch;
pub(crate) mod version;
pub(crate) mod window;

use std::hint::black_box;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use tailwater_model::{AuthFacts, Cursor, DeleteSummary, Event, EventKind, Fact, Position, Revision, Term};

use crate::ReadSnapshot;
use crate::store::deletes::Deletes;
use crate::store::keys::KeyTree;
use crate::store::version::{KeyNode, UnreadValues};
use crate::store::window::{Window, WindowEvent};

/// Approximate size of a window segment, in bytes. In a small window, a segment is an eighth of the window's size
/// instead.
const SEGMENT_BYTES: usize = 64 << 10;
/// Number of events whose memory is prefetched together. That memory must fit in the CPU cache.
const PREFETCHED_EVENTS: usize = 64;

/// The state that readers see: a snapshot of the key tree and the matching cluster metadata.
#[derive(Debug, Default)]
pub(crate) struct Published {
    pub(crate) snapshot: Arc<ReadSnapshot>,
    pub(crate) keys: KeyTree,
    /// Shared with the store, so it includes at least all deletes up to this revision.
    pub(crate) deletes: Arc<Mutex<Deletes>>,
    /// The term for response headers. The snapshot's own term can decrease after switching to a source that hasn't
    /// learned of an election yet.
    pub(crate) highest_term: Term,
    /// Whether this state may be read. False until the first transfer completes, and while a different history is being
    /// transferred.
    pub(crate) serves: bool,
}

impl Published {
    pub(crate) fn revision(&self) -> Revision {
        self.snapshot.cursor.revision
    }
}

/// The mutable state, owned by the tail thread.
#[derive(Debug, Default)]
pub(crate) struct Store {
    keys: KeyTree,
    deletes: Arc<Mutex<Deletes>>,
    snapshot: ReadSnapshot,
    /// The last two published snapshots, oldest first, if no fact has changed since. Readers have usually dropped the
    /// older one, and reusing it saves copying the members' names and URLs for each write.
    published: [Option<Arc<ReadSnapshot>>; 2],
    highest_term: Term,
    /// The source's revision when the last row was read. The state is consistent once the tail has reached this
    /// revision.
    transferred: Revision,
    /// The highest position in this history that readers have seen. The store is not published until it reaches this
    /// position.
    least: Position,
    unread: UnreadValues,
    /// Events that have left the window, but whose older versions haven't been freed yet.
    evicted: std::vec::IntoIter<WindowEvent>,
}

impl Store {
    /// Creates an empty store for a transfer. The store must reach position `least` before it is published. For `history_number`,
    /// see [`ReadSnapshot`].
    pub(crate) fn at(
        cursor: Cursor,
        history_number: u64,
        facts: &[Fact],
        least: Option<Cursor>,
        unread: UnreadValues,
    ) -> Self {
        let snapshot = ReadSnapshot { cursor, history_number, ..ReadSnapshot::default() };
        let mut store = Self { snapshot, unread, ..Self::default() };
        if let Some(least) = least {
            store.least = least.position;
            store.transferred = least.revision;
        }
        for fact in facts {
            store.fact(fact);
        }
        store
    }

    /// Adopts the source's delete summary. Without one, nothing says whether the source was restored from a backup, so
    /// revisions are assumed to be reused.
    pub(crate) fn begin_deletes(&mut self, summary: Option<DeleteSummary>) {
        let is_unknown = summary.is_none();
        *self.deletes.lock().summary_mut() = summary.unwrap_or_else(|| DeleteSummary::above(self.cursor().revision));
        if is_unknown {
            self.note_reused_revisions();
        }
    }

    /// Records a frame's delete events.
    pub(crate) fn note_deletes(&self, events: &[Arc<Event>]) {
        if events.iter().any(|event| event.kind() == EventKind::Delete) {
            self.deletes.lock().summary_mut().note(events);
        }
    }

    /// See [`DeleteSummary::note_reuse`].
    pub(crate) fn note_reused_revisions(&self) {
        self.deletes.lock().summary_mut().note_reuse(self.compacted(), SystemTime::now());
    }

    pub(crate) fn cursor(&self) -> Cursor {
        self.snapshot.cursor
    }

    pub(crate) fn compacted(&self) -> Revision {
        self.snapshot.compacted
    }

    /// Whether the tail has caught up with all transferred rows, so that the state is consistent.
    pub(crate) fn is_whole(&self) -> bool {
        let Cursor { revision, position, .. } = self.snapshot.cursor;
        revision >= self.transferred && position >= self.least
    }

    /// Records that the source was at `end` once all rows had been read. The rows' own revisions aren't enough to tell
    /// when the state is consistent: a key deleted during the transfer leaves no row, and its earlier value isn't in
    /// any frame after the transfer's start either.
    pub(crate) fn transferred(&mut self, end: Revision) {
        self.transferred = self.transferred.max(end);
    }

    /// Adds a transferred row. It may be newer than the tail's next events; the higher mod_revision wins.
    pub(crate) fn load(&mut self, event: Arc<Event>) {
        self.transferred = self.transferred.max(event.revision());
        self.settle(event);
    }

    /// Like [`Store::load`], for many rows in any order.
    pub(crate) fn load_all(&mut self, events: &[Arc<Event>]) {
        for events in events.chunks(PREFETCHED_EVENTS) {
            if !events.is_sorted_by(|one, next| one.key() < next.key()) {
                self.keys.prefetch(events.iter().map(|event| event.key()));
            }
            for event in events {
                self.load(Arc::clone(event));
            }
        }
    }

    /// Applies an event before the in-memory history starts. Only the newest version of the key is kept.
    pub(crate) fn settle(&mut self, event: Arc<Event>) {
        let is_outdated = |node: &KeyNode| {
            let newest = node.newest();
            (newest.revision(), newest.sub()) < (event.revision(), event.sub())
        };
        match event.kind() {
            EventKind::Put => self.keys.upsert(event.key(), event.revision(), true, |node| {
                let held = self.unread.held(event.clone());
                let Some(node) = node else { return Some(Arc::new(KeyNode::single(held))) };
                if is_outdated(node) {
                    node.replace(held);
                }
                None
            }),
            EventKind::Delete => {
                if self.keys.get(event.key()).is_some_and(|node| is_outdated(node)) {
                    self.keys.remove(event.key());
                }
            }
        }
    }

    /// See [`crate::Fanout::set_memory_short`].
    pub(crate) fn set_memory_short(&mut self, is_short: bool) {
        self.unread.is_memory_short = is_short;
    }

    /// Applies events from the tail, and returns their entries for the window.
    pub(crate) fn apply_all(&mut self, events: &[&Arc<Event>]) -> Vec<WindowEvent> {
        let mut applied = Vec::with_capacity(events.len());
        for events in events.chunks(PREFETCHED_EVENTS) {
            // Prefetch only each revision's first event. The events of a large revision are deletes in key order, so
            // the later nodes will already be in the cache.
            self.keys.prefetch(events.iter().filter(|event| event.sub() == 0).map(|event| event.key()));
            applied.extend(events.iter().map(|event| self.apply(Arc::clone(event))));
        }
        applied
    }

    /// Applies an event from the tail, and returns its entry for the window.
    pub(crate) fn apply(&mut self, event: Arc<Event>) -> WindowEvent {
        let live = event.kind() == EventKind::Put;
        let key = event.key();
        let (version, node) = match self.keys.get_to_change(key, event.revision()) {
            Some((node, was_live)) => {
                let node = node.clone();
                let version = node.push(event.clone());
                if was_live != live {
                    self.keys.upsert(key, event.revision(), live, |_| None);
                }
                (version, node)
            }
            None => {
                let (node, version) = KeyNode::new(event.clone());
                let node = Arc::new(node);
                self.keys.upsert(key, event.revision(), live, |_| Some(node.clone()));
                (version, node)
            }
        };
        WindowEvent { version, node }
    }

    /// Applies a fact from the tail.
    pub(crate) fn fact(&mut self, fact: &Fact) {
        self.published = [None, None];
        let snapshot = &mut self.snapshot;
        match fact {
            Fact::Compacted(revision) => {
                snapshot.compacted = snapshot.compacted.max(*revision);
                self.deletes.lock().summary_mut().note_compaction(snapshot.compacted, SystemTime::now());
            }
            Fact::Reused { floor, until, .. } => self.deletes.lock().summary_mut().adopt_reuse(*floor, *until),
            Fact::Auth(auth) => snapshot.auth = Arc::new(auth.clone()),
            Fact::Alarms(alarms) => snapshot.alarms.clone_from(alarms),
            Fact::Members(members) => snapshot.members.clone_from(members),
            Fact::Leader(leader, term) => {
                snapshot.leader = *leader;
                snapshot.term = *term;
                self.highest_term = self.highest_term.max(*term);
            }
            Fact::ClusterVersion(version) => snapshot.cluster_version.clone_from(version),
            Fact::Downgrade(target) => snapshot.downgrade.clone_from(target),
            // After catching up from the log, this fanout may have a table that is newer than its position. Ignore the
            // older tables that another source may then send.
            Fact::Cells(table) if snapshot.cells.as_ref().is_some_and(|known| table.lacks_steps_of(known)) => {}
            Fact::Jumps(jumps) if jumps.newest() <= snapshot.jumps.newest() => {}
            Fact::Jumps(jumps) => snapshot.jumps = jumps.clone(),
            Fact::Cells(table) => {
                let before = snapshot.cells.replace(table.clone());
                // A different table ID means that this cell has left its cluster. That cluster has since advanced to
                // higher revisions, which this cell will now reuse. Ignore ID 0: a table has no ID while its cell is
                // being added.
                if table.id() != 0 && before.is_some_and(|before| ![0, table.id()].contains(&before.id())) {
                    self.note_reused_revisions();
                }
            }
        }
    }

    /// Returns all current facts, for a reader that is new or has fallen behind.
    pub(crate) fn facts(&self) -> Vec<Fact> {
        let ReadSnapshot { compacted, leader, term, members, alarms, auth, cluster_version, downgrade, cells, .. } =
            &self.snapshot;
        let mut facts = vec![
            Fact::Compacted(*compacted),
            Fact::Auth(AuthFacts::clone(auth)),
            Fact::Alarms(alarms.clone()),
            Fact::Members(members.clone()),
            Fact::ClusterVersion(cluster_version.clone()),
            Fact::Downgrade(downgrade.clone()),
        ];
        facts.extend(cells.clone().map(Fact::Cells));
        facts.extend((self.snapshot.jumps.newest() > Revision(0)).then(|| Fact::Jumps(self.snapshot.jumps.clone())));
        facts.extend(self.deletes.lock().summary().reuse_fact(*compacted));
        // Term 0 means that no leader has been reported yet.
        if *term > Term(0) {
            facts.push(Fact::Leader(*leader, *term));
        }
        facts
    }

    pub(crate) fn reach(&mut self, cursor: Cursor) {
        let now = self.snapshot.cursor;
        assert!(
            cursor.position >= now.position && cursor.revision >= now.revision,
            "a tail must not move backwards: {cursor:?} after {now:?}"
        );
        self.snapshot.cursor = cursor;
    }

    pub(crate) fn publish(&mut self) -> Published {
        let [older, newer] = std::mem::take(&mut self.published);
        let mut snapshot = older.unwrap_or_else(|| Arc::new(self.snapshot.clone()));
        Arc::make_mut(&mut snapshot).cursor = self.snapshot.cursor;
        self.published = [newer, Some(Arc::clone(&snapshot))];
        Published {
            snapshot,
            keys: self.keys.clone(),
            deletes: self.deletes.clone(),
            highest_term: self.highest_term,
            serves: true,
        }
    }

    /// Shrinks the window to `bytes_max`, and removes deleted keys whose tombstone has left the window.
    /// Handles at most `events_max` events, and returns `true` if it stopped at that limit.
    pub(crate) fn evict(&mut self, window: &Window, bytes_max: usize, events_max: usize) -> bool {
        let mut left = events_max;
        while left > 0 {
            if self.evicted.len() == 0 {
                let Some(events) = window.evict(bytes_max, self.snapshot.compacted) else { return false };
                self.evicted = events.into_iter();
            }
            let count = self.evicted.len().min(left).min(PREFETCHED_EVENTS);
            left -= count;
            free_older(&self.evicted.as_slice()[..count]);
            for WindowEvent { version, node } in self.evicted.by_ref().take(count) {
                if version.is_put() {
                    node.collapse(&version, self.unread);
                } else if node.is_newest(&version) {
                    self.keys.remove(node.newest().key());
                }
            }
        }
        true
    }
}

/// Frees the versions that `events` have superseded. Those versions were evicted from the CPU cache long ago, so each
/// step first prefetches the memory that it needs in a tight loop, where the cache misses overlap.
fn free_older(events: &[WindowEvent]) {
    let counts = |event: &WindowEvent| Arc::strong_count(&event.version) ^ Arc::strong_count(&event.node);
    black_box(events.iter().fold(0, |sum, event| sum ^ counts(event)));
    let mut older = Vec::with_capacity(events.len());
    older.extend(events.iter().filter_map(|event| event.version.cut()));
    black_box(older.iter().fold(0, |sum, version| sum ^ Arc::strong_count(version)));
    // Taking a lock would wait for the loads before it, so only versions that nobody else holds are prefetched.
    let mut unshared = Vec::with_capacity(older.len());
    unshared.extend(older.into_iter().filter_map(Arc::into_inner));
    black_box(unshared.iter_mut().fold(0, |sum, version| sum ^ version.touch()));
}

/// Returns the segment size for a window of `window_bytes_max` bytes.
pub(crate) fn segment_bytes(window_bytes_max: usize) -> usize {
    (window_bytes_max / 8).min(SEGMENT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_snapshots_are_current_and_held_ones_never_change() {
        let mut store = Store::default();
        let mut held = Vec::new();
        for revision in 1..40 {
            store.reach(Cursor { revision: Revision(revision), ..Cursor::default() });
            if revision % 7 == 0 {
                store.fact(&Fact::Compacted(Revision(revision)));
            }
            let snapshot = store.publish().snapshot;
            assert_eq!((snapshot.cursor.revision.0, snapshot.compacted.0), (revision, revision / 7 * 7));
            if revision % 3 == 0 {
                held.push((revision, snapshot));
            }
        }
        assert!(held.iter().all(|(revision, snapshot)| snapshot.cursor.revision.0 == *revision));
    }
}
