//! Executes a range read: selects the keys at a revision, then filters, sorts and limits them.
//!
//! A read takes one published root and walks it without a lock. One that needs the source, or unpacks many values,
//! goes in steps instead (`state.rs`), and reserves memory as it goes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tailwater_model::{Event, HistoryError, KeyRange, Revision, StateQuery};

use crate::hub::Hub;
use crate::read::admission::ListPermit;
use crate::read::state::{StateRead, count_in_memory, is_copy, nodes, rest_of, starting_at, trimmed};
use crate::store::Published;
use crate::{RangeAnswer, RangeQuery, ReadError, SortBy};

/// Reads of up to about this many keys run inline. Larger reads run on a blocking thread.
pub(crate) const INLINE_KEYS_MAX: usize = 2000;
/// How long a read of the newest revision keeps retrying if the revision it chooses is repeatedly compacted.
const OVERTAKEN_MAX: Duration = Duration::from_secs(5);
/// Delay before retrying a read whose chosen revision was compacted in the meantime.
const OVERTAKEN_PAUSE: Duration = Duration::from_millis(1);
/// Requests with a lower limit are treated as small reads, not as pages of a list.
const PAGE_KEYS_MIN: usize = 100;
/// Bytes that one step unpacks, or reads from the source.
const STATE_BYTES_MAX: usize = 1 << 20;
/// Bytes that a read may unpack without going in steps.
const UNPACKED_BYTES_MAX: usize = 64 << 10;
/// Approximate memory overhead per event in a response. In a keys-only read, this is roughly what is sent in addition
/// to the key.
pub(crate) const ENTRY_BYTES: usize = 40;

/// A read whose snapshot and revision have been chosen.
pub(crate) struct Plan {
    query: RangeQuery,
    /// Bytes held by the other lists in the same response.
    beside: usize,
    published: Arc<Published>,
    at: Revision,
}

