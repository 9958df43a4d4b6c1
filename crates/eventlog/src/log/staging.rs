//! Assembles a copy of another member's state in the next generation, and switches to it.
//!
//! The copy's progress is stored in the copy itself, once the table files with those rows are durable. After a crash, the
//! copy resumes from there, and the stored progress never claims more than what is on disk.
//!
//! It may claim less. The further rows are then copied again, unless the next source has removed them as superseded.
//! They are harmless in that case too, because the stored progress already names their source's compacted revision.
//!
//! Invariants: base rows are at or below the merge point; log rows have no gaps from the merge point on; all records up
//! to `complete` are fully copied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rocksdb::WriteBatch;
use tailwater_model::{Event, EventKind, Revision, RowError};

use super::bulk::Loader;
use super::copy::{CopyPoint, StateRow};
use super::engine::{Engine, Family};
use super::generations::{self, Marker};
use super::open::open_generation;
use super::{EventLog, EventLogConfig, Generation, Installed, LogState, StorageError, base, files, format};
use crate::KeyIndex;

/// The next step of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyStep {
    /// Fetch the base rows that follow `after`.
    Base {
        /// The last key copied so far.
        after: Option<Bytes>,
    },
    /// Fetch the log rows that follow `after`, which has the same meaning as in [`EventLog::copy_log`].
    Log {
        /// The last (revision, sub) copied so far.
        after: (Revision, u32),
    },
}

impl CopyStep {
    /// Whether a copy can resume at this step from a given source. `own` identifies the version of `base` copied so
    /// far, and `source` identifies the source's version.
    #[must_use]
    pub fn goes_on_at(&self, own: CopyPoint, source: CopyPoint) -> bool {
        own.history == source.history
            && own.compacted <= source.compacted
            && match self {
                Self::Base { .. } => own.merge_point == source.merge_point,
                Self::Log { after: (revision, u32::MAX) } => source.merge_point <= *revision,
                Self::Log { after: (revision, _) } => source.merge_point < *revision,
            }
    }
}

/// The progress of a copy, stored in the copy itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) point: CopyPoint,
    pub(super) base_last: Option<Bytes>,
    pub(super) base_done: bool,
    pub(super) log_last: Option<(Revision, u32)>,
    pub(super) complete: Revision,
}

/// A copy in progress. Each [`EventLog`] has at most one. Up to twice [`EventLogConfig::memtable_bytes`] of the added
/// rows are only in memory, and the next [`EventLog::staging`] resumes after the others.
pub struct Staging {
    loader: Loader<Progress>,
    engine: Engine,
    /// The configuration for the staging directory.
    config: EventLogConfig,
    number: u64,
    /// Includes the rows that aren't durable yet.
    progress: Progress,
    /// About the size of all rows so far.
    bytes: u64,
    /// The counters that go with the most recently added rows of the state machine's state.
    state: Option<LogState>,
    claim: Claim,
}

/// A finished copy that is open and ready for [`EventLog::replace`].
pub struct Staged {
    generation: Generation,
    index: KeyIndex,
    number: u64,
    claim: Claim,
}

/// The exclusive right to stage a copy for an [`EventLog`]. Released on drop.
struct Claim(Arc<AtomicBool>);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl EventLog {
    /// Opens the staging directory for a copy of another member's state. Resumes an interrupted copy, or discards it if
    /// it can't be read.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if another copy is under way.
    pub fn staging(&self) -> Result<Staging, StorageError> {
        let (claim, number) = self.claim_next()?;
        let config = generations::config_of(&self.home.config, number);
        let (engine, progress) = match open_staging(&config) {
            Ok(opened) => opened,
            Err(error) => {
                tracing::warn!(%error, "failed to open a partial copy of the state; restarting the copy from the beginning");
                remove(&config)?;
                open_staging(&config)?
            }
        };
        let loader = Loader::new(&config)?;
        let bytes = [Family::Base, Family::Log].into_iter().filter_map(|it| engine.uncompressed_bytes(it)).sum();
        Ok(Staging { loader, engine, config, number, progress, bytes, state: None, claim })
    }

    /// Removes an interrupted copy that the member no longer needs.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if the copy is still under way.
    pub fn discard_staging(&self) -> Result<(), StorageError> {
        let (_claim, number) = self.claim_next()?;
        remove(&generations::config_of(&self.home.config, number))
    }

    /// Claims the exclusive right to stage a copy, and returns the claim with the copy's generation number.
    fn claim_next(&self) -> Result<(Claim, u64), StorageError> {
        if self.home.is_staging.swap(true, Ordering::AcqRel) {
            return Err(StorageError::Inconsistent("a copy of the state is already in progress".into()));
        }
        let claim = Claim(Arc::clone(&self.home.is_staging));
        let current = self.home.marker.lock().number;
        Ok((claim, generations::next_number(&self.home.config.path, current)?))
    }

