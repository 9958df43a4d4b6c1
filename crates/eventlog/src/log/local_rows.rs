//! A member's notes about its quota. They aren't part of the replicated state, so copies and snapshots lack them. Like
//! any write, a change is durable after the next flush.

use bytes::Bytes;
use tailwater_model::{MemberId, Position};

use super::engine::{Engine, Family};
use super::{EventLog, Generation, StorageError, format};

impl EventLog {
    /// Returns the members whose NOSPACE alarms are known to have been raised by no client. `own` is this member.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn automatic_alarms(&self, own: MemberId) -> Result<Vec<MemberId>, StorageError> {
        let engine = &self.current.load().engine;
        let others = read(engine, format::OTHER_ALARMS_KEY)?.unwrap_or_default();
        let others = others.as_chunks().0.iter().map(|id| MemberId(u64::from_le_bytes(*id)));
        Ok(others.chain(read(engine, format::OWN_ALARM_KEY)?.map(|_| own)).collect())
    }

    /// Stores what [`EventLog::automatic_alarms`] returns.
    ///
    /// # Errors
    /// Fails if a storage error occurs.
    pub fn set_automatic_alarms(&self, own: MemberId, members: &[MemberId]) -> Result<(), StorageError> {
        let engine = &self.current.load().engine;
        let others = members.iter().filter(|id| **id != own).flat_map(|id| id.0.to_le_bytes());
        write(engine, format::OTHER_ALARMS_KEY, Some(others.collect()))?;
        write(engine, format::OWN_ALARM_KEY, members.contains(&own).then(Vec::new))
    }

    /// Returns the size to which this store may grow, even if its quota is lower. Returns `None` if that wasn't decided
    /// yet, or if a release that knows no allowance has written to the store since.
    #[must_use]
    pub fn allowance(&self) -> Option<u64> {
        *self.current.load().allowance.lock()
    }

    /// Sets what [`EventLog::allowance`] returns.
    pub fn set_allowance(&self, bytes: u64) {
        *self.current.load().allowance.lock() = Some(bytes);
    }
}

/// Writes the allowance just before the flush of position `flushed`.
pub(super) fn write_allowance(log: &Generation, flushed: Position) -> Result<(), StorageError> {
    let Some(bytes) = *log.allowance.lock() else { return Ok(()) };
    // A store that has had no write must stay empty. With any other row, it would seem to have lost its counters.
    if read(&log.engine, format::NUMBERS_KEY)?.is_none() {
        return Ok(());
    }
    write(&log.engine, format::ALLOWANCE_KEY, Some(format::encode_allowance(flushed, bytes)))
}

/// Reads the allowance, unless the flush of position `flushed` was made without it.
pub(super) fn read_allowance(engine: &Engine, flushed: Position) -> Result<Option<u64>, StorageError> {
    let Some(row) = read(engine, format::ALLOWANCE_KEY)? else { return Ok(None) };
    let (written, bytes) = format::decode_allowance(&row)?;
    Ok((written >= flushed).then_some(bytes))
}

fn read(engine: &Engine, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
    engine.get(Family::State, key)?.map(|value| format::unsealed(key, value)).transpose()
}

fn write(engine: &Engine, key: &[u8], value: Option<Vec<u8>>) -> Result<(), StorageError> {
    let mut batch = rocksdb::WriteBatch::default();
    match value {
        Some(value) => batch.put_cf(engine.family(Family::State), key, format::sealed(key, value)),
        None => batch.delete_cf(engine.family(Family::State), key),
    }
    engine.write(batch)
}

#[cfg(test)]
mod tests {
    use crate::log::tests::Writer;

    /// A member flushes when it is stopped, even if it is still waiting for its first leader.
    #[test]
    fn a_store_that_was_flushed_before_its_first_write_opens_again() {
        let home = tempfile::tempdir().expect("a directory");
        for _ in 0..2 {
            let log = Writer::open(&home.path().join("state")).log;
            assert_eq!(log.allowance(), None);
            log.set_allowance(0);
            log.flush().expect("the disk has room");
        }
    }
}
