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

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use tailwater_api::wire;
use tailwater_model::{Event, EventKind, Revision};

use super::engine::Family;
use super::generation::Generation;
use super::{EventLog, LogState, StorageError, format};

mod checksum;
mod ordered;

use checksum::Checksum;
use ordered::Ordered;

/// A multiplier that spreads a checksum over all bits. In a plain sum of checksums, differences would cancel out more
/// easily.
const SPREAD: u32 = 0x9e37_79b1;
/// The bucket that holds the keys in etcd's database.
const BUCKET: &[u8] = b"key";
/// Consecutive rows are gathered until they have this many bytes, because the CRC of a long slice costs less per byte.
const GATHERED_BYTES: usize = 8 << 10;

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
            let later = held.later()?;
            let mut is_any_live = later.keys.values().any(|is_live| *is_live);
            let mut hash = held.hash_live(|event| {
                let is_live = !later.keys.contains_key(event.key());
                is_any_live |= is_live;
                is_live
            })?;
            if !is_any_live {
                hash = held.hash_live(|_| true)?;
            }
            Ok(later.rows.after(hash))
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

/// What [`EventLog::hash_kv`] needs to know about the events after the compacted revision.
#[derive(Default)]
struct Later {
    /// The checksum of their rows in etcd's database.
    rows: Checksum,
    /// Their keys, and whether each is live at the requested revision. These select the versions up to the compacted
    /// revision, so the map stays empty before the first compaction.
    keys: HashMap<Box<[u8]>, bool>,
}

/// Maps each key changed between the merge point and the compacted revision to the (revision, sub) of its last version,
/// or to `None` if it was deleted. Once merging into the base has caught up, that span is a single revision.
type Superseding = BTreeMap<Bytes, Option<(Revision, u32)>>;

fn superseding(log: &Generation, state: &LogState) -> Result<Superseding, StorageError> {
    let mut last = BTreeMap::new();
    each_event(log, state.merge_point, state.compacted, |event| {
        let place = (event.kind() == EventKind::Put).then(|| (event.revision(), event.sub()));
        last.insert(Bytes::copy_from_slice(event.key()), place);
    })?;
    Ok(last)
}

/// Visits the log's events above the revision `after` and up to the revision `to`, in order.
fn each_event(
    log: &Generation,
    after: Revision,
    to: Revision,
    mut each: impl FnMut(&Event),
) -> Result<(), StorageError> {
    // Even an empty scan may read from the disk.
    if after >= to {
        return Ok(());
    }
    let mut scan = log.scan((after.next(), 0), to);
    while let Some(event) = scan.next_event()? {
        each(&event);
    }
    Ok(())
}

impl Held<'_> {
    /// Visits the versions that are live at the compacted revision, in no particular order.
    fn each_live(&self, mut each: impl FnMut(&Event)) -> Result<(), StorageError> {
        let mut base = self.log.engine.rows(Family::Base, &[], None);
        while let Some((key, row)) = base.row()? {
            if !self.superseding.contains_key(key) {
                each(&format::copy_base_row(key, row)?);
            }
            base.step();
        }
        each_event(self.log, self.state.merge_point, self.state.compacted, |event| {
            if self.superseding.get(event.key()) == Some(&Some((event.revision(), event.sub()))) {
                each(event);
            }
        })
    }

    /// Computes etcd's checksum over the versions that are live at the compacted revision and pass `is_wanted`.
    fn hash_live(&self, mut is_wanted: impl FnMut(&Event) -> bool) -> Result<u32, StorageError> {
        let mut ordered = Ordered::new(crc32c::crc32c(BUCKET));
        let mut row = Vec::new();
        while ordered.begin_pass() {
            self.each_live(|event| {
                if is_wanted(event) {
                    row.clear();
                    append_row(&mut row, event);
                    ordered.add((event.revision(), event.sub()), &row);
                }
            })?;
        }
        Ok(ordered.hash())
    }

    /// Reads the events after the compacted revision.
    fn later(&self) -> Result<Later, StorageError> {
        let mut later = Later::default();
        let mut rows = Vec::new();
        self.each_later(|event| {
            append_row(&mut rows, event);
            if rows.len() >= GATHERED_BYTES {
                later.rows.add(&rows);
                rows.clear();
            }
            if self.state.compacted > Revision(0) {
                let is_live = event.kind() == EventKind::Put;
                match later.keys.get_mut(event.key()) {
                    Some(known) => *known = is_live,
                    None => drop(later.keys.insert(event.key().into(), is_live)),
                }
            }
        })?;
        later.rows.add(&rows);
        Ok(later)
    }

    /// Visits the events after the compacted revision, in order.
    fn each_later(&self, each: impl FnMut(&Event)) -> Result<(), StorageError> {
        each_event(self.log, self.state.compacted.max(self.state.merge_point), self.revision, each)
    }
}

fn number(event: &Event) -> u32 {
    let checksum = crc32c::crc32c(&format::log_key(event.revision(), event.sub()));
    crc32c::crc32c_append(checksum, event.bytes()).wrapping_mul(SPREAD)
}

/// Appends an event's row in etcd's database to `out`. The row key consists of the revision, `_` and the sub-revision,
/// followed by `t` for a delete. The row value is the `mvccpb.KeyValue`; for a delete, it holds only the key.
fn append_row(out: &mut Vec<u8>, event: &Event) {
    out.extend_from_slice(&event.revision().0.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&i64::from(event.sub()).to_be_bytes());
    match event.kind() {
        EventKind::Put => out.extend_from_slice(key_value(event)),
        EventKind::Delete => {
            out.push(b't');
            wire::put_bytes_field(out, 1, event.key());
        }
    }
}

/// Returns a put's `mvccpb.KeyValue`, which follows a tag of one byte and a length. [`Event::key_value`] would allocate
/// a reference count for each row.
fn key_value(put: &Event) -> &[u8] {
    let mut rest = &put.bytes()[1..];
    prost::decode_length_delimiter(&mut rest).expect("the event was checked when it was read");
    rest
}

#[cfg(test)]
mod tests;
