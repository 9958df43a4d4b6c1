//! A size-limited window of recent events, in revision order.
//!
//! The window holds every event above its floor and, for each of their keys, the version that was visible at the floor.
//! So reads at or above the floor, and watches that continue above it, are served from memory. Events are stored in
//! *segments* of whole revisions. A reader locks briefly to get a reference to a segment, then reads it without the
//! lock. A full window packs its older segments (`window/packing.rs`), which readers don't notice.
//!
//! Invariant: `floor <= first revision of the oldest segment - 1`, and the floor is raised before anything below it is
//! dropped. So a read is valid if the floor is still low enough afterwards.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use parking_lot::RwLock;
use tailwater_model::{Event, HistoryEvent, HistoryPoint, KeyRange, Revision};

use crate::WatchFilter;
use crate::load::large_events::{Claim, EventId, Room};
use crate::store::keys::KeyTree;
use crate::store::version::{KeyNode, Version};
use crate::watch::encode::event_field_len;

mod packing;

use packing::PackedSizes;

/// Approximate memory overhead per event, for its version, window entry and tree node.
pub(super) const ENTRY_BYTES: usize = 208;
/// Visiting one key or version costs about as much as scanning this many events.
pub(super) const EVENTS_PER_KEY: usize = 8;
/// Maximum number of events visited in one step of a scan, matching or not.
pub(super) const SCAN_EVENTS_MAX: usize = 8192;
/// A wide range is scanned for if one of this many next events is in it.
const PROBED_EVENTS: usize = 16;

/// An event in the window.
#[derive(Clone, Debug)]
pub(crate) struct WindowEvent {
    pub(crate) version: Arc<Version>,
    /// The tree node for the event's key.
    pub(crate) node: Arc<KeyNode>,
}

impl WindowEvent {
    /// Returns the event of a version that is too new to be packed.
    pub(crate) fn fresh(&self) -> Arc<Event> {
        self.version.event().expect("only a version that has been in the window can be evicted")
    }

    /// Whether `query` matches the event, which is not unpacked for this.
    fn is_matched_by(&self, query: &WindowQuery<'_>) -> bool {
        let plain = self.version.if_plain(|event| query.matches(event));
        // Only puts are packed.
        plain.unwrap_or_else(|| !query.filter.no_put && query.has_key(self.node.newest().key()))
    }
}

/// The events of one or more whole revisions.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) events: Vec<WindowEvent>,
    last: Revision,
    /// The size before packing.
    bytes: usize,
    /// Number of events that entered the window before this segment.
    events_before: usize,
}

impl Segment {
    /// Frees the room for further events. At low rates, most segments have only one.
    fn closed(mut self) -> Arc<Self> {
        self.events.shrink_to_fit();
        Arc::new(self)
    }

    fn events_from(&self, from: HistoryPoint) -> &[WindowEvent] {
        &self.events[self.events.partition_point(|event| event.version.point() < from)..]
    }
}

/// A chunk of history: its events, and where the next read continues (`None` at the end).
#[derive(Debug)]
pub(crate) struct Piece {
    pub(crate) events: Vec<HistoryEvent>,
    pub(crate) next: Option<HistoryPoint>,
    /// Lets other readers share the copies of large events, for as long as this piece exists.
    pub(crate) claims: Vec<Claim>,
}

impl Piece {
    pub(crate) fn new(events: Vec<HistoryEvent>, next: Option<HistoryPoint>) -> Self {
        Self { events, next, claims: Vec::new() }
    }

    /// Returns a version's event, and the previous one if `query` asks for it. Returns `None` if it has been evicted.
    fn read(&mut self, version: &Version, query: &WindowQuery<'_>, room: Room<'_>) -> Option<HistoryEvent> {
        // A copy that is larger than the piece is charged first, and isn't made if another reader has it.
        let mut unpack = |version: &Version, id: EventId, make: &dyn Fn() -> Option<Arc<Event>>| {
            let Some(len) = version.unpacked_len().filter(|len| *len > query.bytes_max) else { return make() };
            let (event, claim) = room.claim(id, len, make)?;
            self.claims.push(claim);
            Some(event)
        };
        let at = version.point();
        let event = unpack(version, EventId::At(at), &|| version.event())?;
        let older = if query.with_prev { version.previous(&event) } else { None };
        let prev =
            older.and_then(|older| unpack(&older, EventId::ReplacedAt(at), &|| older.event_beside(version, &event)));
        Some(HistoryEvent { event, prev })
    }