/// Keys that were live at the read's revision, in ascending order.
struct Found {
    events: Vec<Arc<Event>>,
    /// Whether the range may have further keys.
    cut: bool,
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
        let limit = self.descending_limit().unwrap_or(self.fetch_limit());
        let is_newest = self.at == self.published.revision();
        (is_newest && (self.query.count_only || limit <= INLINE_KEYS_MAX))
            || self.published.keys.count(&self.query.range) <= INLINE_KEYS_MAX
    }

    /// Reads from memory. Returns `None` if the revision or a required value is not in memory, or if there is much to
    /// unpack.
    pub(crate) fn read_memory(&self, hub: &Hub) -> Option<Result<RangeAnswer, ReadError>> {
        if hub.window.floor() > self.at {
            return None;
        }
        let found = self.select(|range, limit| self.walk(range, limit)).ok()?;
        let count_of = |range: &KeyRange| count_in_memory(hub, &self.published, range, self.at).ok_or(NeedsSteps);
        let count = self.count(hub, &found, count_of).ok()?;
        // Check the floor again: the result is valid only if the revision wasn't evicted during the walk.
        (hub.window.floor() <= self.at).then(|| self.answer(hub, found.events, count, hub.lists.begin(self.beside)))
    }

    /// Reads from memory as far as possible, and the rest from the source. May block.
    pub(crate) fn read(mut self, hub: &Hub) -> Result<RangeAnswer, ReadError> {
        let asked_newest = self.query.revision.is_none_or(|revision| revision.0 <= 0);
        let until = Instant::now() + OVERTAKEN_MAX;
        loop {
            if let Some(answer) = self.read_memory(hub) {
                return answer;
            }
            match self.read_in_steps(hub) {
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

    fn read_in_steps(&self, hub: &Hub) -> Result<RangeAnswer, ReadError> {
        // Writes can push a long read's revision out of the window, even if the read began at the newest revision.
        hub.has_read_past.fetch_or(hub.window.floor() > self.at, Ordering::Relaxed);
        let state = StateRead {
            hub,
            published: &self.published,
            wants_values: self.wants_values(),
            limits_only_copies: true,
            changed_until: None,
        };
        let mut permit = hub.lists.begin(self.beside);
        let found = self.select(|range, limit| self.steps(&state, range, limit, &mut permit))?;
        let count = self.count(hub, &found, |range| state.count(range, self.at))?;
        self.answer(hub, found.events, count, permit)
    }

    /// Returns up to `limit` keys of `range`, and reserves memory for them with each step.
    fn steps(
        &self,
        state: &StateRead<'_>,
        range: &KeyRange,
        limit: usize,
        permit: &mut ListPermit,
    ) -> Result<Found, ReadError> {
        let mut events = Vec::new();
        let mut reserved = 0;
        let mut after = None;
        loop {
            let keys_max = limit - events.len();
            let range = range.clone();
            let query = StateQuery { range, after, at: self.at, keys_max, bytes_max: STATE_BYTES_MAX, count: false };
            let chunk = state.step(&query)?;
            events.extend(chunk.events);
            // Single-key reads are exempt.
            if events.len() > 1 || !permit.is_new() {
                state.hub.lists.grow(permit, events[reserved..].iter().map(|event| self.held(event)).sum())?;
                reserved = events.len();
            }
            if events.len() == limit || chunk.resume_after.is_none() {
                return Ok(Found { events, cut: chunk.resume_after.is_some() });
            }
            after = chunk.resume_after;
        }
    }

    /// Finds the keys that the answer is made from. `read` returns the first keys of a range, up to a limit.
    fn select<E>(&self, mut read: impl FnMut(&KeyRange, usize) -> Result<Found, E>) -> Result<Found, E> {
        if self.query.count_only {
            return Ok(Found { events: Vec::new(), cut: true });
        }
        let Some(limit) = self.descending_limit() else { return read(&self.query.range, self.fetch_limit()) };
        // Read spans from the end of the range. Their keys may be newer than the revision, so each is twice as long.
        let mut found = Found { events: Vec::new(), cut: true };
        let mut rest = self.query.range.clone();
        let mut keys = limit;
        while found.cut && found.events.len() < limit {
            let span = if let Some(start) = self.published.keys.start_of_last(&rest, keys) {
                let span = starting_at(&rest, start.clone());
                rest = KeyRange::Span(rest.start().clone(), start);
                span
            } else {
                found.cut = false;
                rest.clone()
            };
            found.events.splice(..0, read(&span, usize::MAX)?.events);
            keys = keys.saturating_mul(2);
        }
        Ok(found)
    }

    /// Counts the keys in the range that were live at the read's revision. After an earlier page of the same list,
    /// `count_of` only has to count the pages in between, which were read at other nodes.
    fn count<E>(&self, hub: &Hub, found: &Found, count_of: impl Fn(&KeyRange) -> Result<usize, E>) -> Result<usize, E> {
        if !found.cut {
            return Ok(found.events.len());
        }
        let range = &self.query.range;
        let is_page = self.is_page() && self.at != self.published.revision();
        match is_page.then(|| hub.pages.find(self.published.snapshot.history_number, self.at, range)).flatten() {
            Some((start, keys)) => Ok(keys.saturating_sub(count_of(&KeyRange::Span(start, range.start().clone()))?)),
            None => count_of(range),
        }
    }

    /// Whether this read looks like one page of a paginated list.
    fn is_page(&self) -> bool {
        !self.query.count_only && self.query.limit >= PAGE_KEYS_MIN && self.fetch_limit() != usize::MAX
    }

    /// Bytes of list memory that `event` uses.
    fn held(&self, event: &Event) -> usize {
        held(event, self.query.keys_only)
    }

    fn wants_values(&self) -> bool {
        !self.query.keys_only || matches!(self.query.sort, Some((SortBy::Value, _)))
    }

    /// Returns up to `limit` keys of `range` from memory.
    fn walk(&self, range: &KeyRange, limit: usize) -> Result<Found, NeedsSteps> {
        let wants_values = self.wants_values();
        let may_unpack = self.at != self.published.revision();
        let mut unpacked = 0;
        let mut events = Vec::new();
        for node in nodes(&self.published, range, None, self.at) {
            if events.len() == limit {
                return Ok(Found { events, cut: true });
            }
            let Some(mut event) = node.live_at(self.at) else { continue };
            if unpacked > UNPACKED_BYTES_MAX || (wants_values && !event.is_whole()) {
                return Err(NeedsSteps);
            }
            if may_unpack && is_copy(&event) {
                unpacked += event.bytes().len();
                event = trimmed(event, wants_values);
            }
            events.push(event);
        }
        Ok(Found { events, cut: false })
    }

    /// For a read of only the last keys of the range, returns how many to fetch: the limit plus one.
    fn descending_limit(&self) -> Option<usize> {
        let query = &self.query;
        let is_last = query.sort == Some((SortBy::Key, true)) && query.revision_bounds == (0, 0, 0, 0);
        (is_last && query.limit > 0).then(|| query.limit.saturating_add(1))
    }

    /// Number of keys to fetch before sorting: the limit plus one, or all keys if a filter or the sort order requires
    /// it.
    fn fetch_limit(&self) -> usize {
        let query = &self.query;
        let needs_all = query.revision_bounds != (0, 0, 0, 0)
            || query.sort.is_some_and(|(by, descending)| by != SortBy::Key || descending);
        if query.limit == 0 || needs_all { usize::MAX } else { query.limit.saturating_add(1) }
    }

    fn answer(
        &self,
        hub: &Hub,
        mut events: Vec<Arc<Event>>,
        count: usize,
        mut permit: ListPermit,
    ) -> Result<RangeAnswer, ReadError> {
        let query = &self.query;
        let (min_mod, max_mod, min_create, max_create) = query.revision_bounds;
        let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
        if query.revision_bounds != (0, 0, 0, 0) {
            events.retain(|event| {
                let envelope = event.envelope();
                within(envelope.revision.0, min_mod, max_mod)
                    && within(envelope.create_revision.0, min_create, max_create)
            });
        }
        if let Some((by, descending)) = query.sort {
            sort(&mut events, by, descending);
        }
        let more = query.limit > 0 && events.len() > query.limit;
        if more {
            events.truncate(query.limit);
            if self.is_page() {
                let rest = rest_of(&query.range, events.last().map(|last| last.key()));
                let history_number = self.published.snapshot.history_number;
                hub.pages.forget(history_number, self.at, &query.range);
                hub.pages.note(history_number, self.at, &rest, count - events.len());
            }
        }
        // Single-key reads are exempt from the list memory limit, however large the value.
        if permit.is_new() && events.len() > 1 {
            hub.lists.grow(&mut permit, events.iter().map(|event| self.held(event)).sum())?;
        }
        let header_revision = self.published.revision();
        Ok(RangeAnswer { header_revision, events, more, count: signed(count), permit: Arc::new(permit) })
    }
}

/// Bytes that a response holds for `event`.
pub(crate) fn held(event: &Event, keys_only: bool) -> usize {
    ENTRY_BYTES + if keys_only { event.key().len() } else { event.bytes().len() }
}

impl From<HistoryError> for ReadError {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Compacted(_) => Self::Compacted,
            error => Self::History(error),
        }
    }
}

/// Uses a stable sort, so that ties stay in key order.
fn sort(events: &mut [Arc<Event>], by: SortBy, descending: bool) {
    let order = |a: &[u8], b: &[u8]| if descending { b.cmp(a) } else { a.cmp(b) };
    let sign = if descending { -1 } else { 1 };
    // Reading an envelope decodes the event, so do that once per event rather than once per comparison.
    match by {
        SortBy::Key => events.sort_by(|a, b| order(a.key(), b.key())),
        SortBy::Value => events.sort_by(|a, b| order(a.value(), b.value())),
        SortBy::Version => events.sort_by_cached_key(|event| sign * event.envelope().version),
        SortBy::Create => events.sort_by_cached_key(|event| sign * event.envelope().create_revision.0),
        SortBy::Mod => events.sort_by_cached_key(|event| sign * event.revision().0),
    }
}

pub(crate) fn signed(count: usize) -> i64 {
    i64::try_from(count).expect("memory holds fewer than 2^63 keys")
}
