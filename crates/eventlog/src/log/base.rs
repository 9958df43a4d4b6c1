//! Maintains the `base` and `heads` column families. `heads` holds the *key metadata*: each `base` row without its
//! value. Startup reads `heads` instead of `base`, so startup time depends on the number of keys, not on the size of
//! their values.
//!
//! Invariant: `base` and `heads` have the same keys, and change in the same batch. Only a resumed copy may leave a
//! superseded version in `base` alone; see `staging.rs`.

use rocksdb::WriteBatch;
use tailwater_model::{Event, KeyRange};

use super::engine::{Engine, Family};
use super::{Generation, LogState, StorageError, format};
use crate::KeyIndex;

/// Approximate batch size for rebuilding the `heads` column family, in bytes.
const BATCH_BYTES: usize = 4 << 20;
/// A check uses at most this many threads, each for at least `KEYS_PER_THREAD_MIN` keys.
const CHECK_THREADS_MAX: usize = 8;
const KEYS_PER_THREAD_MIN: usize = 1000;

/// Returns each key of `events` with its last event, in key order.
pub(super) fn last_changes(events: &[Event]) -> Vec<(&[u8], &Event)> {
    let mut changes: Vec<_> = events.iter().rev().map(|event| (event.key(), event)).collect();
    // The sort is stable, so each key's last change comes first and is kept.
    changes.sort_by_key(|(key, _)| *key);
    changes.dedup_by_key(|(key, _)| *key);
    changes
}

/// Adds puts to the `base` and `heads` column families. The batch is cheapest to write if they are in key order.
pub(super) fn put_all(engine: &Engine, batch: &mut WriteBatch, puts: &[&Event]) {
    let base = engine.family(Family::Base);
    let mut row = Vec::new();
    for put in puts {
        put.write_row(&mut row);
        batch.put_cf(base, put.key(), &row);
    }
    let heads = engine.family(Family::Heads);
    for put in puts {
        batch.put_cf(heads, put.key(), format::encode_head(put, put.value().len()));
    }
}

pub(super) fn delete(engine: &Engine, batch: &mut WriteBatch, key: &[u8]) {
    batch.delete_cf(engine.family(Family::Base), key);
    batch.delete_cf(engine.family(Family::Heads), key);
}

/// Removes all rows from the `base` and `heads` column families.
pub(super) fn clear(engine: &Engine, batch: &mut WriteBatch) -> Result<(), StorageError> {
    for family in [Family::Base, Family::Heads] {
        clear_family(engine, batch, family)?;
    }
    Ok(())
}

pub(super) fn clear_family(engine: &Engine, batch: &mut WriteBatch, family: Family) -> Result<(), StorageError> {
    if let Some(last) = engine.last_key(family)? {
        batch.delete_range_cf(engine.family(family), &[][..], &last);
        batch.delete_cf(engine.family(family), &last);
    }
    Ok(())
}

/// Adds all keys in the `base` column family to the index.
pub(super) fn load(engine: &Engine, state: &LogState, index: &mut KeyIndex) -> Result<(), StorageError> {
    // `heads` is rebuilt in key order, so an interrupted rebuild leaves it with a smaller last key than `base`.
    if engine.last_key(Family::Heads)? != engine.last_key(Family::Base)? {
        make_heads(engine)?;
    }
    let mut rows = engine.rows(Family::Heads, &[], None);
    while let Some((key, head)) = rows.row()? {
        let (envelope, value_bytes) = format::decode_head_envelope(key, head)?;
        if envelope.revision > state.merge_point {
            let key = key.escape_ascii();
            let merge_point = state.merge_point;
            return Err(StorageError::Inconsistent(format!(
                "base row of key {key} is above merge point {merge_point}"
            )));
        }
        index.insert_envelope(key, &envelope, value_bytes);
        rows.step();
    }
    Ok(())
}

/// Verifies every row in the `base` column family, on several cores. A normal startup skips this.
pub(super) fn check(log: &Generation) -> Result<(), StorageError> {
    let tree = log.tree.lock().clone();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let keys_per_thread = tree.len().div_ceil(cores.min(CHECK_THREADS_MAX)).max(KEYS_PER_THREAD_MIN);
    let starts: Vec<Vec<u8>> =
        tree.range(&KeyRange::all()).step_by(keys_per_thread).skip(1).map(|(key, ..)| key.to_vec()).collect();
    let check_part = |part: usize| {
        let start = part.checked_sub(1).map_or(&[][..], |before| &starts[before]);
        check_range(&log.engine, start, starts.get(part).map(Vec::as_slice))
    };
    std::thread::scope(|scope| {
        let spawn = |part| (part, std::thread::Builder::new().spawn_scoped(scope, move || check_part(part)));
        let others: Vec<_> = (1..=starts.len()).map(spawn).collect();
        check_part(0)?;
        others.into_iter().try_for_each(|(part, thread)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(_) => check_part(part),
        })
    })
}

fn check_range(engine: &Engine, start: &[u8], end: Option<&[u8]>) -> Result<(), StorageError> {
    let mut rows = engine.rows(Family::Base, start, end);
    while let Some((key, row)) = rows.row()? {
        format::copy_base_row(key, row)?;
        rows.step();
    }
    Ok(())
}

/// Rebuilds the `heads` column family from `base`, for a store that was created before `heads` existed.
fn make_heads(engine: &Engine) -> Result<(), StorageError> {
    tracing::info!("rebuilding the key metadata from the stored rows; this happens once");
    let mut batch = WriteBatch::default();
    clear_family(engine, &mut batch, Family::Heads)?;
    let mut rows = engine.rows(Family::Base, &[], None);
    while let Some((key, row)) = rows.row()? {
        let event = format::copy_base_row(key, row)?;
        batch.put_cf(engine.family(Family::Heads), key, format::encode_head(&event, event.value().len()));
        if batch.size_in_bytes() >= BATCH_BYTES {
            engine.write(std::mem::take(&mut batch))?;
        }
        rows.step();
    }
    engine.write(batch)?;
    engine.flush()
}