    /// Ends the chunk before the event at `at`, whose previous value isn't in memory. Returns `None` if the read made
    /// no progress.
    fn up_to(self, at: HistoryPoint, query: &WindowQuery<'_>) -> Option<Self> {
        (at > query.from).then_some(Self { next: Some(at), ..self })
    }
}

/// A query for events in the window.
pub(crate) struct WindowQuery<'a> {
    /// The key ranges to match. Must not be empty.
    pub(crate) ranges: &'a [KeyRange],
    pub(crate) filter: WatchFilter,
    pub(crate) from: HistoryPoint,
    /// The last revision to read. Must be published.
    pub(crate) to: Revision,
    pub(crate) with_prev: bool,
    pub(crate) bytes_max: usize,
}

impl WindowQuery<'_> {
    pub(super) fn matches(&self, event: &Event) -> bool {
        self.filter.wants(event) && self.has_key(event.key())
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }
}

/// The window. A single thread appends and evicts, but any thread may read.
#[derive(Debug, Default)]
pub(crate) struct Window {
    segments: RwLock<Segments>,
    floor: AtomicI64,
    /// Number of events that have ever entered the window.
    appended: AtomicUsize,
}

/// The segments and their sizes.
#[derive(Debug, Default)]
struct Segments {
    /// Oldest first.
    list: VecDeque<Arc<Segment>>,
    /// The size of all segments before packing.
    unpacked_bytes: usize,
    packed: PackedSizes,
}

impl Segments {
    fn bytes(&self) -> usize {
        self.unpacked_bytes - self.packed.saved()
    }

    /// Iterates from the segment that contains `revision`, or else from the first later segment.
    fn starting_at(&self, revision: Revision) -> impl Iterator<Item = &Arc<Segment>> {
        self.list.range(self.list.partition_point(|segment| segment.last < revision)..)
    }
}

impl Window {
    /// The oldest revision whose state can be read from memory. All later events are in the window.
    pub(crate) fn floor(&self) -> Revision {
        Revision(self.floor.load(Ordering::SeqCst))
    }

    /// Bytes held, bookkeeping included.
    pub(crate) fn bytes(&self) -> usize {
        self.segments.read().bytes()
    }

    /// Appends whole revisions, in order.
    pub(crate) fn append(&self, events: Vec<WindowEvent>, segment_bytes: usize) {
        let mut segments = Vec::new();
        let mut current: Option<Segment> = None;
        let appended = self.appended.fetch_add(events.len(), Ordering::Relaxed);
        for (events_before, event) in (appended..).zip(events) {
            let revision = event.version.revision();
            let bytes = event.version.if_plain(|event| event.bytes().len()).unwrap_or(0) + ENTRY_BYTES;
            if let Some(full) = current.take_if(|s| s.last < revision && s.bytes >= segment_bytes) {
                segments.push(full.closed());
            }
            let segment =
                current.get_or_insert_with(|| Segment { events: Vec::new(), last: revision, bytes: 0, events_before });
            segment.last = revision;
            segment.bytes += bytes;
            segment.events.push(event);
        }
        segments.extend(current.map(Segment::closed));
        let mut all = self.segments.write();
        all.unpacked_bytes += segments.iter().map(|segment| segment.bytes).sum::<usize>();
        all.list.extend(segments);
    }

    /// Evicts the oldest segment if the window exceeds `bytes_max` or the segment ends before revision `below`. Returns
    /// its events, so that the caller can free what is visible only below the new floor.
    pub(crate) fn evict(&self, bytes_max: usize, below: Revision) -> Option<Vec<WindowEvent>> {
        let segment = {
            let segments = self.segments.read();
            let oldest = segments.list.front()?;
            if segments.bytes() <= bytes_max && oldest.last >= below {
                return None;
            }
            oldest.clone()
        };
        self.floor.store(segment.last.0, Ordering::SeqCst);
        let mut segments = self.segments.write();
        segments.list.pop_front();
        segments.unpacked_bytes -= segment.bytes;
        segments.packed.evict(&segment);
        drop(segments);
        // Copies the events only if a reader still holds the segment.
        Some(Arc::unwrap_or_clone(segment).events)
    }

