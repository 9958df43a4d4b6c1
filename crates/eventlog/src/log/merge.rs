//! Merges the log's oldest records into the `base` column family, once a compaction has made them unreadable.
//!
//! Invariant: `merge_point < compacted`. Each step first removes unreadable rows from base. Then one batch adds the new
//! rows and stores the new merge point. After a crash, the next step continues from the stored merge point. The merged
//! records are dropped from the log once that batch is flushed.
//!
//! A step sorts its events by key. Each key is then looked up once, and both the index and RocksDB's memtables are
//! visited in order. The rows must go through the memtables: an ingested table file would be durable before the merge
//! point that covers it, and RocksDB stops all writes while it adds such a file.
//!
//! The record at the compacted revision stays in the log, because a watch may start there. The versions that it
//! supersedes are unreadable, so the last step removes them from base. Otherwise, values deleted exactly at the
//! compacted revision would take up space until the next compaction.
//!
//! A put is not written to `base` if a later event at or below the compacted revision supersedes it. A key that is put
//! 30 times between two compactions, like a Kubernetes Lease, thus costs one row. Between two steps, `base` may
//! therefore lack such a version, or hold an even older one, while the superseding event is still in the log.
//!
//! This is safe: no read at or above the compacted revision needs that version, and a finished copy of the state is
//! compacted at least as far as the member that supplied its `base` rows ([`super::CopyPoint`]). Backups are read by
//! other tools, so they are taken at a point where no key has a gap in its versions ([`hold_exact`]).

use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::WriteBatch;
use tailwater_model::{CountedTree, Event, EventKind, Revision};

use super::copy::point_of;
use super::engine::Family;
use super::hold::Holds;
use super::{EventLog, Generation, LogState, MergeHold, MergeProgress, StorageError, base, format};
use crate::index::KeyHistory;

/// Maximum bytes that a step reads, not counting the last record. The apply thread has to wait while they are written.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of rows removed in one write. The apply thread has to wait for that write.
const REMOVED_ROWS_MAX: usize = 4096;
/// Maximum number of events that are sorted together. It bounds the memory for a record that deletes millions of keys.
const SORTED_EVENTS_MAX: usize = 4096;
/// Events per step when a caller is waiting for the merge.
const EVENTS_PER_STEP: usize = 1000;
/// How often to check whether merging may continue.
const HELD_WAIT: Duration = Duration::from_millis(50);

/// Runs one step. `merging` is the locked [`Generation::merging`].
pub(super) fn step(
    log: &Generation,
    merging: &mut Revision,
    holds: &Holds,
    events_max: usize,
) -> Result<MergeProgress, StorageError> {
    let state = log.state();
    let target = Revision(state.compacted.0 - 1);
    if state.merge_point >= target && log.cleared() >= state.compacted {
        return Ok(MergeProgress::Done);
    }
    // Checked under the lock, so a hold taken later sees the merge point after this step.
    if holds.is_held() {
        report_lag(target, state.merge_point);
        return Ok(MergeProgress::Held);
    }
    *merging = target;
    let mut batch = WriteBatch::with_capacity_bytes(BATCH_BYTES_MAX);
    let mut removals = Removals { log, compacted: state.compacted, batch: WriteBatch::default() };
    let mut merged = 0;
    let mut reached = state.merge_point;
    if state.merge_point < target {
        (merged, reached) = merge(log, &state, events_max, &mut batch, &mut removals)?;
    }
    let is_done = reached >= target;
    if is_done {
        clear_superseded(log, &state, &mut removals)?;
    }
    removals.write()?;
    log.engine.write(batch)?;
    log.state.lock().merge_point = reached;
    metrics::counter!(crate::metrics::ROWS_FOLDED).increment(merged as u64);
    report_lag(target, reached);
    Ok(if is_done { MergeProgress::Done } else { MergeProgress::More })
}

fn report_lag(target: Revision, reached: Revision) {
    let lag = u64::try_from(target.0 - reached.0).unwrap_or(0);
    metrics::gauge!(crate::metrics::FOLD_LAG_REVISIONS).set(crate::metrics::gauge(lag));
}

/// Moves records into the `base` column family. Returns the number of events in those records, and the new merge point.
fn merge(
    log: &Generation,
    state: &LogState,
    events_max: usize,
    batch: &mut WriteBatch,
    removals: &mut Removals<'_>,
) -> Result<(usize, Revision), StorageError> {
    let engine = &log.engine;
    let target = Revision(state.compacted.0 - 1);
    // The index is complete up to the compacted revision, which is already written. However, it may have dropped
    // versions that a newer compaction made unreadable. Use a snapshot of it instead of holding the lock, because this
    // thread may be preempted during a lookup.
    let tree = log.tree.lock().clone();
    let mut events = Vec::with_capacity(events_max.min(SORTED_EVENTS_MAX));
    let mut merged = 0;
    let mut bytes = 0;
    let mut dropped = 0;
    let mut merge_point = state.merge_point;
    let mut reached = target;
    let mut scan = log.scan((state.merge_point.next(), 0), target);
    while let Some(event) = scan.next_event()? {
        let full = merged >= events_max || bytes >= BATCH_BYTES_MAX;
        if full && event.revision() != merge_point && merged > 0 {
            reached = merge_point;
            break;
        }
        merge_point = event.revision();
        merged += 1;
        bytes += event.bytes().len();
        // Count the superseded version and, for a delete, the tombstone.
        dropped += u64::from(event.prev().is_some()) + u64::from(event.kind() == EventKind::Delete);
        events.push(event);
        if events.len() == SORTED_EVENTS_MAX {
            base::put_all(engine, batch, &select(&events, &tree, state.compacted, removals)?);
            events.clear();
        }
    }
    base::put_all(engine, batch, &select(&events, &tree, state.compacted, removals)?);
    engine.pace.count(bytes);
    // All rows up to `reached` were visited. `reached` may be above the last row, because revision 1 has no record.
    let value = format::sealed(format::MERGE_POINT_KEY, format::encode_revision(reached));
    batch.put_cf(engine.family(Family::State), format::MERGE_POINT_KEY, value);
    metrics::counter!(crate::metrics::ROWS_DROPPED).increment(dropped);
    Ok((merged, reached))
}

