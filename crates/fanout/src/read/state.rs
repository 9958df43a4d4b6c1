//! Reads the keys at a revision in steps, and takes from the source only what memory lacks.
//!
//! Below the window, memory still has most keys as they were. It lacks those that were changed or deleted between the
//! revision and the window's floor, and it can't name them all, because it forgets deleted keys. So a step walks some
//! keys in memory, and then asks the source which keys of that same span have changed.
//!
//! Invariant: the floor is read *after* the walk. Any version that the walk has missed was superseded at or below it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tailwater_model::{Event, EventKind, HistoryError, KeyRange, Needed, Revision, Source, StateChunk, StateQuery};

use crate::hub::Hub;
use crate::metrics;
use crate::read::copies::{is_copy, trimmed};
use crate::read::load::load_values;
use crate::store::Published;
use crate::store::prefetch::prefetched;
use crate::store::version::KeyNode;

/// Maximum number of keys that one step visits. It also bounds the source's work for that step.
pub(crate) const VISITED_MAX: usize = 4096;
/// Bytes that one step of a range unpacks, or reads from the source.
pub(crate) const STEP_BYTES: usize = 1 << 20;
/// The assumed size of a key that the source may have to send, if memory gives no hint.
const MISSED_KEY_BYTES: usize = 256;
/// Approximate memory overhead per event in a response. In a keys-only read, this is roughly what is sent in addition
/// to the key.
pub(crate) const ENTRY_BYTES: usize = 40;

/// A read of one published tree, and of the source. Its calls may block.
pub(crate) struct StateRead<'a> {
    pub(crate) hub: &'a Hub,
    pub(crate) published: &'a Published,
    /// Whether the answer is one message. [`StateQuery::bytes_max`] then limits only copies, and not the events that are
    /// shared with the store.
    pub(crate) is_unary: bool,
    /// If set, keys that are still unchanged at this published revision are left out.
    pub(crate) changed_until: Option<Revision>,
}

impl StateRead<'_> {
    /// Returns the next keys, without a count. The chunk may be empty, or resume after a key that it doesn't have.
    /// `query.keys_max` must not be 0.
    pub(crate) fn step(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        let mut chunk = self.find(query)?;
        if query.needed == Needed::All {
            load_values(self, query.at, &mut chunk.events, |_| ())?;
        }
        Ok(chunk)
    }

    /// Like [`StateRead::step`], but the keys from memory have their values only with [`Needed::Only`].
    fn find(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        let Some(known) = self.walk(query) else {
            let mut chunk = self.ask_source(query.clone(), |source, query| source.state_at(query))?;
            restore(self.hub, &mut chunk.events);
            return Ok(chunk);
        };
        let floor = self.hub.window.floor();
        let has_only_key = matches!(query.range, KeyRange::Key(_)) && !known.events.is_empty();
        if floor <= query.at || has_only_key {
            return Ok(known);
        }
        metrics::history_read();
        self.hub.count_window_miss(query.at.next());
        let range = match &known.resume_after {
            Some(last) => KeyRange::Span(query.range.start().clone(), successor(last)),
            None => query.range.clone(),
        };
        let span = StateQuery { range, ..query.clone() };
        let mut changed = self.ask_source(span, move |source, query| source.changed_state_at(query, floor))?;
        if self.hub.published.load().snapshot.history_number != self.published.snapshot.history_number {
            return Err(HistoryError::Unavailable("the source has a different history now".into()));
        }
        changed.events = changed.events.into_iter().map(|event| trimmed(event, query.needed.has_values())).collect();
        Ok(merge(known, changed, query.keys_max))
    }

    /// Calls `ask` with the source. If a unary list needs several values, that happens on the threads for pages.
    fn ask_source(
        &self,
        query: StateQuery,
        ask: impl FnOnce(&dyn Source, &StateQuery) -> Result<StateChunk, HistoryError> + Send + 'static,
    ) -> Result<StateChunk, HistoryError> {
        let has_several_values = match &query.needed {
            Needed::Only(keys) => keys.len() > 1,
            needed => needed.has_values() && !matches!(query.range, KeyRange::Key(_)),
        };
        let source = self.hub.source.clone();
        let ask = move || ask(&*source, &query);
        if self.is_unary && has_several_values { self.hub.page_threads.run(ask) } else { ask() }
    }

    /// Counts the keys in `range` that were live at `at`.
    pub(crate) fn count(&self, range: &KeyRange, at: Revision) -> Result<usize, HistoryError> {
        if let Some(count) = count_in_memory(self.hub, self.published, range, at) {
            return Ok(count);
        }
        let query = StateQuery { keys_max: 0, count: true, ..StateQuery::new(range.clone(), at, 1) };
        Ok(self.hub.source.state_at(&query)?.rest)
    }

    /// Returns an end of `range` that has its last `keys` keys at `at`. Below the window only the source can find one,
    /// because memory has forgotten the keys that were deleted since.
    pub(crate) fn end_of(&self, range: &KeyRange, at: Revision, keys: usize) -> Result<KeyRange, HistoryError> {
        if self.hub.window.floor() <= at {
            return Ok(range.clone());
        }
        let query = StateQuery {
            keys_max: 1,
            needed: Needed::LastKeys(keys),
            ..StateQuery::new(range.clone(), at, STEP_BYTES)
        };
        let chunk = self.hub.source.state_at(&query)?;
        let start = chunk.events.first().map(|first| first.key()).filter(|start| *start > range.start());
        Ok(start.map_or_else(|| range.clone(), |start| range.starting_at(Bytes::copy_from_slice(start))))
    }

    /// Returns the next keys that memory has. Stops once they would fill the step together with those that it has
    /// missed. With [`Needed::Only`], also stops at a missing value, and returns `None` if that is the first.
    fn walk(&self, query: &StateQuery) -> Option<StateChunk> {
        let wants_values = query.needed.has_values();
        let mut chunk = StateChunk::default();
        let mut bytes = 0;
        let mut last = None;
        for (visited, node) in self.nodes(query).enumerate() {
            if chunk.events.len() == query.keys_max || bytes >= query.bytes_max.max(1) || visited == VISITED_MAX {
                chunk.resume_after = last.map(key_of);
                break;
            }
            let unchanged = self.changed_until.and_then(|until| node.live_revision_at(until));
            if unchanged.is_none_or(|revision| revision > query.at) {
                match node.live_at(query.at) {
                    Some(event) if matches!(query.needed, Needed::Only(_)) && !event.is_whole() => {
                        chunk.resume_after = Some(key_of(last?));
                        break;
                    }
                    Some(event) => {
                        let event = trimmed(event, wants_values);
                        if is_copy(&event) || (wants_values && !event.is_whole()) || !self.is_unary {
                            bytes += held(&event, !wants_values);
                        }
                        chunk.events.push(event);
                    }
                    None => bytes += missed_bytes(node, query.at, wants_values),
                }
            }
            last = Some(node);
        }
        Some(chunk)
    }

    /// Iterates over the key nodes that `query` may need.
    fn nodes<'a>(&'a self, query: &'a StateQuery) -> Box<dyn Iterator<Item = &'a Arc<KeyNode>> + 'a> {
        let Needed::Only(keys) = &query.needed else {
            return nodes(self.published, &query.range, query.after.as_deref(), query.at);
        };
        let rest = &keys[keys.partition_point(|key| Some(key) <= query.after.as_ref())..];
        Box::new(rest.iter().filter(|key| query.range.contains(key)).filter_map(|key| self.published.keys.get(key)))
    }
}