    /// Empties the window and restarts it at `floor`.
    pub(crate) fn reset(&self, floor: Revision) {
        self.floor.store(floor.0, Ordering::SeqCst);
        *self.segments.write() = Segments::default();
    }

    /// Returns the matching events from `query.from` on. Returns `None` if the window doesn't go back that far, or if
    /// the first event's previous value is not in memory. `keys` must be a tree published at or after `query.to`.
    pub(crate) fn read(&self, keys: &KeyTree, query: &WindowQuery<'_>, room: Room<'_>) -> Option<Piece> {
        if self.floor() >= query.from.revision {
            return None;
        }
        let piece = match self.collect(keys, query) {
            Some(versions) => pick(keys, versions, query, room),
            None => self.scan(query, room),
        };
        // Check the floor last: the result is complete only if none of it was evicted during the read.
        piece.filter(|_| self.floor() < query.from.revision)
    }

    /// Looks up the versions of the ranges' changed keys, sorted by revision. This is faster than a scan if, for example,
    /// a watcher resumes after a minute and watches only a few of the keys written since. Returns `None` if the lookup
    /// would cost about as much as scanning all the events. The cost is also limited to that of one scan step, because
    /// a large result takes several reads, and each of them would look up all remaining versions again.
    fn collect(&self, keys: &KeyTree, query: &WindowQuery<'_>) -> Option<Vec<Arc<Version>>> {
        let mut left = self.events_from(query.from.revision).min(SCAN_EVENTS_MAX) / EVENTS_PER_KEY;
        let live: usize = query.ranges.iter().map(|range| keys.count(range)).sum();
        if left == 0 || (live >= left && self.matches_soon(query)) {
            return None;
        }
        let mut versions = Vec::new();
        for node in query.ranges.iter().flat_map(|range| keys.changed_since(range, query.from.revision)) {
            left = left.checked_sub(1)?;
            node.collect(query.from, query.to, &mut left, &mut versions)?;
        }
        versions.sort_unstable_by_key(|version| version.point());
        // Ranges may overlap.
        versions.dedup_by_key(|version| version.point());
        Some(versions)
    }

    /// Returns the number of events in the segments from `revision` onwards.
    fn events_from(&self, revision: Revision) -> usize {
        let segments = self.segments.read();
        let first = segments.starting_at(revision).next();
        first.map_or(0, |first| self.appended.load(Ordering::Relaxed) - first.events_before)
    }

    /// Whether one of the first few events matches, so that a scan is likely to fill its piece quickly.
    fn matches_soon(&self, query: &WindowQuery<'_>) -> bool {
        let segments = self.segments.read();
        let events = segments.starting_at(query.from.revision).flat_map(|segment| segment.events_from(query.from));
        events.take(PROBED_EVENTS).any(|event| event.is_matched_by(query))
    }

    fn scan(&self, query: &WindowQuery<'_>, room: Room<'_>) -> Option<Piece> {
        let mut piece = Piece::new(Vec::new(), None);
        let mut bytes = 0;
        let mut scanned = 0;
        let mut from = query.from;
        while let Some(segment) = self.segment_at(from.revision) {
            for event in segment.events_from(from) {
                let at = event.version.point();
                if at.revision > query.to {
                    return Some(piece);
                }
                if bytes >= query.bytes_max || scanned >= SCAN_EVENTS_MAX {
                    piece.next = Some(at);
                    return Some(piece);
                }
                scanned += 1;
                if !event.is_matched_by(query) {
                    continue;
                }
                let found = piece.read(&event.version, query, room)?;
                if found.prev.as_ref().is_some_and(|prev| !prev.is_whole()) {
                    event.node.ask();
                    return piece.up_to(at, query);
                }
                bytes += event_field_len(&found.event, found.prev.as_deref());
                piece.events.push(found);
            }
            from = HistoryPoint { revision: segment.last.next(), sub: 0 };
        }
        Some(piece)
    }

