//! Hashes of a member's data, for comparison with other members.
//!
//! The input is each key's live version at the compacted revision, plus every later event up to the requested revision.
//! There are two hashes:
//!
//! * [`EventLog::hash_kv`] is etcd's `HashKV`, so that a copy can be compared with its source cluster. It is the
//!   CRC-32C of etcd's database rows in revision order. Of the versions up to the compacted revision, etcd includes
//!   those that are still live at the requested revision, or all of them if no key is live.
//! * [`EventLog::hash`] is the hash that members compare with each other, so it must stay as 0.6.0 has it. It is the
//!   sum, modulo 2^32, of one number per event: the CRC-32C of revision and sub-revision (12 bytes, big endian) and the
//!   event bytes, times an odd constant.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_api::wire;
use tailwater_model::{Event, EventKind, Revision};

use super::engine::Family;
use super::generation::Generation;
use super::{EventLog, LogState, StorageError, format};

mod ordered;

use ordered::Ordered;

/// A multiplier that spreads a checksum over all bits. In a plain sum of checksums, differences would cancel out more
/// easily.
const SPREAD: u32 = 0x9e37_79b1;
/// The bucket that holds the keys in etcd's database.
const BUCKET: &[u8] = b"key";

/// A hash of all of a member's data. Identical histories produce identical hashes. Hashes taken at different compacted
/// revisions are not comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreHash {
    /// The hash value.
    pub hash: u32,
    /// The compacted revision when the hash was taken; 0 before the first compaction.
    pub compacted: Revision,
    /// The newest revision that the hash covers.
    pub revision: Revision,
}

/// Why the hash at the requested revision can't be computed.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    /// The requested revision has been compacted. Holds the compacted revision.
    #[error("the requested revision has been compacted; the compact revision is {0}")]
    Compacted(Revision),
    /// The requested revision is in the future. Holds the newest revision.
    #[error("the requested revision is in the future; the current revision is {0}")]
    Future(Revision),
    /// A storage error occurred, or a row is corrupt.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl EventLog {
    /// Hashes everything up to `at`, or up to the newest revision if `at` is `None`. Reads the whole store, so keep it
    /// off latency-sensitive paths. Merging into the base pauses meanwhile.
    ///
    /// # Errors
    /// See [`HashError`].
    pub fn hash(&self, at: Option<Revision>) -> Result<StoreHash, HashError> {
        self.hashed(at, |held| {
            let mut hash = 0_u32;
            held.each_live(|event| hash = hash.wrapping_add(number(event)))?;
            held.each_later(|event| hash = hash.wrapping_add(number(event)))?;
            Ok(hash)
        })
    }

    /// Like [`EventLog::hash`], but returns the hash that etcd computes for the same history.
    ///
    /// # Errors
    /// See [`HashError`].
    pub fn hash_kv(&self, at: Option<Revision>) -> Result<StoreHash, HashError> {
        self.hashed(at, |held| {
            let later = held.later_keys()?;
            let mut is_any_live = later.values().any(|is_live| *is_live);
            let mut hash = held.hash_live(|event| {
                let is_live = !later.contains_key(event.key());
                is_any_live |= is_live;
                is_live
            })?;
            if !is_any_live {
                hash = held.hash_live(|_| true)?;
            }
            held.each_later(|event| {
                hash = row(event).iter().fold(hash, |hash, part| crc32c::crc32c_append(hash, part));
            })?;
            Ok(hash)
        })
    }

    fn hashed(
        &self,
        at: Option<Revision>,
        hash: impl FnOnce(&Held<'_>) -> Result<u32, StorageError>,
    ) -> Result<StoreHash, HashError> {
        let log = self.current();
        let _merge_point_stays = log.merging.lock();
        let state = log.state();
        let revision = at.unwrap_or(state.revision);
        if revision > state.revision {
            return Err(HashError::Future(state.revision));
        }
        if revision < state.compacted {
            return Err(HashError::Compacted(state.compacted));
        }
        let held = Held { superseding: superseding(&log, &state)?, log: &log, state, revision };
        Ok(StoreHash { hash: hash(&held)?, compacted: state.compacted, revision })
    }
}

