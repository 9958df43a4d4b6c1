//! Executes a range read: selects the keys at a revision, reserves memory for the answer, and then loads its values.
//!
//! A read takes one published root and walks it without a lock. One that needs the source, or unpacks many values,
//! goes in steps instead (`state.rs`). Those bring values along only for a sort by value, and for the start of a list
//! that keeps all that it finds. Memory for such a step is reserved before it is taken.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_model::{Event, HistoryError, KeyRange, Needed, Revision, Selector, StateQuery};

use crate::hub::Hub;
use crate::read::admission::{ListPermit, SMALL_BYTES_MAX};
use crate::read::copies::{is_copy, move_to_mapping, trimmed};
use crate::read::load::load_values;
use crate::read::state::{ENTRY_BYTES, STEP_BYTES, StateRead, count_in_memory, held, nodes, rest_of};
use crate::store::Published;
use crate::{ANSWER_BYTES_MAX, RangeAnswer, RangeQuery, ReadError};

/// Reads of up to about this many keys run inline. Larger reads run on a blocking thread.
pub(crate) const INLINE_KEYS_MAX: usize = 2000;
/// How long a read of the newest revision keeps retrying if the revision it chooses is repeatedly compacted.
const OVERTAKEN_MAX: Duration = Duration::from_secs(5);
/// Delay before retrying a read whose chosen revision was compacted in the meantime.
const OVERTAKEN_PAUSE: Duration = Duration::from_millis(1);
/// Requests with a lower limit are treated as small reads, not as pages of a list.
const PAGE_KEYS_MIN: usize = 100;
/// Bytes that a read may unpack without going in steps.
const UNPACKED_BYTES_MAX: usize = 64 << 10;
/// Up to this size, a list takes keys and values together, which saves asking the source twice. The rest is sized first.
const UNSIZED_BYTES_MAX: usize = 8 << 20;
/// Number of keys that a walk of memory gathers before it selects among them.
const BATCH_KEYS: usize = 256;

/// A read whose snapshot and revision have been chosen.
pub(crate) struct Plan {
    query: RangeQuery,
    /// Bytes held by the other lists in the same response.
    beside: usize,
    published: Arc<Published>,
    at: Revision,
}

/// The best of the keys that a read has found so far.
type Found = Selector<Arc<Event>>;

/// The keys of the answer. They may lack their values.
struct Selected {
    events: Vec<Arc<Event>>,
    more: bool,
    count: usize,
}

/// A read can't be done in one walk of memory.
struct NeedsSteps;

impl Plan {
    /// Plans a read on the newest snapshot. `beside` is the number of bytes held by other lists in the same response.
    pub(crate) fn new(hub: &Hub, query: RangeQuery, beside: usize) -> Result<Self, ReadError> {
        let published = hub.published.load_full();
        let now = published.revision();
        let at = query.revision.filter(|revision| revision.0 > 0).unwrap_or(now);
        if at > now {
            return Err(ReadError::FutureRevision);
        }
        if at < published.snapshot.compacted {
            return Err(ReadError::Compacted);
        }
        if at < now {
            hub.has_read_past.store(true, Ordering::Relaxed);
        }
        Ok(Self { query, beside, published, at })
    }

    /// Whether the read looks cheap enough to run inline.
    pub(crate) fn is_small(&self, hub: &Hub) -> bool {
        if self.at < hub.window.floor() {
            return false;
        }
        let selection = &self.query.selection;
        let limit = selection.keys_from_start().or(selection.keys_from_end()).unwrap_or(usize::MAX);
        let is_newest = self.at == self.published.revision();
        (is_newest && (self.query.count_only || limit <= INLINE_KEYS_MAX))
            || self.published.keys.count(&self.query.range) <= INLINE_KEYS_MAX
    }

    /// Reads from memory. Returns `None` if the revision or a required value is not in memory, or if there is much to
    /// unpack.
    pub(crate) fn read_memory(&self, hub: &Hub) -> Option<Result<RangeAnswer, ReadError>> {
        let selected = self.select_in_memory(hub)?;
        let is_complete = self.query.keys_only || selected.events.iter().all(|event| event.is_whole());
        is_complete.then(|| {
            let mut permit = hub.lists.begin(self.beside);
            self.reserve_answer(hub, &mut permit, &selected.events)?;
            Ok(self.answer(hub, selected, permit))
        })
    }

    /// Reads from memory as far as possible, and the rest from the source. May block.
    pub(crate) fn read(mut self, hub: &Hub) -> Result<RangeAnswer, ReadError> {
        let asked_newest = self.query.revision.is_none_or(|revision| revision.0 <= 0);
        let until = Instant::now() + OVERTAKEN_MAX;
        loop {
            match self.select_and_load(hub) {
                // The source has already compacted this fanout's newest revision. A newer one will be published
                // shortly, so retry.
                Err(ReadError::Compacted) if asked_newest => {
                    if hub.is_stopped() || Instant::now() >= until {
                        return Err(ReadError::Stopped);
                    }
                    std::thread::sleep(OVERTAKEN_PAUSE);
                    self = Self::new(hub, self.query, self.beside)?;
                }
                answer => return answer,
            }
        }
    }