    /// Returns the segment that contains `revision`, or else the first later segment.
    fn segment_at(&self, revision: Revision) -> Option<Arc<Segment>> {
        self.segments.read().starting_at(revision).next().cloned()
    }
}

/// Selects the events that match the query.
fn pick(keys: &KeyTree, versions: Vec<Arc<Version>>, query: &WindowQuery<'_>, room: Room<'_>) -> Option<Piece> {
    let mut piece = Piece::new(Vec::new(), None);
    let mut bytes = 0;
    let is_wanted = |version: &Version| !if version.is_put() { query.filter.no_put } else { query.filter.no_delete };
    for version in versions.iter().filter(|version| is_wanted(version)) {
        if bytes >= query.bytes_max {
            piece.next = Some(version.point());
            return Some(piece);
        }
        let found = piece.read(version, query, room)?;
        if found.prev.as_ref().is_some_and(|prev| !prev.is_whole()) {
            if let Some(node) = keys.get(found.event.key()) {
                node.ask();
            }
            return piece.up_to(version.point(), query);
        }
        bytes += event_field_len(&found.event, found.prev.as_deref());
        piece.events.push(found);
    }
    Some(piece)
}

#[cfg(test)]
mod tests {
    use tailwater_model::{Cursor, Envelope, EventKind, LeaseId};

    use super::*;
    use crate::load::large_events::LargeEvents;
    use crate::store::Store;
    use crate::store::version::UnreadValues;

    /// Builds a store and a window by writing up to revision `revisions`. Each revision updates one of `busy` keys, and
    /// some also put or delete a rare key.
    fn written(revisions: i64, busy: i64, window_bytes: usize) -> (Store, Window) {
        let (mut store, window) =
            (Store::at(Cursor::default(), 0, &[], None, UnreadValues::default()), Window::default());
        for number in 2..revisions {
            let revision = Revision(number);
            let key = |name: &str, count: i64| format!("{name}/{:03}", number * 7 % count);
            let put = |key: &str, sub| {
                let create_revision = match store.keys.get(key.as_bytes()) {
                    Some(node) if node.newest().kind() == EventKind::Put => node.newest().envelope().create_revision,
                    _ => revision,
                };
                let envelope = Envelope {
                    kind: EventKind::Put,
                    revision,
                    sub,
                    create_revision,
                    version: 1,
                    lease: LeaseId(0),
                    prev: None,
                };
                Arc::new(Event::put(envelope, key.as_bytes(), b"value"))
            };
            let mut events = vec![put(&key("busy", busy), 0)];
            if number % 40 == 0 {
                events.push(put(&key("rare", 5), 1));
            } else if number % 40 == 20 {
                events.push(Arc::new(Event::delete(revision, 1, key("rare", 5).as_bytes(), None)));
            }
            let events = events.into_iter().map(|event| store.apply(event)).collect();
            window.append(events, 4000);
            store.evict(&window, window_bytes, usize::MAX);
        }
        (store, window)
    }

