//! Loads rows in bulk, for a restore or a copy.
//!
//! The caller's rows are collected into *runs*. A thread sorts each run and writes it as table files, while the caller
//! fills the next one. RocksDB then ingests the files in the order of the runs, so a later change to a key wins. Files
//! whose keys don't overlap go straight to the last level.
//!
//! The files of a run are ingested one at a time, so use this only for a generation that isn't published yet.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use bytes::Bytes;
use tailwater_model::{Background, Event, EventKind, Revision};

use super::engine::{Engine, Family, write_table};
use super::{EventLogConfig, StorageError, base, files, format};

/// The number of runs that are written at once. Together with the one that is being filled, they take twice
/// [`EventLogConfig::memtable_bytes`].
const WRITTEN_RUNS_MAX: usize = 3;
/// The memory that a row takes in a run, apart from its bytes.
const ROW_EXTRA_BYTES: usize = 128;
/// The extension of a table file that hasn't been ingested yet.
const EXTENSION: &str = "loading";

/// The files of one run.
type Tables = Vec<(Family, PathBuf)>;

/// Loads rows into one generation. The caller gives each run a mark of type `M`, and gets it back once that run and all
/// earlier ones are durable.
pub(super) struct Loader<M> {
    directory: PathBuf,
    run_bytes_max: usize,
    run: Run,
    /// The number of runs so far.
    runs: u64,
    /// The runs that haven't been ingested, the oldest first.
    written: VecDeque<(JoinHandle<Result<Tables, StorageError>>, M)>,
    /// Set once a run has been lost. Nothing may be ingested after that.
    has_failed: bool,
}

#[derive(Default)]
struct Run {
    base: Vec<Event>,
    log: Vec<([u8; 12], Bytes)>,
    bytes: usize,
}

impl<M> Loader<M> {
    pub(super) fn new(config: &EventLogConfig) -> Result<Self, StorageError> {
        // After a crash, such a file may be a second name of an ingested one, so it must not be overwritten.
        remove_unused(&config.path).map_err(|error| files::failed(&config.path, &error))?;
        Ok(Self {
            directory: config.path.clone(),
            run_bytes_max: 2 * config.memtable_bytes / (WRITTEN_RUNS_MAX + 1),
            run: Run::default(),
            runs: 0,
            written: VecDeque::new(),
            has_failed: false,
        })
    }

    /// Sets or deletes a key in `base` and `heads`. Keys may come in any order, and more than once.
    pub(super) fn add_base(&mut self, event: Event) {
        self.run.bytes += event.bytes().len() + ROW_EXTRA_BYTES;
        self.run.base.push(event);
    }

    /// Adds a row to `log`. Rows must come in order.
    pub(super) fn add_log(&mut self, (revision, sub): (Revision, u32), row: Bytes) {
        self.run.bytes += row.len() + ROW_EXTRA_BYTES;
        self.run.log.push((format::log_key(revision, sub), row));
    }

    /// Whether the caller should end the run.
    pub(super) fn is_full(&self) -> bool {
        self.run.bytes >= self.run_bytes_max
    }

    /// Begins to write the run. If that had to wait for an earlier run, returns the mark of that one.
    pub(super) fn end_run(&mut self, engine: &Engine, mark: M) -> Result<Option<M>, StorageError> {
        let durable = if self.written.len() == WRITTEN_RUNS_MAX { self.ingest_oldest(engine)? } else { None };
        self.runs += 1;
        let stem = self.directory.join(self.runs.to_string());
        let run = std::mem::take(&mut self.run);
        let thread = std::thread::Builder::new().name("load".into()).spawn(move || {
            Background::Flush.lower_this_thread();
            run.write(&stem)
        });
        self.has_failed |= thread.is_err();
        let thread = thread.map_err(|error| StorageError::Engine(format!("failed to start a thread: {error}")))?;
        self.written.push_back((thread, mark));
        Ok(durable)
    }

    /// Makes all rows durable. More rows may follow.
    pub(super) fn flush(&mut self, engine: &Engine, mark: M) -> Result<(), StorageError> {
        if self.run.bytes > 0 {
            self.end_run(engine, mark)?;
        }
        while self.ingest_oldest(engine)?.is_some() {}
        Ok(())
    }

    fn ingest_oldest(&mut self, engine: &Engine) -> Result<Option<M>, StorageError> {
        if self.has_failed {
            return Err(StorageError::Engine("earlier rows could not be written".into()));
        }
        let Some((thread, mark)) = self.written.pop_front() else { return Ok(None) };
        let tables = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let ingested =
            tables.and_then(|tables| tables.iter().try_for_each(|(family, path)| engine.ingest(*family, path)));
        self.has_failed = ingested.is_err();
        ingested.map(|()| Some(mark))
    }
}

impl<M> Drop for Loader<M> {
    fn drop(&mut self) {
        for (thread, _) in self.written.drain(..) {
            drop(thread.join());
        }
        // The next loader tries again.
        remove_unused(&self.directory).ok();
    }
}

impl Run {
    /// Writes and syncs the run's files. `base` comes before `heads`, so that a key in `heads` always has its row.
    fn write(self, stem: &Path) -> Result<Tables, StorageError> {
        let changes = base::last_changes(&self.base);
        let path = |family: Family| stem.with_extension(family.name()).with_added_extension(EXTENSION);
        let value =
            |event: &Event, encode: fn(&Event) -> Vec<u8>| (event.kind() == EventKind::Put).then(|| encode(event));
        let head = |event: &Event| format::encode_head(event, event.value().len());
        let mut tables = Vec::new();
        if !changes.is_empty() {
            for (family, encode) in [(Family::Base, Event::to_row as fn(&Event) -> Vec<u8>), (Family::Heads, head)] {
                write_table(family, &path(family), changes.iter().map(|(key, event)| (key, value(event, encode))))?;
                tables.push((family, path(family)));
            }
        }
        if !self.log.is_empty() {
            write_table(Family::Log, &path(Family::Log), self.log.iter().map(|(key, row)| (key, Some(row))))?;
            tables.push((Family::Log, path(Family::Log)));
        }
        Ok(tables)
    }
}

/// Removes the table files that were never ingested.
fn remove_unused(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == EXTENSION) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