    /// Makes a staged copy the current state, and returns the new key index. Must be called by the apply thread. On
    /// return, both the switch and the position reported by [`EventLog::installed`] are durable. Every clone of this
    /// handle then sees the new state; reads in progress finish on the old one.
    ///
    /// # Errors
    /// Fails if the switch can't be written to disk. The member must then stop, since it can't know which state the
    /// next startup will find.
    ///
    /// # Panics
    /// Panics if the copy would decrease a counter. Only a copy from a different history may have lower revisions.
    pub fn replace(&self, staged: Staged) -> Result<KeyIndex, StorageError> {
        let Staged { generation, index, number, claim } = staged;
        let before = self.state();
        let after = generation.state();
        let is_later = after.revision >= before.revision && after.compacted >= before.compacted;
        assert!(
            after.applied >= before.applied && (is_later || after.history != before.history),
            "a counter decreased: {before:?} then {after:?}"
        );
        let installed = Some(Installed { applied: after.applied, term: after.applied_term });
        self.switch(&mut self.home.marker.lock(), Marker { number, installed }, generation)?;
        drop(claim);
        Ok(index)
    }

    /// Durably switches to `generation`, which the marker `next` refers to.
    pub(super) fn switch(&self, marker: &mut Marker, next: Marker, generation: Generation) -> Result<(), StorageError> {
        assert!(next.number > marker.number, "a generation is newer than the one that it replaces");
        let replaced = self.current().path().to_owned();
        generations::mark_disposable(&replaced).map_err(|error| files::failed(&replaced, &error))?;
        generations::write(&self.home.config.path, &next)?;
        *marker = next;
        generations::unmark(generation.path());
        let old = self.current.swap(Arc::new(generation));
        old.directory.is_replaced.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns the position at which a copy was installed, until [`EventLog::installed_settled`] is called. The raft
    /// log may end below this position, and must then be reset to it.
    #[must_use]
    pub fn installed(&self) -> Option<Installed> {
        self.home.marker.lock().installed
    }

    /// Call this once the raft log is durably reset to [`EventLog::installed`]. From then on, it is again an error for
    /// the raft log to end before the state's applied position.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn installed_settled(&self) -> Result<(), StorageError> {
        let mut marker = self.home.marker.lock();
        if marker.installed.is_some() {
            let next = Marker { installed: None, ..*marker };
            generations::write(&self.home.config.path, &next)?;
            *marker = next;
        }
        Ok(())
    }
}

