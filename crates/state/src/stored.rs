//! Converts the machine's state to and from the form used by backups.

use bytes::Bytes;
use prost::DecodeError;
use tailwater_api::cells::Table;
use tailwater_eventlog::{EventLog, KeyIndex, LogState};
use tailwater_model::{Alarm, AuthFacts, LeaseId, Member, MemberId, StorageError};

use crate::machine::{LeaseRecord, Machine, rows_of};

/// A lease in its stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredLease {
    /// The lease ID.
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// Seconds left at the last checkpoint; 0 if there is no checkpoint.
    pub remaining: i64,
}

/// A stored state, without its events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredState {
    /// The leases, sorted by ID.
    pub leases: Vec<StoredLease>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// The members, sorted by ID.
    pub members: Vec<Member>,
    /// IDs of removed members. They are never reused.
    pub removed: Vec<MemberId>,
    /// The cluster version as "major.minor.0"; empty until it is decided.
    pub cluster_version: String,
    /// The users, the roles and whether auth is enabled.
    pub auth: AuthFacts,
}

impl StoredState {
    /// Decodes the machine's state rows, which may be in any order.
    ///
    /// # Errors
    /// Fails if a row can't be decoded.
    pub fn from_rows(state: LogState, rows: &[(Bytes, Bytes)]) -> Result<Self, StorageError> {
        // An empty key index is enough. It is only needed for lease attachments, which are stored in the events.
        let machine = Machine::load(KeyIndex::default(), state, rows.iter().cloned())?;
        let lease = |(id, ttl, record): (_, _, &LeaseRecord)| StoredLease { id, ttl, remaining: record.remaining };
        let cell = machine.cell();
        Ok(Self {
            leases: machine.held_leases().map(lease).collect(),
            alarms: machine.alarms().collect(),
            members: cell.members,
            removed: cell.removed,
            cluster_version: machine.cluster_version().to_owned(),
            auth: machine.auth_facts(),
        })
    }

    /// If the rows belong to a cell of a multi-cell cluster, returns the table of cells, with all other cells marked as
    /// left out of the snapshot.
    ///
    /// # Errors
    /// Fails if a row can't be decoded.
    pub fn table_of(state: LogState, rows: &[(Bytes, Bytes)]) -> Result<Option<Table>, StorageError> {
        Ok(Machine::load(KeyIndex::default(), state, rows.iter().cloned())?.table_of_own_keys())
    }
}

/// The key and value of one of the machine's state rows.
pub type StoredRow = (Vec<u8>, Vec<u8>);

/// The initial state of a restored store, without its events. The members, raft configuration and cluster version are
/// added when the cell starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredState {
    /// Leases, by id.
    pub leases: Vec<StoredLease>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// The users, the roles and whether auth is enabled. The token secret is omitted, because a new one is generated.
    pub auth: AuthFacts,
    /// Digest of the backup; never empty. Members restored from different backups reject each other.
    pub digest: Vec<u8>,
}

impl RestoredState {
    /// Encodes the state as the machine's state rows.
    ///
    /// # Errors
    /// Fails if a user or role can't be decoded.
    pub fn to_rows(&self) -> Result<Vec<StoredRow>, DecodeError> {
        let lease = |lease: &StoredLease| {
            let record = LeaseRecord { ttl: lease.ttl, remaining: lease.remaining, ..Default::default() };
            rows_of::lease(lease.id, &record)
        };
        let mut rows: Vec<_> = self.leases.iter().map(lease).collect();
        rows.extend(self.alarms.iter().map(|alarm| rows_of::alarm(*alarm)));
        rows.extend(rows_of::auth(&self.auth)?);
        rows.push(rows_of::restored(&self.digest));
        Ok(rows)
    }
}

/// Returns the digest of the backup that the directory was restored from, for the bootstrap command; empty if it wasn't
/// restored.
pub fn restored_digest(events: &EventLog) -> Result<Bytes, StorageError> {
    rows_of::restored_digest(events)
}
