//! Reads live keys in key order, for a transfer or a list. The index chooses the keys, and their rows are read in batches.
//!
//! A transfer's chunk is read at `at`, the newest revision when the read began, which is never below the transfer's start
//! revision. A key is omitted if its version at `at` was superseded, compacted and removed meanwhile. The superseding
//! event is newer than the start revision, so the reader gets it from the tail.

use std::borrow::Borrow;
use std::ops::RangeBounds;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_model::{CountedTree, Event, KeyRange, Needed, Revision, StateChunk, StateQuery, TreeKey};

use super::engine::Rows;
use super::{Family, Generation, LiveChunk, StorageError, format};
use crate::index::{KeyHistory, KeyMeta, counted_bytes, take_keys};

/// Number of keys by which a transfer's chunk grows. With maximum-size values, that is about 50 MB.
const KEYS_PER_LOOKUP: usize = 32;
/// Rows are sorted into the log's order up to this size. RocksDB finds close ones with few cache misses.
const LOOKUP_BYTES: u64 = 4 << 20;
/// RocksDB is asked for this many rows at once. Its copies of them then stay in the CPU cache until they are freed.
const ROWS_PER_READ: usize = 256;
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

    fn covers(self, meta: &KeyMeta) -> bool {
        meta.value_bytes >= self.bytes_min && (meta.version == 1 || meta.mod_revision <= self.changed_until)
    }
}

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
        .filter_map(|(key, history, _)| Some((key, history.live_at(at)?)))
        .filter(|(_, version)| changed.contains(&version.revision));
    let mut chunk = LiveChunk::default();
    let mut bytes = 0;
    let mut lookup = Lookup { omitted, ..Lookup::new(log, tree.count_live(range)) };
    loop {
        let mut wanted = take_keys(versions.by_ref().take(KEYS_PER_LOOKUP), usize::MAX, true);
        for event in lookup.read(&wanted)? {
            bytes += event.bytes().len();
            chunk.events.push(event);
        }
        let Some(last) = wanted.pop() else { return Ok(chunk) };
        if bytes >= bytes_max {
            chunk.resume_after = Some(last.key);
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
    let range = match query.needed {
        Needed::LastKeys(keys) => end_of(&tree, &query.range, query.at, keys),
        _ => query.range.clone(),
    };
    let mut is_needed = filter_of(&query.needed);
    let has_changed = |history: &KeyHistory| {
        changed_until.is_none_or(|until| history.newest_at(until).is_some_and(|later| later.revision > query.at))
    };
    let mut versions = tree
        .range_after(&range, query.after.as_ref().map(Bytes::as_ref))
        .filter(|(key, history, _)| is_needed(*key) && has_changed(history))
        .filter_map(|(key, history, _)| Some((key, history.live_at(query.at)?)))
        .peekable();
    let mut wanted = take_keys(versions.by_ref().take(query.keys_max), query.bytes_max, query.needed.has_values());
    let events = if query.needed.has_values() {
        // The current number of live keys is a good enough estimate of the whole list.
        Lookup::new(log, tree.count_live(&range).min(query.keys_max).max(wanted.len())).read(&wanted)?
    } else {
        wanted.iter().map(|meta| Arc::new(meta.without_value())).collect()
    };
    let mut chunk = StateChunk { events, ..StateChunk::default() };
    if versions.peek().is_some() {
        chunk.resume_after = wanted.pop().map(|last| last.key).or_else(|| query.after.clone());
        if query.count {
            let rest = tree.range_after(&range, chunk.resume_after.as_deref());
            chunk.rest = rest.filter(|(_, history, _)| history.is_live_at(query.at)).count();
        }
    }
    Ok(chunk)
}

/// See [`super::EventLog::events`].
pub(super) fn read_keys(log: &Generation, keys: &[&KeyMeta]) -> Result<Vec<Arc<Event>>, StorageError> {
    Lookup::new(log, keys.len()).read(keys)
}

/// Returns an end of `range` that has at least `keys` keys that were live at `at`, or all of it.
fn end_of(tree: &CountedTree<KeyHistory>, range: &KeyRange, at: Revision, keys: usize) -> KeyRange {
    let mut entries = keys;
    while let Some(start) = tree.start_of_last(range, entries) {
        let end = range.starting_at(start.to_vec().into());
        if tree.range(&end).filter(|(_, history, _)| history.is_live_at(at)).count() >= keys {
            return end;
        }
        entries = entries.saturating_mul(2);
    }
    range.clone()
}

/// Returns a function that says whether a key is needed. It must get the keys in ascending order.
fn filter_of(needed: &Needed) -> impl FnMut(TreeKey<'_>) -> bool {
    let mut only = if let Needed::Only(keys) = needed { Some(keys.iter().peekable()) } else { None };
    move |key| {
        only.as_mut().is_none_or(|only| {
            while only.next_if(|next| key.order(next).is_gt()).is_some() {}
            only.next_if(|next| key.order(next).is_eq()).is_some()
        })
    }
}

/// Reads the rows for keys that are requested in ascending order.
struct Lookup<'a> {
    log: &'a Generation,
    /// Events up to this revision are either in the `base` column family or superseded.
    merge_point: Revision,
    /// Whether `base` is scanned sequentially, which is much cheaper than point lookups. A read of only a few keys may
    /// be repeated, so it uses point lookups, which fill the block cache.
    scans_base: bool,
    /// Iterator over the `base` column family, opened on first use.
    base: Option<Rows<'a>>,
    omitted: Option<Omitted>,
}