/// Estimates the size of a version at `at` that memory lacks, from the key's newest version.
fn missed_bytes(node: &KeyNode, at: Revision, wants_values: bool) -> usize {
    let newest = node.newest();
    let is_alike = !wants_values || (newest.kind() == EventKind::Put && newest.envelope().create_revision <= at);
    if is_alike { held(&newest, !wants_values) } else { MISSED_KEY_BYTES }
}

/// Bytes that a response holds for `event`, once that has its value.
pub(crate) fn held(event: &Event, keys_only: bool) -> usize {
    ENTRY_BYTES + if keys_only { event.key().len() } else { event.whole_len() }
}

/// Joins the keys of one span from memory and from the source. The source may have stopped early, and may have sent
/// keys that memory has too.
fn merge(mut known: StateChunk, changed: StateChunk, keys_max: usize) -> StateChunk {
    if let Some(last) = changed.resume_after {
        known.events.retain(|event| event.key() <= last);
        known.resume_after = Some(last);
    }
    known.events.extend(changed.events);
    // Both runs are sorted, so this only merges them. It keeps memory's event first, which is shared.
    known.events.sort_by(|one, other| one.key().cmp(other.key()));
    known.events.dedup_by(|one, other| one.key() == other.key());
    if known.events.len() > keys_max {
        known.events.truncate(keys_max);
        known.resume_after = known.events.last().map(|last| Bytes::copy_from_slice(last.key()));
    }
    known
}

/// Caches values that were read from the source, in case they had been dropped from memory.
pub(crate) fn restore(hub: &Hub, events: &mut [Arc<Event>]) {
    if hub.config.unread_value_bytes_min.is_none() || hub.is_memory_short.load(Ordering::Relaxed) {
        return;
    }
    let published = hub.published.load();
    for event in events {
        if let Some(node) = published.keys.get(event.key()) {
            node.restore(event);
        }
    }
}

/// Iterates over the key nodes after `after` that may have a live version at `at`.
pub(crate) fn nodes<'a>(
    published: &'a Published,
    range: &'a KeyRange,
    after: Option<&'a [u8]>,
    at: Revision,
) -> Box<dyn Iterator<Item = &'a Arc<KeyNode>> + 'a> {
    if at == published.revision() {
        Box::new(prefetched(published.keys.live_range_after(range, after), at))
    } else {
        Box::new(prefetched(published.keys.range_after(range, after), at))
    }
}

/// Counts the keys in `range` that were live at `at`. Returns `None` if `at` is no longer in memory.
pub(crate) fn count_in_memory(hub: &Hub, published: &Published, range: &KeyRange, at: Revision) -> Option<usize> {
    if at == published.revision() || range.is_empty() {
        return Some(published.keys.count(range));
    }
    if hub.window.floor() > at {
        return None;
    }
    let count = published.keys.count_at(range, at);
    // The count is valid only if `at` wasn't evicted in the meantime.
    (hub.window.floor() <= at).then_some(count)
}

/// The part of `range` after the key `after`.
pub(crate) fn rest_of(range: &KeyRange, after: Option<&[u8]>) -> KeyRange {
    match after {
        Some(after) if after >= range.start() => range.starting_at(successor(after)),
        _ => range.clone(),
    }
}

/// The lowest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

pub(crate) fn key_of(node: &Arc<KeyNode>) -> Bytes {
    Bytes::copy_from_slice(node.newest().key())
}
