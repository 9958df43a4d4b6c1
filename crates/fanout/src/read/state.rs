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
use tailwater_model::{Event, HistoryError, KeyRange, Revision, StateChunk, StateQuery};

use crate::hub::Hub;
use crate::metrics;
use crate::store::Published;
use crate::store::version::KeyNode;

/// Maximum number of keys that one step visits. It also bounds the source's work for that step.
const VISITED_MAX: usize = 4096;
/// The assumed size of a key that the source has to send. The walk stops once it has missed enough keys to fill a step.
const MISSED_KEY_BYTES: usize = 256;

/// A read of one published tree, and of the source. Its calls may block.
pub(crate) struct StateRead<'a> {
    pub(crate) hub: &'a Hub,
    pub(crate) published: &'a Published,
    /// If not set, values may be omitted.
    pub(crate) wants_values: bool,
    /// Whether [`StateQuery::bytes_max`] limits only copies, and not the events that are shared with the store.
    pub(crate) limits_only_copies: bool,
    /// If set, keys that are still unchanged at this published revision are left out.
    pub(crate) changed_until: Option<Revision>,
}

impl StateRead<'_> {
    /// Returns the next keys, without a count. The chunk may be empty, or resume after a key that it doesn't have.
    /// `query.keys_max` must not be 0.
    pub(crate) fn step(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        let Some(known) = self.walk(query) else {
            return self.hub.source.state_at(query).map(|chunk| self.adopt(chunk));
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
        let changed = self.hub.source.changed_state_at(&StateQuery { range, ..query.clone() }, floor)?;
        if self.hub.published.load().snapshot.history_number != self.published.snapshot.history_number {
            return Err(HistoryError::Unavailable("the source has a different history now".into()));
        }
        Ok(merge(known, self.adopt(changed), query.keys_max))
    }

    /// Counts the keys in `range` that were live at `at`.
    pub(crate) fn count(&self, range: &KeyRange, at: Revision) -> Result<usize, HistoryError> {
        if let Some(count) = count_in_memory(self.hub, self.published, range, at) {
            return Ok(count);
        }
        let query = StateQuery { range: range.clone(), after: None, at, keys_max: 0, bytes_max: 1, count: true };
        Ok(self.hub.source.state_at(&query)?.rest)
    }

    /// Returns the next keys that memory has. Returns `None` if it lacks the first one's value.
    fn walk(&self, query: &StateQuery) -> Option<StateChunk> {
        let mut chunk = StateChunk::default();
        let mut bytes = 0;
        let mut missed = 0;
        let mut last = None;
        let after = query.after.as_deref();
        for (visited, node) in nodes(self.published, &query.range, after, query.at).enumerate() {
            let is_full = chunk.events.len() == query.keys_max
                || bytes.max(missed * MISSED_KEY_BYTES) >= query.bytes_max.max(1)
                || visited == VISITED_MAX;
            if is_full {
                chunk.resume_after = last.map(key_of);
                break;
            }
            let unchanged = self.changed_until.and_then(|until| node.live_revision_at(until));
            if unchanged.is_none_or(|revision| revision > query.at) {
                match node.live_at(query.at) {
                    Some(event) if self.wants_values && !event.is_whole() => {
                        chunk.resume_after = Some(key_of(last?));
                        break;
                    }
                    Some(event) => {
                        let event = trimmed(event, self.wants_values);
                        if is_copy(&event) || !self.limits_only_copies {
                            bytes += if self.wants_values { event.bytes().len() } else { event.key().len() };
                        }
                        chunk.events.push(event);
                    }
                    None => missed += 1,
                }
            }
            last = Some(node);
        }
        Some(chunk)
    }

    /// Takes over events that were read from the source.
    fn adopt(&self, mut chunk: StateChunk) -> StateChunk {
        restore(self.hub, &mut chunk.events);
        chunk.events = chunk.events.into_iter().map(|event| trimmed(event, self.wants_values)).collect();
        chunk
    }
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

/// Whether only the caller holds `event`, because it was unpacked or read from the source.
pub(crate) fn is_copy(event: &Arc<Event>) -> bool {
    Arc::strong_count(event) == 1
}

/// Drops the value of a copy if it isn't wanted. A keys-only read reserves no memory for values.
pub(crate) fn trimmed(event: Arc<Event>, wants_values: bool) -> Arc<Event> {
    if !wants_values && is_copy(&event) { Arc::new(event.without_value()) } else { event }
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
        Box::new(published.keys.live_range_after(range, after))
    } else {
        Box::new(published.keys.range_after(range, after))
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
        Some(after) if after >= range.start() => starting_at(range, successor(after)),
        _ => range.clone(),
    }
}

/// The part of `range` from `start` on, which must be above the range's own start.
pub(crate) fn starting_at(range: &KeyRange, start: Bytes) -> KeyRange {
    match range {
        KeyRange::Key(_) => KeyRange::Span(start.clone(), start),
        KeyRange::Span(_, end) => KeyRange::Span(start, end.clone()),
        KeyRange::From(_) => KeyRange::From(start),
    }
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

pub(crate) fn key_of(node: &Arc<KeyNode>) -> Bytes {
    Bytes::copy_from_slice(node.newest().key())
}