/// Returns the puts among `events` that are live at `compacted`, in key order. Adds the keys that must have no row in
/// `base` to `removals`.
fn select<'e>(
    events: &'e [Event],
    tree: &CountedTree<KeyHistory>,
    compacted: Revision,
    removals: &mut Removals<'_>,
) -> Result<Vec<&'e Event>, StorageError> {
    let target = Revision(compacted.0 - 1);
    let mut puts = Vec::with_capacity(events.len());
    for (key, event) in base::last_changes(events) {
        let history = tree.get(key);
        let newest = |at| history?.newest_at(at).map(|newest| (newest.revision, newest.sub));
        let place = (event.revision(), event.sub());
        if newest(target).is_some_and(|newest| newest > place) {
            // A later event in this merge determines the key's row.
        } else if event.kind() == EventKind::Put && newest(compacted) == Some(place) {
            puts.push(event);
        } else {
            removals.add(key)?;
        }
    }
    Ok(puts)
}

/// Removes the `base` rows that are superseded by the record at the compacted revision.
fn clear_superseded(log: &Generation, state: &LogState, removals: &mut Removals<'_>) -> Result<(), StorageError> {
    if state.merge_point >= state.compacted {
        // In a restored store, the record at the compacted revision is itself in `base`.
        return Ok(());
    }
    let mut scan = log.scan((state.compacted, 0), state.compacted);
    while let Some(event) = scan.next_event()? {
        removals.add(event.key())?;
    }
    Ok(())
}

/// Removes unreadable rows from base in small batches, since one record may delete millions of keys.
///
/// A step writes only a key's last event, so it never both removes and adds the same key.
struct Removals<'a> {
    log: &'a Generation,
    compacted: Revision,
    batch: WriteBatch,
}

impl Removals<'_> {
    fn add(&mut self, key: &[u8]) -> Result<(), StorageError> {
        // Many keys are deleted before they reach `base`, and those need no tombstone.
        if self.log.engine.may_contain(Family::Base, key) {
            base::delete(&self.log.engine, &mut self.batch, key);
        }
        let is_full = self.batch.len() >= REMOVED_ROWS_MAX || self.batch.size_in_bytes() >= BATCH_BYTES_MAX;
        if is_full { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<(), StorageError> {
        // Set this before deleting the rows, so that any copy that finds them missing also sees the new value.
        self.log.cleared.store(self.compacted.0, Ordering::SeqCst);
        if self.batch.is_empty() {
            return Ok(());
        }
        self.log.engine.write(std::mem::take(&mut self.batch))
    }
}

/// Merges all compacted events into the base, for a caller that needs the space now. Stops early if the `base` column
/// family is being copied.
pub(super) fn all(log: &EventLog) -> Result<MergeProgress, StorageError> {
    loop {
        match awaited_step(log)? {
            MergeProgress::More => {}
            end => return Ok(end),
        }
    }
}

/// Runs a step for a caller that is waiting. Lets RocksDB's flushes and file merges keep up, or writers would stall.
fn awaited_step(log: &EventLog) -> Result<MergeProgress, StorageError> {
    if log.unflushed_bytes() >= log.home.config.memtable_bytes {
        log.flush()?;
    }
    let engine = &log.current().engine;
    let errors = engine.background_errors();
    while engine.is_base_behind() {
        engine.pace.unlimited(|| std::thread::sleep(HELD_WAIT));
        if engine.background_errors() > errors {
            return Err(engine.merge_failure());
        }
    }
    log.merge_step(EVENTS_PER_STEP)
}

/// Merges into the base until no key has a gap in its versions across `base` and `log`, then returns a hold that pauses
/// merging. If another caller pauses merging between two steps, waits for that pause to end.
pub(super) fn hold_exact(log: &EventLog, lifetime: Duration) -> Result<MergeHold, StorageError> {
    loop {
        let current = log.current();
        let merging = current.merging.lock();
        if current.state().merge_point >= *merging {
            return Ok(MergeHold::new(&log.home.holds, point_of(&current.state()), lifetime).for_backup());
        }
        drop(merging);
        if awaited_step(log)? == MergeProgress::Held {
            std::thread::sleep(HELD_WAIT);
        }
    }
}

#[cfg(test)]
mod tests;