/// The data to hash.
struct Held<'a> {
    log: &'a Generation,
    state: LogState,
    revision: Revision,
    superseding: Superseding,
}

/// Maps each key changed between the merge point and the compacted revision to the (revision, sub) of its last version,
/// or to `None` if it was deleted. Once merging into the base has caught up, that span is a single revision.
type Superseding = BTreeMap<Bytes, Option<(Revision, u32)>>;

fn superseding(log: &Generation, state: &LogState) -> Result<Superseding, StorageError> {
    let mut last = BTreeMap::new();
    let mut scan = log.scan((state.merge_point.next(), 0), state.compacted);
    while let Some(event) = scan.next_event()? {
        let place = (event.kind() == EventKind::Put).then(|| (event.revision(), event.sub()));
        last.insert(Bytes::copy_from_slice(event.key()), place);
    }
    Ok(last)
}

impl Held<'_> {
    /// Visits the versions that are live at the compacted revision, in no particular order.
    fn each_live(&self, mut each: impl FnMut(&Event)) -> Result<(), StorageError> {
        let mut base = self.log.engine.rows(Family::Base, &[], None);
        while let Some((key, row)) = base.next_row()? {
            if !self.superseding.contains_key(&key) {
                each(&format::read_base_row(&key, row)?);
            }
        }
        let mut scan = self.log.scan((self.state.merge_point.next(), 0), self.state.compacted);
        while let Some(event) = scan.next_event()? {
            if self.superseding.get(event.key()) == Some(&Some((event.revision(), event.sub()))) {
                each(&event);
            }
        }
        Ok(())
    }

    /// Computes etcd's checksum over the versions that are live at the compacted revision and pass `is_wanted`.
    fn hash_live(&self, mut is_wanted: impl FnMut(&Event) -> bool) -> Result<u32, StorageError> {
        let mut ordered = Ordered::new(crc32c::crc32c(BUCKET));
        while ordered.begin_pass() {
            self.each_live(|event| {
                if is_wanted(event) {
                    ordered.add((event.revision(), event.sub()), &row(event));
                }
            })?;
        }
        Ok(ordered.hash())
    }

    /// Returns the keys that changed after the compacted revision, and whether each is live at the requested revision.
    fn later_keys(&self) -> Result<BTreeMap<Bytes, bool>, StorageError> {
        let mut keys = BTreeMap::new();
        self.each_later(|event| {
            let is_live = event.kind() == EventKind::Put;
            match keys.get_mut(event.key()) {
                Some(known) => *known = is_live,
                None => drop(keys.insert(Bytes::copy_from_slice(event.key()), is_live)),
            }
        })?;
        Ok(keys)
    }

    /// Visits the events after the compacted revision, in order.
    fn each_later(&self, mut each: impl FnMut(&Event)) -> Result<(), StorageError> {
        let from = self.state.compacted.max(self.state.merge_point).next();
        let mut scan = self.log.scan((from, 0), self.revision);
        while let Some(event) = scan.next_event()? {
            each(&event);
        }
        Ok(())
    }
}

fn number(event: &Event) -> u32 {
    let checksum = crc32c::crc32c(&format::log_key(event.revision(), event.sub()));
    crc32c::crc32c_append(checksum, event.bytes()).wrapping_mul(SPREAD)
}

/// Encodes an event as a row in etcd's database. The row key consists of the revision, `_` and the sub-revision,
/// followed by `t` for a delete. The row value is the `mvccpb.KeyValue`; for a delete, it holds only the key.
fn row(event: &Event) -> [Bytes; 2] {
    let mut at = [event.revision().0.to_be_bytes(), i64::from(event.sub()).to_be_bytes()].join(&b'_');
    if event.kind() == EventKind::Put {
        return [at.into(), event.key_value()];
    }
    at.push(b't');
    let mut deleted = Vec::new();
    if !event.key().is_empty() {
        wire::put_bytes_field(&mut deleted, 1, event.key());
    }
    [at.into(), deleted.into()]
}

#[cfg(test)]
mod tests;