    fn select_and_load(&self, hub: &Hub) -> Result<RangeAnswer, ReadError> {
        let state = StateRead { hub, published: &self.published, is_unary: true, changed_until: None };
        let mut permit = hub.lists.begin(self.beside);
        let mut selected = match self.select_in_memory(hub) {
            Some(selected) => selected,
            None => self.select_in_steps(&state, &mut permit)?,
        };
        self.reserve_answer(hub, &mut permit, &selected.events)?;
        if !self.query.keys_only {
            load_values(&state, self.at, &mut selected.events, move_to_mapping)?;
        }
        Ok(self.answer(hub, selected, permit))
    }

    fn select_in_memory(&self, hub: &Hub) -> Option<Selected> {
        if hub.window.floor() > self.at {
            return None;
        }
        let count_of = |range: &KeyRange| count_in_memory(hub, &self.published, range, self.at).ok_or(NeedsSteps);
        // Nothing is reserved during this walk, so only a read that drops keys needs their sizes.
        let size_of = if self.query.selection.may_drop_many() { self.size_of() } else { |_: &Arc<Event>| 0 };
        let selected = self.select(hub, size_of, |range, found| self.walk(range, found), count_of).ok()?;
        // Check the floor again: the result is valid only if the revision wasn't evicted during the walk.
        (hub.window.floor() <= self.at).then_some(selected)
    }

    fn select_in_steps(&self, state: &StateRead<'_>, permit: &mut ListPermit) -> Result<Selected, ReadError> {
        let hub = state.hub;
        // Writes can push a long read's revision out of the window, even if the read began at the newest revision.
        hub.has_read_past.fetch_or(hub.window.floor() > self.at, Ordering::Relaxed);
        let read = |range: &KeyRange, found: &mut Found| self.steps(state, range, found, permit);
        self.select(hub, self.size_of(), read, |range| Ok(state.count(range, self.at)?))
    }

    /// Finds the keys of the answer. `read` adds the first keys of a range for as long as they are wanted, and returns
    /// whether that range may have more. `count_of` counts the keys of a range.
    fn select<E>(
        &self,
        hub: &Hub,
        size_of: fn(&Arc<Event>) -> usize,
        mut read: impl FnMut(&KeyRange, &mut Found) -> Result<bool, E>,
        count_of: impl Fn(&KeyRange) -> Result<usize, E>,
    ) -> Result<Selected, E> {
        let mut found = Selector::new(self.query.selection, size_of);
        let is_cut = match self.query.selection.keys_from_end() {
            _ if self.query.count_only => true,
            Some(keys) => self.read_from_end(keys, &mut found, read)?,
            None => read(&self.query.range, &mut found)?,
        };
        let count = if is_cut { self.count(hub, count_of)? } else { found.seen() };
        let (events, more) = found.finish();
        Ok(Selected { events, more, count })
    }

    /// Reads spans from the end of the range until it has `keys` keys. Returns whether the range may have more.
    fn read_from_end<E>(
        &self,
        keys: usize,
        found: &mut Found,
        mut read: impl FnMut(&KeyRange, &mut Found) -> Result<bool, E>,
    ) -> Result<bool, E> {
        let mut rest = self.query.range.clone();
        let mut entries = keys;
        while found.seen() < keys {
            let Some(start) = self.published.keys.start_of_last(&rest, entries) else {
                read(&rest, found)?;
                break;
            };
            read(&rest.starting_at(start.clone()), found)?;
            rest = KeyRange::Span(rest.start().clone(), start);
            // The entries may be deleted keys, or newer than the revision, so each span is twice as long.
            entries = entries.saturating_mul(2);
        }
        Ok(found.seen() >= keys)
    }

    /// Adds keys of `range` from memory. See [`Plan::select`].
    fn walk(&self, range: &KeyRange, found: &mut Found) -> Result<bool, NeedsSteps> {
        let compares_values = self.query.selection.compares_values();
        let may_unpack = self.at != self.published.revision();
        let mut unpacked = 0;
        let mut nodes = nodes(&self.published, range, None, self.at);
        while found.wanted() > 0 {
            let keys_max = found.wanted().min(BATCH_KEYS);
            let mut events = Vec::new();
            for mut event in nodes.by_ref().filter_map(|node| node.live_at(self.at)).take(keys_max) {
                if unpacked > UNPACKED_BYTES_MAX || (compares_values && !event.is_whole()) {
                    return Err(NeedsSteps);
                }
                if may_unpack && is_copy(&event) {
                    unpacked += event.bytes().len();
                    event = trimmed(event, compares_values || !self.query.keys_only);
                }
                events.push(event);
            }
            let is_end = events.len() < keys_max;
            found.add(events);
            if is_end {
                return Ok(false);
            }
        }
        Ok(nodes.next().is_some())
    }