    #[test]
    fn lookup_of_a_few_keys_matches_a_scan() {
        let (store, window) = written(6000, 150, 800_000);
        let keys = store.keys;
        let large = LargeEvents::default();
        let room = large.within(0);
        assert!(window.floor() > Revision(100), "some was evicted");
        let few = [KeyRange::Span("rare/001".into(), "rare/004".into()), KeyRange::Key("rare/002".into())];
        let begin = window.floor().next().0;
        for (from, sub) in [(begin, 0), (begin + 33, 1), (5000, 0), (5960, 0)] {
            for filter in [WatchFilter::default(), WatchFilter { no_put: true, no_delete: false }] {
                for with_prev in [false, true] {
                    let query = |ranges, from, bytes_max| WindowQuery {
                        ranges,
                        filter,
                        from,
                        to: Revision(5990),
                        with_prev,
                        bytes_max,
                    };
                    let from = HistoryPoint { revision: Revision(from), sub };
                    let whole = query(&few, from, usize::MAX);
                    if from.revision.0 < 5000 {
                        assert!(window.collect(&keys, &whole).is_some(), "few of many are looked up");
                    }
                    let (mut expected, mut next) = (Vec::new(), Some(from));
                    while let Some(from) = next {
                        let piece = window.scan(&query(&few, from, usize::MAX), room).expect("all is in memory");
                        expected.extend(piece.events);
                        next = piece.next;
                    }
                    let (mut found, mut next) = (Vec::new(), Some(from));
                    while let Some(from) = next {
                        let piece = window.read(&keys, &query(&few, from, 100), room).expect("memory reaches back");
                        found.extend(piece.events);
                        next = piece.next;
                    }
                    assert_eq!(found, expected, "from {from:?} {filter:?} {with_prev}");
                }
            }
        }
        let busy = [KeyRange::Span("busy/".into(), "z".into())];
        let from = HistoryPoint { revision: Revision(5000), sub: 0 };
        let all = WindowQuery {
            ranges: &busy,
            filter: WatchFilter::default(),
            from,
            to: Revision(5990),
            with_prev: false,
            bytes_max: 1,
        };
        assert!(window.collect(&keys, &all).is_none(), "many are scanned for");
    }

    #[test]
    fn a_wide_range_with_few_changes_is_not_scanned_for() {
        let (mut store, window) = written(5000, 5000, usize::MAX);
        for revision in 5000..9000 {
            let key = if revision % 1000 == 500 { "busy/014" } else { "other" };
            window.append(vec![store.apply(Arc::new(Event::delete(Revision(revision), 0, key.as_bytes(), None)))], 1);
        }
        assert_eq!(window.events_from(Revision(5000)), 4000);
        let query = WindowQuery {
            ranges: &[KeyRange::prefixed("busy/".into())],
            filter: WatchFilter::default(),
            from: HistoryPoint { revision: Revision(5000), sub: 0 },
            to: Revision(8999),
            with_prev: false,
            bytes_max: 1000,
        };
        assert_eq!(window.collect(&store.keys, &query).map(|found| found.len()), Some(4));
    }

    #[test]
    fn key_with_many_versions_falls_back_to_a_scan() {
        let (store, window) = written(10_000, 8, usize::MAX);
        let keys = store.keys;
        let large = LargeEvents::default();
        let room = large.within(0);
        let ranges = [KeyRange::Key("busy/000".into())];
        let query = |from| WindowQuery {
            ranges: &ranges,
            filter: WatchFilter::default(),
            from,
            to: Revision(9999),
            with_prev: false,
            bytes_max: 1000,
        };
        let (mut found, mut next) = (0, Some(HistoryPoint { revision: Revision(2), sub: 0 }));
        while let Some(from) = next {
            // Many versions must be scanned for. With lookups, each piece would cost as much as all remaining versions.
            let few = window.collect(&keys, &query(from)).is_some();
            assert!(few || from.revision.0 < 5000, "625 of 5000 are few: {from:?}");
            assert!(!few || from.revision.0 > 1800, "1025 are not, of however many: {from:?}");
            let piece = window.read(&keys, &query(from), room).expect("all is in memory");
            (found, next) = (found + piece.events.len(), piece.next);
        }
        assert_eq!(found, 1249);
    }

    #[test]
    fn a_large_revision_is_evicted_over_several_turns() {
        let (mut store, window) = (Store::default(), Window::default());
        let delete = |revision, key: u32| Arc::new(Event::delete(Revision(revision), key, &key.to_be_bytes(), None));
        let keys = |store: &Store| store.keys.range_after(&KeyRange::all(), None).count();
        window.append((0..100).map(|key| store.apply(delete(2, key))).collect(), 1);
        assert!(store.evict(&window, 0, 30));
        assert_eq!((window.floor(), keys(&store)), (Revision(2), 70));
        // A key that changes again between two turns must stay.
        window.append(vec![store.apply(delete(3, 99))], 1);
        assert!(!store.evict(&window, usize::MAX, 71));
        assert_eq!((window.floor(), keys(&store)), (Revision(2), 1));
    }
}