impl<'a> Lookup<'a> {
    /// Prepares to read about `keys` keys.
    fn new(log: &'a Generation, keys: usize) -> Self {
        let merge_point = log.state().merge_point;
        let scans_base = keys >= KEYS_PER_LOOKUP;
        Self { log, merge_point, scans_base, base: None, omitted: None }
    }

    /// Returns the events for `wanted`, skipping any that no longer exist. The keys must be greater than those in the
    /// previous call.
    fn read(&mut self, wanted: &[impl Borrow<KeyMeta>]) -> Result<Vec<Arc<Event>>, StorageError> {
        let mut events = Vec::with_capacity(wanted.len());
        let mut batch: Vec<&KeyMeta> = Vec::new();
        let mut bytes = 0;
        for meta in wanted.iter().map(Borrow::borrow) {
            batch.push(meta);
            bytes += counted_bytes(meta.key.len(), meta.value_bytes);
            if bytes >= LOOKUP_BYTES {
                self.look_up(&std::mem::take(&mut batch), &mut events)?;
                bytes = 0;
            }
        }
        self.look_up(&batch, &mut events)?;
        Ok(events)
    }

    fn look_up(&mut self, wanted: &[&KeyMeta], events: &mut Vec<Arc<Event>>) -> Result<(), StorageError> {
        let Self { log, merge_point, omitted, .. } = *self;
        let is_omitted = |meta: &KeyMeta| omitted.is_some_and(|omitted| omitted.covers(meta));
        let is_in_log = |meta: &KeyMeta| meta.mod_revision > merge_point && !is_omitted(meta);
        let in_log: Vec<_> = wanted.iter().copied().filter(|meta| is_in_log(meta)).collect();
        let mut rows = self.read_log(&in_log)?.into_iter();
        for meta in wanted {
            let KeyMeta { ref key, mod_revision: revision, sub, .. } = **meta;
            let found = if is_omitted(meta) {
                Some(meta.without_value())
            } else if is_in_log(meta) {
                rows.next().flatten()
            } else if self.scans_base {
                self.find_in_base(key)?.filter(|event| (event.revision(), event.sub()) == (revision, sub))
            } else {
                None
            };
            let event = match found {
                Some(event) if event.key() == key => Some(Arc::new(event)),
                // A point lookup finds a row that was merged into the base meanwhile, and reports one of another key.
                _ => log.event(key, revision, sub)?,
            };
            if event.is_none() {
                check_superseded(log, key, revision, sub)?;
            }
            events.extend(event);
        }
        Ok(())
    }

    /// Returns the log's event for each of `wanted`.
    fn read_log(&self, wanted: &[&KeyMeta]) -> Result<Vec<Option<Event>>, StorageError> {
        // A block holds many small rows, so even a scan gains from caching it.
        let has_small_rows = wanted.iter().map(|meta| meta.value_bytes).sum::<usize>() < wanted.len() * SMALL_ROW_BYTES;
        let mut places: Vec<_> = wanted.iter().zip(0..).map(|(meta, at)| (meta.mod_revision, meta.sub, at)).collect();
        places.sort_unstable();
        let mut events = vec![None; wanted.len()];
        for places in places.chunks(ROWS_PER_READ) {
            let keys: Vec<_> = places.iter().map(|(revision, sub, _)| format::log_key(*revision, *sub)).collect();
            let rows = self.log.engine.multi_get(Family::Log, &keys, self.scans_base && !has_small_rows)?;
            for (&(revision, sub, at), row) in places.iter().zip(rows) {
                events[at] = row.map(|row| format::copy_log_row(revision, sub, &row)).transpose()?;
            }
        }
        Ok(events)
    }

    fn find_in_base(&mut self, key: &[u8]) -> Result<Option<Event>, StorageError> {
        let base = self.base.get_or_insert_with(|| self.log.engine.rows(Family::Base, key, None));
        base.find(key)?.map(|row| format::copy_base_row(key, row)).transpose()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MergeProgress;
    use crate::log::tests::Writer;

    #[test]
    fn scattered_rows_come_in_key_order_from_memtables_files_and_the_base() {
        const KEYS: usize = 3 * ROWS_PER_READ + 1;
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = Writer::open(dir.path());
        for (round, count) in [KEYS, KEYS * 3 / 4, KEYS / 2].into_iter().enumerate() {
            writer.log.flush().expect("flushed");
            for number in 0..count {
                let key = format!("key/{}", number * 101 % KEYS);
                writer.record(&[(&key, Some(&format!("{round} {number}")))], None);
            }
        }
        let at = writer.log.state().revision;
        let keys = writer.index.range(&KeyRange::all(), at, 0);
        let keys: Vec<_> = keys.iter().collect();
        let expected: Vec<_> = writer.live_at(at).into_values().collect();
        assert_eq!(expected.len(), KEYS);
        assert_eq!(writer.log.events(&keys).expect("read"), expected);
        writer.record(&[], Some(i64::try_from(KEYS + 10).expect("small")));
        while writer.log.merge_step(100).expect("merged") == MergeProgress::More {}
        assert_eq!(writer.log.events(&keys).expect("read"), expected);
    }
}
