//! Opens the log: checks the format, reads the counters, and builds the key index from the `heads` and `log` column
//! families.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use parking_lot::{FairMutex, Mutex};
use tailwater_model::{DeleteSummary, Event, EventKind, Revision};

use super::deletes::Deletes;
use super::engine::{Engine, Family};
use super::generation::Directory;
use super::generations::{self, Home};
use super::space::{Sizes, state_row_bytes};
use super::{EventLog, EventLogConfig, Generation, LogState, Scan, StorageError, base, files, format, local_rows};
use crate::KeyIndex;

/// Deletes are added to the summary in batches of this size, which is much faster for a large record.
const NOTED_DELETES_MAX: usize = 1 << 16;

pub(super) fn open(config: &EventLogConfig) -> Result<(EventLog, KeyIndex), StorageError> {
    crate::metrics::register();
    let marker = generations::read(&config.path)?;
    let (generation, index) = open_generation(&generations::config_of(config, marker.number))?;
    generations::remove_others(&config.path, marker.number);
    let log = EventLog {
        current: Arc::new(ArcSwap::from_pointee(generation)),
        home: Arc::new(Home::new(config.clone(), marker)),
    };
    Ok((log, index))
}

/// Opens one directory.
pub(super) fn open_generation(config: &EventLogConfig) -> Result<(Generation, KeyIndex), StorageError> {
    files::check_format(&config.path)?;
    let engine = Engine::open(config)?;
    let state = read_numbers(&engine)?;
    let flushed = files::check_flushed(&config.path, &state)?;
    let state_bytes = check_state(&engine)?;
    let mut index = KeyIndex::default();
    base::load(&engine, &state, &mut index)?;
    let mut deletes = Deletes::load(&engine, &state, SystemTime::now())?;
    let last = load_log(&engine, &state, &mut index, &mut deletes.summary)?;
    let last_record = read_last_record(&engine)?;
    if let Some(newest) = last_record.filter(|newest| *newest > last) {
        return Err(StorageError::Inconsistent(format!("gap in the log: it ends at revision {last}, not at {newest}")));
    }
    while !index.compact_step(state.compacted, usize::MAX) {}
    let generation = Generation {
        sizes: Sizes::new(&engine, index.shared_bytes(), state_bytes, state.compacted),
        deleted_files: Mutex::default(),
        allowance: Mutex::new(local_rows::read_allowance(&engine, flushed)?),
        engine,
        state: Mutex::new(state),
        last_record: Mutex::new(last_record),
        deletes: Mutex::new(deletes),
        tree: index.shared_tree(),
        // The target revision of the last merge step isn't stored, so assume the highest possible one.
        merging: FairMutex::new(Revision(state.compacted.0 - 1)),
        cleared: AtomicI64::new(0),
        defragmenting: Mutex::new(()),
        flushing: Mutex::new(()),
        directory: Directory::new(config.path.clone()),
    };
    Ok((generation, index))
}

fn read_numbers(engine: &Engine) -> Result<LogState, StorageError> {
    let read = |key: &[u8]| match engine.get(Family::State, key)? {
        Some(value) => format::unsealed(key, value).map(Some),
        None => Ok(None),
    };
    let mut state = match read(format::NUMBERS_KEY)? {
        Some(value) => format::decode_numbers(&value)?,
        None if engine.is_empty(Family::Log)?
            && engine.is_empty(Family::Base)?
            && engine.is_empty(Family::State)? =>
        {
            LogState { revision: Revision(1), ..LogState::default() }
        }
        None => {
            return Err(StorageError::Inconsistent(
                "the store contains data, but its revision metadata is missing".into(),
            ));
        }
    };
    if let Some(value) = read(format::MERGE_POINT_KEY)? {
        state.merge_point = format::decode_merge_point(&value)?;
    }
    let ordered = state.merge_point <= state.compacted && state.compacted <= state.revision;
    if ordered {
        Ok(state)
    } else {
        Err(StorageError::Inconsistent(format!("the stored counters are inconsistent: {state:?}")))
    }
}

/// Reads every value in the state, so that corruption is reported at startup rather than on a later read.
/// Returns the size of the state machine's rows.
fn check_state(engine: &Engine) -> Result<i64, StorageError> {
    let mut bytes = 0;
    let mut rows = engine.rows(Family::State, &[], None);
    while let Some((key, value)) = rows.next_row()? {
        if key.starts_with(format::STATE_PREFIX) && key != format::LAST_RECORD_KEY {
            bytes += state_row_bytes(&key, value.len());
        }
        format::unsealed(&key, value)?;
    }
    Ok(bytes)
}

/// Reads the revision of the newest record, if revisions have jumped in this store.
pub(super) fn read_last_record(engine: &Engine) -> Result<Option<Revision>, StorageError> {
    let Some(value) = engine.get(Family::State, format::LAST_RECORD_KEY)? else { return Ok(None) };
    format::decode_last_record(&format::unsealed(format::LAST_RECORD_KEY, value)?).map(Some)
}

/// Adds the log's events to the index and the summary. Returns the revision of the last one, or the merge point if
/// there is none.
fn load_log(
    engine: &Engine,
    state: &LogState,
    index: &mut KeyIndex,
    summary: &mut DeleteSummary,
) -> Result<Revision, StorageError> {
    // Skip rows at or below the merge point. They may reappear after files have been dropped, but `base` already
    // reflects them.
    let scan = Scan::new(engine, (state.merge_point.next(), 0), Revision(i64::MAX - 1));
    // A fresh store is at revision 1, which has no record.
    let mut last = state.merge_point.max(Revision(1));
    let mut scan = scan.after(last);
    let mut deletes: Vec<Event> = Vec::new();
    while let Some(event) = scan.next_event()? {
        last = event.revision();
        index.insert(&event);
        if event.kind() == EventKind::Delete {
            deletes.push(event);
        }
        if deletes.len() == NOTED_DELETES_MAX {
            summary.note(&std::mem::take(&mut deletes));
        }
    }
    summary.note(&deletes);
    if last > state.revision.max(Revision(1)) {
        let newest = state.revision;
        return Err(StorageError::Inconsistent(format!(
            "the log contains revision {last}, which is above the current revision {newest}"
        )));
    }
    Ok(last)
}
