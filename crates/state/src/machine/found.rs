//! Finds keys in the index, and loads their values afterwards. Both go in batches, so that a command holds only the keys
//! and values that it keeps.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::compare::Compared;
use tailwater_api::mvccpb::KeyValue;
use tailwater_eventlog::{KeyIndex, KeyMeta};
use tailwater_model::{Candidate, Event, KeyRange, Revision, StorageError};

use super::{Machine, Values};

/// The most keys in a batch.
const BATCH_KEYS: usize = 4096;
/// A batch ends once its keys and their values have this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// A version of a key.
pub(super) struct Found {
    pub(super) meta: KeyMeta,
    /// Empty until it is loaded.
    pub(super) value: Bytes,
}

impl From<KeyMeta> for Found {
    fn from(meta: KeyMeta) -> Self {
        Self { meta, value: Bytes::new() }
    }
}

impl Found {
    /// The memory that this takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.meta.key.len() + self.value.len()
    }

    pub(super) fn into_key_value(self) -> KeyValue {
        let Compared { version, create_revision, mod_revision, lease, .. } = self.fields();
        KeyValue { key: self.meta.key, create_revision, mod_revision, version, value: self.value, lease }
    }

    fn set_value(&mut self, event: Arc<Event>) {
        self.value = Arc::unwrap_or_clone(event).into_value();
    }
}

impl Candidate for Found {
    fn key(&self) -> &[u8] {
        &self.meta.key
    }

    fn fields(&self) -> Compared<'_> {
        Compared {
            version: self.meta.version,
            create_revision: self.meta.create_revision.0,
            mod_revision: self.meta.mod_revision.0,
            lease: self.meta.lease.0,
            value: &self.value,
        }
    }
}

/// The keys of a range that are live at a revision, in key order.
pub(super) struct Batches<'a> {
    index: &'a KeyIndex,
    range: &'a KeyRange,
    at: Revision,
    after: Option<Bytes>,
}

impl Batches<'_> {
    /// Returns up to `keys_max` further keys, or `None` at the end.
    pub(super) fn next(&mut self, keys_max: usize) -> Option<Vec<Found>> {
        let keys = self.index.batch(self.range, self.after.as_deref(), self.at, keys_max.min(BATCH_KEYS), BATCH_BYTES);
        self.after = Some(keys.last()?.key.clone());
        Some(keys.into_iter().map(Found::from).collect())
    }
}

impl Machine {
    pub(super) fn batches<'a>(&'a self, range: &'a KeyRange, at: Revision) -> Batches<'a> {
        Batches { index: &self.index, range, at, after: None }
    }

    /// Loads the values of `found`, from the commands that aren't stored yet, or else from storage.
    pub(super) fn load_values(&self, values: &dyn Values, found: &mut [Found]) -> Result<(), StorageError> {
        let mut stored = Vec::new();
        for found in found {
            match self.fresh_event(found.meta.mod_revision, found.meta.sub) {
                Some(event) => found.set_value(event.clone()),
                None => stored.push(found),
            }
        }
        if stored.is_empty() {
            return Ok(());
        }
        stored.sort_by(|one, other| one.meta.key.cmp(&other.meta.key));
        let mut events = values.events(&stored.iter().map(|found| &found.meta).collect::<Vec<_>>())?.into_iter();
        for found in stored {
            let KeyMeta { mod_revision, sub, .. } = found.meta;
            let event = events.next().filter(|event| (event.revision(), event.sub()) == (mod_revision, sub));
            found.set_value(event.ok_or_else(|| missing(mod_revision, sub))?);
        }
        Ok(())
    }

    fn fresh_event(&self, revision: Revision, sub: u32) -> Option<&Arc<Event>> {
        let fresh = &self.output.write.events;
        let place = fresh.binary_search_by_key(&(revision, sub), |event| (event.revision(), event.sub()));
        place.ok().map(|place| &fresh[place])
    }
}

fn missing(revision: Revision, sub: u32) -> StorageError {
    StorageError::Inconsistent(format!(
        "the event at {revision}.{sub} is in the key index, but is missing from storage"
    ))
}
