//! Builds a new store from a backup.
//!
//! Events are added in revision order. Events up to the merge point go into the `base` column family. Later events go
//! into `log`, where no revision may be missing. The history ID is 0 until the cell that starts on this store chooses
//! one.
//!
//! The store is marked as installed at [`POSITION`], and the first startup resets the empty raft log to that position.
//! A member that joins later then copies the state, instead of replaying the raft log from its first entry.

use std::collections::BTreeMap;
use std::path::Path;

use rocksdb::WriteBatch;
use tailwater_api::mvccpb;
use tailwater_model::{DeleteSummary, Envelope, Event, EventKind, LeaseId, Position, Revision, Term};

use super::bulk::Loader;
use super::engine::{Engine, Family};
use super::generations::{self, Marker};
use super::open::open_generation;
use super::{EventLogConfig, Generation, Installed, LogState, StorageError, base, deletes, files, format};
use crate::KeyIndex;

/// Bounds the memory of a restore; see `bulk.rs`. A snapshot's keys come in any order, so larger runs leave fewer files
/// to merge.
const MEMTABLE_BYTES: usize = 256 << 20;
const BLOCK_CACHE_BYTES: usize = 8 << 20;
/// The applied position of a restored store. Also used as its term.
const POSITION: u64 = 1;

/// A put from a backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoredPut<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// Revision at which the key was created.
    pub create_revision: Revision,
    /// Number of puts since the key was created, including the first.
    pub version: i64,
    /// The attached lease, or 0 for none.
    pub lease: LeaseId,
}

impl<'a> From<&'a mvccpb::KeyValue> for RestoredPut<'a> {
    fn from(kv: &'a mvccpb::KeyValue) -> Self {
        let create_revision = Revision(kv.create_revision);
        let lease = LeaseId(kv.lease);
        Self { key: &kv.key, value: &kv.value, create_revision, version: kv.version, lease }
    }
}

/// Builds a store from restored events.
pub struct Founder {
    engine: Engine,
    config: EventLogConfig,
    merge_point: Revision,
    last: (Revision, u32),
    index: KeyIndex,
    loader: Loader<()>,
    /// The events of the newest revision among those passed to `overlay`, by sub-revision.
    newest: BTreeMap<u32, Event>,
    /// The initial delete summary. Without one, a restored store assumes at its first startup that revisions are
    /// reused.
    pub(super) deletes: Option<DeleteSummary>,
}

impl Founder {
    /// Creates a store in the directory `path`, which must not exist. Events up to and including `merge_point` must be
    /// added first.
    ///
    /// # Errors
    /// Fails if the directory already exists or can't be written.
    pub fn new(path: &Path, merge_point: Revision) -> Result<Self, StorageError> {
        if path.exists() {
            return Err(StorageError::Engine(format!("{}: exists already", path.display())));
        }
        let config = EventLogConfig {
            path: path.to_owned(),
            memtable_bytes: MEMTABLE_BYTES,
            block_cache_bytes: BLOCK_CACHE_BYTES,
        };
        Self::in_directory(config, merge_point)
    }

    /// Like [`Founder::new`], but the directory may already exist, as long as it holds no store.
    pub(super) fn in_directory(config: EventLogConfig, merge_point: Revision) -> Result<Self, StorageError> {
        files::check_format(&config.path)?;
        let engine = Engine::open(&config)?;
        let last = (Revision(0), 0);
        let index = KeyIndex::default();
        let loader = Loader::new(&config)?;
        let newest = BTreeMap::new();
        Ok(Self { engine, config, merge_point, last, index, loader, newest, deletes: None })
    }

    /// Records that the store starts above every revision that clients have seen, so none is reused.
    pub fn note_unused_revisions(&mut self) {
        self.deletes = Some(DeleteSummary::default());
    }

    /// Adds a put.
    ///
    /// # Errors
    /// Fails if a storage error occurs, the event is out of order, or it is above the merge point and leaves a gap in
    /// the log.
    pub fn put(&mut self, revision: Revision, sub: u32, put: &RestoredPut<'_>) -> Result<(), StorageError> {
        let envelope = Envelope {
            kind: EventKind::Put,
            revision,
            sub,
            create_revision: put.create_revision,
            version: put.version,
            lease: put.lease,
            prev: self.prev(put.key, revision),
        };
        self.add(Event::put(envelope, put.key, put.value))
    }

    /// Adds a delete.
    ///
    /// # Errors
    /// Same as for [`Founder::put`].
    pub fn delete(&mut self, revision: Revision, sub: u32, key: &[u8]) -> Result<(), StorageError> {
        self.add(Event::delete(revision, sub, key, self.prev(key, revision)))
    }