    /// Adds keys of `range` in steps, and keeps their memory reserved. See [`Plan::select`].
    fn steps(
        &self,
        state: &StateRead<'_>,
        range: &KeyRange,
        found: &mut Found,
        permit: &mut ListPermit,
    ) -> Result<bool, ReadError> {
        let selection = &self.query.selection;
        let range = match selection.keys_from_end() {
            Some(keys) => state.end_of(range, self.at, keys)?,
            None => range.clone(),
        };
        let mut query = StateQuery::new(range, self.at, STEP_BYTES);
        while found.wanted() > 0 {
            query.keys_max = found.wanted();
            query.needed = if self.steps_with_values(found) { Needed::All } else { Needed::Keys };
            query.bytes_max = if reserve_step(state.hub, permit, &query) { STEP_BYTES } else { SMALL_BYTES_MAX };
            let mut chunk = state.step(&query)?;
            // A mapping would last as long as the last key that is kept.
            if !selection.may_drop_many() {
                move_to_mapping(&mut chunk.events);
            }
            found.add(chunk.events);
            let (keys, bytes) = found.kept();
            reserve(state.hub, permit, keys, bytes)?;
            if chunk.resume_after.is_none() {
                return Ok(false);
            }
            query.after = chunk.resume_after;
        }
        Ok(true)
    }

    fn steps_with_values(&self, found: &Found) -> bool {
        let RangeQuery { selection, keys_only, .. } = &self.query;
        let (_, bytes) = found.kept();
        selection.compares_values() || (!keys_only && !selection.may_drop_many() && bytes < UNSIZED_BYTES_MAX)
    }

    /// Returns the function that gives the bytes to reserve for a key during the selection.
    fn size_of(&self) -> fn(&Arc<Event>) -> usize {
        let selection = &self.query.selection;
        if selection.may_drop_many() || selection.compares_values() {
            |event| ENTRY_BYTES + event.bytes().len()
        } else if self.query.keys_only {
            |event| held(event, true)
        } else {
            |event| held(event, false)
        }
    }

    fn reserve_answer(&self, hub: &Hub, permit: &mut ListPermit, events: &[Arc<Event>]) -> Result<(), ReadError> {
        reserve(hub, permit, events.len(), events.iter().map(|event| held(event, self.query.keys_only)).sum())
    }

    /// Counts the keys in the range that were live at the read's revision. After an earlier page of the same list,
    /// `count_of` only has to count the pages in between, which were read at other nodes.
    fn count<E>(&self, hub: &Hub, count_of: impl Fn(&KeyRange) -> Result<usize, E>) -> Result<usize, E> {
        let range = &self.query.range;
        let is_page = self.is_page() && self.at != self.published.revision();
        match is_page.then(|| hub.pages.find(self.published.snapshot.history_number, self.at, range)).flatten() {
            Some((skipped, keys)) => Ok(keys.saturating_sub(count_of(&skipped)?)),
            None => count_of(range),
        }
    }

    /// Whether this read looks like one page of a list in ascending or descending key order.
    fn is_page(&self) -> bool {
        let selection = &self.query.selection;
        let is_ascending = selection.sort.is_none() && selection.keys_from_start().is_some();
        let is_in_key_order = is_ascending || selection.keys_from_end().is_some();
        is_in_key_order && selection.limit >= PAGE_KEYS_MIN && !self.query.count_only
    }

    fn answer(&self, hub: &Hub, selected: Selected, permit: ListPermit) -> RangeAnswer {
        let Selected { events, more, count } = selected;
        if let Some(last) = events.last().filter(|_| more && self.is_page()) {
            let range = &self.query.range;
            let rest = match self.query.selection.keys_from_end() {
                Some(_) => KeyRange::Span(range.start().clone(), Bytes::copy_from_slice(last.key())),
                None => rest_of(range, Some(last.key())),
            };
            let history_number = self.published.snapshot.history_number;
            hub.pages.forget(history_number, self.at, range);
            hub.pages.note(history_number, self.at, &rest, count - events.len());
        }
        let header_revision = self.published.revision();
        RangeAnswer { header_revision, events, more, count: signed(count), permit: Arc::new(permit) }
    }
}

/// Reserves memory for a whole step, and returns whether that may be taken. Otherwise the step must be small, so that
/// small answers are served even while the memory is used up.
fn reserve_step(hub: &Hub, permit: &mut ListPermit, query: &StateQuery) -> bool {
    let is_small = !query.needed.has_values() || matches!(query.range, KeyRange::Key(_));
    is_small || hub.lists.resize(permit, permit.bytes() + STEP_BYTES).is_ok()
}

/// Sets a read's share of the list memory to the `bytes` of its `keys` keys. A single key is exempt, however large.
fn reserve(hub: &Hub, permit: &mut ListPermit, keys: usize, bytes: usize) -> Result<(), ReadError> {
    let encoded = bytes - keys * ENTRY_BYTES;
    if encoded > ANSWER_BYTES_MAX {
        return Err(ReadError::TooLarge(encoded));
    }
    hub.lists.resize(permit, if keys > 1 { bytes } else { 0 })
}

impl From<HistoryError> for ReadError {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Compacted(_) => Self::Compacted,
            error => Self::History(error),
        }
    }
}

pub(crate) fn signed(count: usize) -> i64 {
    i64::try_from(count).expect("memory holds fewer than 2^63 keys")
}
