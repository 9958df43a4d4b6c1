//! Reads the live keys in key order, for a transfer.
//!
//! A chunk is read at `at`, the newest revision when the read began, which is never below the transfer's start
//! revision. A key is omitted if its version at `at` was superseded, compacted and removed meanwhile. The superseding
//! event is newer than the start revision, so the reader gets it from the tail.

use std::ops::RangeBounds;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_model::{Event, KeyRange, Revision, StateChunk, StateQuery, TreeKey};

use super::engine::Rows;
use super::{Family, Generation, LiveChunk, StorageError, format};
use crate::index::{KeyHistory, Version};

/// Number of keys per lookup. With maximum-size values, one lookup reads about 50 MB.
const KEYS_PER_LOOKUP: usize = 32;
/// When log rows are larger than this, scans bypass the block cache to avoid evicting blocks that writes need.
const SMALL_ROW_BYTES: usize = 1024;
/// The size above which a store counts as large, because reading it takes seconds.
const LARGE_STORE_BYTES: u64 = 1 << 30;

/// Selects the values that a transfer omits. The index holds all other fields, so these keys need no disk read.
#[derive(Clone, Copy)]
pub(super) struct Omitted {
    /// Smaller values are never omitted.
    pub(super) bytes_min: usize,
    /// A value is omitted if it is the key's first value, or if it was written at or below this revision.
    pub(super) changed_until: Revision,
}

impl Omitted {
    /// Chooses the values to omit. A large store also omits those written before the last compaction, so that a new
    /// reader loads only the values that have changed since.
    pub(super) fn of(log: &Generation, bytes_min: usize) -> Self {
        let is_large = log.sizes.space().counted >= LARGE_STORE_BYTES;
        Self { bytes_min, changed_until: if is_large { log.state().merge_point } else { Revision(0) } }
    }

    fn covers(self, version: &Version) -> bool {
        version.has_bytes(self.bytes_min) && (version.is_first() || version.revision <= self.changed_until)
    }
}

/// A key and its version.
type Wanted<'a> = (TreeKey<'a>, Version);

/// Reads the live keys whose last change is in `changed`.
pub(super) fn read(
    log: &Generation,
    range: &KeyRange,
    resume_after: Option<&Bytes>,
    changed: impl RangeBounds<Revision>,
    bytes_max: usize,
    omitted: Option<Omitted>,
) -> Result<LiveChunk, StorageError> {
    // Read the revision first. The tree may then contain unwritten events above `at`, but it has all events up to `at`.
    let at = log.state().revision;
    let tree = log.tree.lock().clone();
    let mut versions = tree
        .range_after(range, resume_after.map(Bytes::as_ref))
        .filter_map(|(key, history, _)| history.live_at(at).map(|version| (key, *version)))
        .filter(|(_, version)| changed.contains(&version.revision));
    let mut chunk = LiveChunk::default();
    let mut bytes = 0;
    let mut lookup = Lookup { omitted, ..Lookup::new(log, tree.count_live(range)) };
    loop {
        let wanted: Vec<Wanted<'_>> = versions.by_ref().take(KEYS_PER_LOOKUP).collect();
        let Some((last, ..)) = wanted.last() else { return Ok(chunk) };
        for event in lookup.read(&wanted)? {
            bytes += event.bytes().len();
            chunk.events.push(event);
        }
        if bytes >= bytes_max {
            chunk.resume_after = Some(last.to_vec().into());
            return Ok(chunk);
        }
    }
}

/// Reads the keys that were live at an older revision. A concurrent compaction may remove rows; the caller checks for
/// that afterwards. With `changed_until`, reads only those that have a later event up to that revision.
pub(super) fn read_at(
    log: &Generation,
    query: &StateQuery,
    changed_until: Option<Revision>,
) -> Result<StateChunk, StorageError> {
    // Read the revision first, so that the tree has all events up to it.
    let changed_until = changed_until.filter(|until| *until <= log.state().revision);
    let tree = log.tree.lock().clone();
    // The current number of live keys is a good enough estimate.
    let expected = tree.count_live(&query.range).min(query.keys_max);
    let is_wanted = |history: &KeyHistory| {
        changed_until.is_none_or(|until| history.newest_at(until).is_some_and(|later| later.revision > query.at))
    };
    let mut versions = tree
        .range_after(&query.range, query.after.as_ref().map(Bytes::as_ref))
        .filter(|(_, history, _)| is_wanted(history))
        .filter_map(|(key, history, _)| history.live_at(query.at).map(|version| (key, *version)))
        .peekable();
    let mut chunk = StateChunk::default();
    let mut bytes = 0;
    let mut keys = 0;
    let mut per_lookup = 1;
    let mut last = None;
    let mut lookup = Lookup::new(log, expected);
    while keys < query.keys_max && bytes < query.bytes_max {
        let wanted: Vec<Wanted<'_>> = versions.by_ref().take(per_lookup.min(query.keys_max - keys)).collect();
        let Some((key, ..)) = wanted.last() else { break };
        last = Some(*key);
        keys += wanted.len();
        for event in lookup.read(&wanted)? {
            bytes += event.bytes().len();
            chunk.events.push(event);
        }
        // The size of the values isn't known in advance, so start small and double. The last lookup then reads no more
        // than roughly all earlier ones combined.
        per_lookup = (2 * per_lookup).min(KEYS_PER_LOOKUP);
    }
    if versions.peek().is_some() {
        chunk.resume_after = last.map(|last| last.to_vec().into()).or_else(|| query.after.clone());
        chunk.rest = if query.count { versions.count() } else { 0 };
    }
    Ok(chunk)
}