    /// Adds an event in the form delivered by an etcd watch.
    ///
    /// # Errors
    /// Same as for [`Founder::put`]. Also fails if the event has no key.
    pub fn add_etcds(&mut self, sub: u32, event: &mvccpb::Event) -> Result<(), StorageError> {
        let kv = event.kv.as_ref().ok_or_else(|| StorageError::Inconsistent("an event has no key".into()))?;
        let revision = Revision(kv.mod_revision);
        if event.r#type() == mvccpb::event::EventType::Delete {
            return self.delete(revision, sub, &kv.key);
        }
        self.put(revision, sub, &RestoredPut::from(kv))
    }

    /// Sets or deletes a key, regardless of revision order. A store built this way has no history: create it with merge
    /// point 0, add no other events, and complete it with [`Founder::finish_overlaid`].
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn overlay(&mut self, event: &Event) -> Result<(), StorageError> {
        let newest = self.newest.values().next().map_or(Revision(0), Event::revision);
        if event.revision() > newest {
            self.newest.clear();
        }
        if event.revision() >= newest {
            self.newest.insert(event.sub(), event.clone());
        }
        // The event may share a buffer with many others that aren't restored.
        self.loader.add_base(event.clone().detached());
        self.write_if_full()
    }

    /// Like [`Founder::finish`], but for a store that is compacted at `revision`.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or a key is newer than `revision`.
    pub fn finish_overlaid(
        mut self,
        revision: Revision,
        state: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<LogState, StorageError> {
        // A watch may begin at the compacted revision, so the events of that revision belong in the log.
        let last: Vec<Event> =
            std::mem::take(&mut self.newest).into_values().filter(|it| it.revision() == revision).collect();
        self.merge_point = Revision(revision.0 - i64::from(!last.is_empty()));
        for (sub, event) in (0..).zip(last) {
            self.loader.add_base(Event::delete(revision, sub, event.key(), None));
            self.add(match event.kind() {
                EventKind::Put => {
                    Event::put(Envelope { sub, prev: None, ..event.envelope() }, event.key(), event.value())
                }
                EventKind::Delete => Event::delete(revision, sub, event.key(), None),
            })?;
        }
        self.finish(revision, revision, state)
    }

    /// Adds the state machine's own key-value pairs and finishes the store. On return, the store is durable and has
    /// passed the startup checks.
    ///
    /// # Errors
    /// Fails if a storage error occurs, or if the revisions don't match the events.
    pub fn finish(
        self,
        revision: Revision,
        compacted: Revision,
        state: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<LogState, StorageError> {
        let numbers = LogState {
            revision,
            compacted,
            merge_point: self.merge_point,
            applied: Position(POSITION),
            applied_term: Term(POSITION),
            ..LogState::default()
        };
        let path = self.config.path.clone();
        self.complete(numbers, state)?;
        let installed = Some(Installed { applied: numbers.applied, term: numbers.applied_term });
        generations::write(&path, &Marker { number: 0, installed })?;
        Ok(numbers)
    }

    /// Writes the counters and the state machine's rows, makes the store durable, and opens it with the startup checks.
    pub(super) fn complete(
        mut self,
        numbers: LogState,
        state: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<(Generation, KeyIndex), StorageError> {
        self.loader.flush(&self.engine, ())?;
        let mut batch = WriteBatch::default();
        for (key, value) in state {
            let key = format::state_key(key);
            let value = format::sealed(&key, value.clone());
            batch.put_cf(self.engine.family(Family::State), &key, value);
        }
        for (key, value) in [
            (format::NUMBERS_KEY, format::encode_numbers(&numbers)),
            (format::MERGE_POINT_KEY, format::encode_revision(self.merge_point)),
        ] {
            batch.put_cf(self.engine.family(Family::State), key, format::sealed(key, value));
        }
        if let Some(mut summary) = self.deletes.take() {
            summary.raise_floor(numbers.compacted);
            let row = deletes::row(&deletes::stored(&summary, &numbers));
            batch.put_cf(self.engine.family(Family::State), format::DELETES_KEY, row);
        }
        let Self { engine, config, index, loader, .. } = self;
        drop((index, loader));
        engine.write(batch)?;
        engine.flush()?;
        files::write_flushed(&config.path, &numbers)?;
        drop(engine);
        let (generation, index) = open_generation(&config)?;
        base::check(&generation)?;
        assert_eq!(generation.state(), numbers, "what was written is found");
        Ok((generation, index))
    }

    /// Returns the (revision, sub) of the key's newest version below `revision`, if the key was live then.
    fn prev(&self, key: &[u8], revision: Revision) -> Option<(Revision, u32)> {
        // Events at or below the merge point never need their previous version.
        let is_asked = revision > self.merge_point;
        let prev = is_asked.then(|| self.index.get(key, Revision(revision.0 - 1))).flatten();
        prev.map(|prev| (prev.mod_revision, prev.sub))
    }

    fn add(&mut self, event: Event) -> Result<(), StorageError> {
        let place = (event.revision(), event.sub());
        let wrong = |what: &str| {
            let place = format::place_of_log(place.0, place.1);
            Err(StorageError::Inconsistent(format!("{place} {what}")))
        };
        if place <= self.last && self.last != (Revision(0), 0) {
            return wrong("is out of order");
        }
        if place.0 > self.merge_point {
            let before =
                if self.last.0 > self.merge_point { self.last } else { (self.merge_point.max(Revision(1)), u32::MAX) };
            let row = event.to_row();
            if !format::follows(before, place, &row) {
                return wrong("follows a gap in the log");
            }
            self.loader.add_log(place, row.into());
        } else {
            self.loader.add_base(event.clone());
        }
        self.index.insert(&event);
        self.last = place;
        self.write_if_full()
    }

    fn write_if_full(&mut self) -> Result<(), StorageError> {
        if self.loader.is_full() { self.loader.end_run(&self.engine, ()).map(drop) } else { Ok(()) }
    }
}
