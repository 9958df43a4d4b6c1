//! Uses the key index to find the events for a few keys. Even if a single-key watcher is a million revisions behind,
//! the cost depends on the events that it receives, not on writes to other keys.

use tailwater_model::{HistoryPoint, KeyRange, Revision, stride};

use super::Generation;

/// One point lookup takes about as long as scanning this many rows.
const ROWS_PER_LOOKUP: i64 = 16;

/// An event's revision, its sub-revision, and the index of its key in [`Places::keys`].
type Place = (Revision, u32, usize);

/// Locations of events, in (revision, sub) order.
#[derive(Debug, Default)]
pub(crate) struct Places {
    keys: Vec<Vec<u8>>,
    places: Vec<Place>,
}

impl Places {
    /// Iterates over each event's revision, sub-revision and key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Revision, u32, &[u8])> {
        self.places.iter().map(|&(revision, sub, key)| (revision, sub, self.keys[key].as_slice()))
    }
}

/// Locates the events in `ranges` from `from` through `to`. Returns `None` if a full scan is about as cheap. Also
/// returns `None` where the index may not match the log: at the compacted revision, whose tombstones the index drops,
/// and above the newest revision, whose events aren't written yet.
pub(super) fn places(log: &Generation, ranges: &[KeyRange], from: HistoryPoint, to: Revision) -> Option<Places> {
    // The order matters. Read the newest revision before taking the snapshot, so that the tree has every event up to it
    // (and maybe unwritten ones). Read the compacted revision afterwards, so that it accounts for every version that
    // the tree has dropped.
    let newest = log.state().revision;
    let tree = log.tree.lock().clone();
    if ranges.is_empty() || to > newest || log.state().compacted >= from.revision {
        return None;
    }
    let rows = (to.0 - from.revision.0) / stride(log.has_jumps());
    let mut left = usize::try_from(rows / ROWS_PER_LOOKUP).ok()?;
    let mut found = Places::default();
    for (key, history, _) in ranges.iter().flat_map(|range| tree.range(range)) {
        let versions = history.between((from.revision, from.sub), to);
        left = left.checked_sub(1 + versions.clone().count())?;
        let number = found.keys.len();
        found.places.extend(versions.map(|version| (version.revision, version.sub, number)));
        if found.places.last().is_some_and(|last| last.2 == number) {
            found.keys.push(key.to_vec());
        }
    }
    // Ranges may overlap.
    found.places.sort_unstable();
    found.places.dedup_by_key(|place| (place.0, place.1));
    Some(found)
}