/// Reads the rows for keys that are requested in ascending order.
struct Lookup<'a> {
    log: &'a Generation,
    /// Events up to this revision are either in the `base` column family or superseded.
    merge_point: Revision,
    /// Whether `base` is scanned sequentially, which is much cheaper than point lookups. A read of only a few keys may
    /// be repeated, so it uses point lookups, which fill the block cache.
    scans_base: bool,
    /// Whether the last rows from the log were small. A block then holds many rows, so even a scan benefits from
    /// caching it.
    has_small_rows: bool,
    /// Iterator over the `base` column family, opened on first use.
    base: Option<Rows<'a>>,
    omitted: Option<Omitted>,
}

impl<'a> Lookup<'a> {
    /// Prepares to read about `keys` keys.
    fn new(log: &'a Generation, keys: usize) -> Self {
        let merge_point = log.state().merge_point;
        let scans_base = keys >= KEYS_PER_LOOKUP;
        Self { log, merge_point, scans_base, has_small_rows: false, base: None, omitted: None }
    }

    /// Returns the events for `wanted`, skipping any that no longer exist. The keys must be greater than those in the
    /// previous call.
    fn read(&mut self, wanted: &[Wanted<'_>]) -> Result<Vec<Arc<Event>>, StorageError> {
        let Self { merge_point, omitted, .. } = *self;
        let is_omitted = |version: &Version| omitted.is_some_and(|omitted| omitted.covers(version));
        let is_merged = |revision: Revision| revision <= merge_point;
        let above = wanted.iter().filter(|(_, version)| !is_merged(version.revision) && !is_omitted(version));
        let above: Vec<_> = above.map(|(_, version)| format::log_key(version.revision, version.sub)).collect();
        let above = self.log.engine.multi_get(Family::Log, &above, self.scans_base && !self.has_small_rows)?;
        self.has_small_rows =
            above.iter().flatten().map(|row| row.len()).sum::<usize>() < above.len() * SMALL_ROW_BYTES;
        let mut above = above.into_iter();
        let mut events = Vec::with_capacity(wanted.len());
        for (key, version) in wanted {
            let key = key.to_vec();
            let Version { revision, sub, .. } = *version;
            let found = if is_omitted(version) {
                Some(Arc::new(version.without_value(&key)))
            } else if !is_merged(revision) {
                let row = above.next().flatten();
                row.map(|row| format::copy_log_row(revision, sub, &row)).transpose()?.map(Arc::new)
            } else if self.scans_base {
                self.find_in_base(&key, version)?
            } else {
                None
            };
            let event = match found {
                Some(event) => Some(event),
                // Fall back to a point lookup. The row may have been merged into the base meanwhile.
                None => self.log.event(&key, revision, sub)?,
            };
            if event.is_none() {
                check_superseded(self.log, &key, revision, sub)?;
            }
            events.extend(event);
        }
        Ok(events)
    }

    fn find_in_base(&mut self, key: &[u8], version: &Version) -> Result<Option<Arc<Event>>, StorageError> {
        let base = self.base.get_or_insert_with(|| self.log.engine.rows(Family::Base, key, None));
        let Some(row) = base.find(key)? else { return Ok(None) };
        let event = format::copy_base_row(key, row)?;
        Ok(version.is_of(&event).then(|| Arc::new(event)))
    }
}

/// Checks that a missing row's version has been superseded. Otherwise the store is inconsistent.
fn check_superseded(log: &Generation, key: &[u8], revision: Revision, sub: u32) -> Result<(), StorageError> {
    let at = log.state().revision;
    let tree = log.tree.lock();
    let newest = tree.get(key).and_then(|history| history.live_at(at));
    if newest.is_some_and(|version| (version.revision, version.sub) == (revision, sub)) {
        let key = key.escape_ascii();
        let place = format::place_of_log(revision, sub);
        return Err(StorageError::Inconsistent(format!("live key {key}: {place} is neither in the log nor in base")));
    }
    Ok(())
}