impl Staging {
    /// Returns the next step of the copy, given that `point` identifies the source's version of `base`. The copy starts
    /// over if that source can't continue from the rows copied so far.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn begin(&mut self, point: CopyPoint) -> Result<CopyStep, StorageError> {
        self.loader.flush(&self.engine, self.progress.clone())?;
        if !self.next_step().goes_on_at(self.point(), point) {
            self.start_over(point)?;
        }
        if !self.progress.base_done {
            // This source may have removed more superseded versions from its base than the previous one, so use its
            // compacted revision. That revision must be durable before any row from this source.
            self.progress.point.compacted = point.compacted;
        }
        self.store_progress(&self.progress)?;
        Ok(self.next_step())
    }

    /// Returns the next step of the copy, assuming that the source hasn't changed.
    #[must_use]
    pub fn next_step(&self) -> CopyStep {
        let Progress { point, base_last, base_done, log_last, complete } = &self.progress;
        match log_last {
            _ if !base_done => CopyStep::Base { after: base_last.clone() },
            // A fresh store is at revision 1, which has no record.
            None => CopyStep::Log { after: (point.merge_point.max(Revision(1)), u32::MAX) },
            Some((revision, _)) if complete >= revision => CopyStep::Log { after: (*revision, u32::MAX) },
            Some(last) => CopyStep::Log { after: *last },
        }
    }

    /// Identifies the version of the `base` column family that is being copied.
    #[must_use]
    pub fn point(&self) -> CopyPoint {
        self.progress.point
    }

    /// Returns the revision up to which all records are fully copied.
    #[must_use]
    pub fn complete(&self) -> Revision {
        self.progress.complete
    }

    /// Returns about how many bytes of rows the copy has, including those of earlier attempts.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds base rows, in key order. Set `is_end` on the last call.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if a row is corrupt or out of place. The error identifies the row, and
    /// nothing is added.
    pub fn add_base(&mut self, rows: &[Bytes], is_end: bool) -> Result<(), StorageError> {
        let progress = &self.progress;
        let mut events: Vec<Event> = Vec::with_capacity(rows.len());
        for row in rows {
            let last = events.last().map(Event::key).or(progress.base_last.as_deref());
            let event = Event::from_row(row.clone()).map_err(|source| {
                row_error(format!("base row copied after key {}", last.unwrap_or_default().escape_ascii()), source)
            })?;
            let place = || format!("base row copied for key {}", event.key().escape_ascii());
            if event.kind() != EventKind::Put {
                return Err(row_error(place(), RowError::Malformed("expected a put, but found a delete")));
            }
            if progress.base_done || last.is_some_and(|last| last >= event.key()) {
                return Err(row_error(place(), RowError::Malformed("out of order")));
            }
            if event.revision() > progress.point.merge_point {
                return Err(row_error(
                    place(),
                    RowError::Malformed("its revision is newer than the compacted data being copied"),
                ));
            }
            events.push(event);
        }
        if let Some(last) = events.last() {
            self.progress.base_last = Some(Bytes::copy_from_slice(last.key()));
        }
        self.progress.base_done |= is_end;
        for event in events {
            self.loader.add_base(event);
        }
        self.note_added(rows)
    }

    /// Adds log rows, in order. `rows` and `complete` come from [`EventLog::copy_log`].
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if a row is corrupt or out of place. The error identifies the row, and
    /// nothing is added.
    pub fn add_log(&mut self, rows: &[Bytes], complete: Revision) -> Result<(), StorageError> {
        let CopyStep::Log { after } = self.next_step() else {
            return Err(StorageError::Inconsistent(
                "received the event history before all keys had been copied".into(),
            ));
        };
        let mut places = Vec::with_capacity(rows.len());
        let mut last = after;
        for row in rows {
            let event = Event::from_row(row.clone()).map_err(|source| {
                row_error(format!("log row copied after {}", format::place_of_log(last.0, last.1)), source)
            })?;
            let place = (event.revision(), event.sub());
            if !format::follows(last, place, row) {
                let place = format!("copied {}", format::place_of_log(place.0, place.1));
                return Err(row_error(place, RowError::Malformed("out of order")));
            }
            places.push(place);
            last = place;
        }
        self.progress.complete = self.progress.complete.max(complete);
        if last != after {
            self.progress.log_last = Some(last);
        }
        for (place, row) in places.into_iter().zip(rows) {
            self.loader.add_log(place, row.clone());
        }
        self.note_added(rows)
    }

    /// Prepares to receive the state machine's own state as of `state`. Discards any state rows added earlier.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if `state` is incompatible with this copy.
    pub fn begin_state(&mut self, state: LogState) -> Result<(), StorageError> {
        let point = self.progress.point;
        let fits =
            state.history == point.history && point.compacted <= state.compacted && state.compacted <= state.revision;
        if !fits {
            return Err(StorageError::Inconsistent(format!(
                "the copied state {state:?} doesn't match the base rows, which are from {point:?}"
            )));
        }
        let mut batch = WriteBatch::default();
        let end = [format::STATE_PREFIX[0] + 1];
        batch.delete_range_cf(self.engine.family(Family::State), format::STATE_PREFIX, &end);
        self.state = Some(state);
        self.write_state(batch)
    }

    /// Adds rows of the state machine's own state.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if a row is corrupt or doesn't belong to the state machine. The error names
    /// the row, and nothing is added.
    pub fn add_state(&mut self, rows: &[StateRow]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        for StateRow { key, value } in rows {
            if !key.starts_with(format::STATE_PREFIX) {
                let place = format!("copied state key {}", key.escape_ascii());
                return Err(row_error(place, RowError::Malformed("the key lacks the expected state prefix")));
            }
            format::unsealed(key, value.clone())?;
            batch.put_cf(self.engine.family(Family::State), key, value);
        }
        self.write_state(batch)
    }

    /// Adds the source's delete summary ([`EventLog::copy_deletes`]).
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn add_deletes(&mut self, stored: &tailwater_api::tail::StoredDeletes) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.put_cf(self.engine.family(Family::State), format::DELETES_KEY, super::deletes::row(stored));
        self.write_state(batch)
    }

    /// Finishes the copy at the revision of the most recently added state. Drops all later events, makes everything
    /// durable, and opens the copy with the startup checks. Reads the whole copy.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if the copy is incomplete. A copy that can't be opened is discarded.
    pub fn finish(self) -> Result<Staged, StorageError> {
        let Some(state) = self.state.filter(|state| self.progress.base_done && self.complete() >= state.revision)
        else {
            let complete = self.complete();
            let state = self.state;
            return Err(StorageError::Inconsistent(format!(
                "the copy is incomplete: it has records up to revision {complete}, but its state is {state:?}"
            )));
        };
        // Keep this order: the engine must be closed before the claim is released.
        let Self { claim, engine, mut loader, config, number, progress, .. } = self;
        loader.flush(&engine, progress.clone())?;
        drop(loader);
        // The source's `complete` revision may be one that has no record, so it doesn't prove that the newest record
        // has arrived. Check that separately.
        let copied = progress.log_last.map_or(progress.point.merge_point.max(Revision(1)), |last| last.0);
        let newest = super::open::read_last_record(&engine)?.unwrap_or(state.revision);
        if copied < newest {
            return Err(StorageError::Inconsistent(format!("the copied records end at {copied}, not at {newest}")));
        }
        let kept = (state.revision, u32::MAX);
        let log_last = progress.log_last.map(|last| if last > kept { kept } else { last });
        let complete = progress.complete.min(state.revision);
        let progress = Progress { log_last, complete, ..progress };
        let state = LogState { merge_point: progress.point.merge_point, ..state };
        let mut batch = WriteBatch::default();
        let start = format::log_key(state.revision.next(), 0);
        let end = format::log_key(Revision(i64::MAX), u32::MAX);
        batch.delete_range_cf(engine.family(Family::Log), start, end);
        put_number(&engine, &mut batch, format::NUMBERS_KEY, format::encode_numbers(&state));
        put_number(&engine, &mut batch, format::MERGE_POINT_KEY, format::encode_revision(state.merge_point));
        put_number(&engine, &mut batch, format::STAGING_KEY, format::encode_progress(&progress));
        engine.write(batch)?;
        engine.flush()?;
        files::write_flushed(&config.path, &state)?;
        drop(engine);
        let opened = open_generation(&config).and_then(|opened| base::check(&opened.0).map(|()| opened));
        let (generation, index) = opened.inspect_err(|_| {
            // Resuming a copy that can't be opened would only fail again.
            if let Err(error) = remove(&config) {
                tracing::warn!(%error, "failed to remove an unusable copy of the state");
            }
        })?;
        assert_eq!(generation.state(), state, "what was written is found");
        Ok(Staged { generation, index, number, claim })
    }

    /// Discards everything copied so far.
    fn start_over(&mut self, point: CopyPoint) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        base::clear_family(&self.engine, &mut batch, Family::Log)?;
        let state = self.engine.family(Family::State);
        batch.delete_range_cf(state, &[][..], &[format::STATE_PREFIX[0] + 1][..]);
        base::clear(&self.engine, &mut batch)?;
        self.state = None;
        self.bytes = 0;
        self.progress = Progress { point, ..Progress::default() };
        put_number(&self.engine, &mut batch, format::STAGING_KEY, format::encode_progress(&self.progress));
        self.engine.write(batch)
    }

    /// Counts rows that the loader has got, and ends its run if that is full.
    fn note_added(&mut self, rows: &[Bytes]) -> Result<(), StorageError> {
        self.bytes += rows.iter().map(|row| row.len() as u64).sum::<u64>();
        if self.loader.is_full()
            && let Some(durable) = self.loader.end_run(&self.engine, self.progress.clone())?
        {
            self.store_progress(&durable)?;
        }
        Ok(())
    }

    /// Durably stores `progress`. Its rows must be durable already.
    fn store_progress(&self, progress: &Progress) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        put_number(&self.engine, &mut batch, format::STAGING_KEY, format::encode_progress(progress));
        self.engine.write(batch)?;
        self.engine.flush()
    }

    fn write_state(&self, batch: WriteBatch) -> Result<(), StorageError> {
        self.engine.write(batch)?;
        let unflushed = self.engine.memtable_bytes();
        if usize::try_from(unflushed).unwrap_or(usize::MAX) >= self.config.memtable_bytes {
            self.engine.flush()?;
        }
        Ok(())
    }
}

impl Staged {
    /// The counters of the copied state.
    #[must_use]
    pub fn state(&self) -> LogState {
        self.generation.state()
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

fn open_staging(config: &EventLogConfig) -> Result<(Engine, Progress), StorageError> {
    generations::create_disposable(&config.path).map_err(|error| files::failed(&config.path, &error))?;
    files::check_format(&config.path)?;
    let engine = Engine::open(config)?;
    let progress = match engine.get(Family::State, format::STAGING_KEY)? {
        Some(value) => format::decode_progress(&format::unsealed(format::STAGING_KEY, value)?)?,
        None => Progress::default(),
    };
    Ok((engine, progress))
}

fn remove(config: &EventLogConfig) -> Result<(), StorageError> {
    generations::remove_if_disposable(&config.path).map_err(|error| files::failed(&config.path, &error))
}

fn put_number(engine: &Engine, batch: &mut WriteBatch, key: &[u8], value: Vec<u8>) {
    batch.put_cf(engine.family(Family::State), key, format::sealed(key, value));
}

fn row_error(place: String, source: RowError) -> StorageError {
    StorageError::Row { place, source }
}
