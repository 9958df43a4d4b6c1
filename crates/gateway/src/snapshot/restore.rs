//! Builds the initial store of a new cluster from a snapshot, or from the database in an etcd data directory.
//!
//! The file is read twice. The first pass finds the last gap in its history. etcd leaves gaps at and below the
//! compacted revision, and where a restore has bumped the revision. The history after the last gap is complete and
//! becomes the store's log. The keys that were live where that log starts go into the `base` column family.

use std::path::Path;

use prost::Message as _;
use sha2::{Digest, Sha256};
use tailwater_consensus::{RestoredState, StoredLease};
use tailwater_eventlog::{Founder, LogState, RestoredPut};
use tailwater_model::{Alarm, AlarmKind, AuthFacts, LeaseId, MemberId, Revision, StorageError};
use tailwater_snapshot::{Auth, Change, Facts, ReadAt, RowRevision, SnapshotError, SnapshotReader};

/// Options for a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restoring<'a> {
    /// The directory for the new store. It must not exist yet.
    pub state_dir: &'a Path,
    /// Amount to add to the newest revision. All earlier revisions are then compacted, so that clients that were
    /// watching the old cluster notice the restore. 0 leaves the revision unchanged.
    pub bump_revision: u64,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq)]
pub struct Restored {
    /// The new store's revisions and position.
    pub numbers: LogState,
    /// Number of key changes read.
    pub rows: u64,
    /// Number of leases restored.
    pub leases: u64,
    /// Set if the history had a gap after the file's compacted revision. History below this revision was discarded.
    pub cut: Option<Revision>,
}

/// A snapshot can't be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file can't be read.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The store can't be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The revision can't be raised that far.
    #[error("revision {revision} can't be raised by {by}")]
    Bump {
        /// The file's revision.
        revision: i64,
        /// The requested increase.
        by: u64,
    },
    /// A user or role can't be decoded.
    #[error(transparent)]
    Auth(#[from] prost::DecodeError),
    /// One revision has more changes than the store supports.
    #[error("revision {0} has too many changes")]
    TooManyChanges(i64),
}

/// Creates the store. Doesn't verify the file's trailer.
///
/// # Errors
/// See [`RestoreError`]. After an error, the partly written store is unusable.
pub fn restore<R: ReadAt>(reader: &SnapshotReader<R>, restoring: &Restoring<'_>) -> Result<Restored, RestoreError> {
    let facts = reader.facts()?;
    let shape = Shape::of(reader, &facts)?;
    let revision = match i64::try_from(restoring.bump_revision).ok().and_then(|by| shape.revision.checked_add(by)) {
        // Leave room for the revisions of future writes.
        Some(revision) if revision < i64::MAX >> 1 => revision,
        _ => return Err(RestoreError::Bump { revision: shape.revision, by: restoring.bump_revision }),
    };
    let is_raised = restoring.bump_revision > 0;
    let (compacted, fold_point) = if is_raised { (revision, revision) } else { (shape.compacted, shape.fold_point) };
    let mut founder = Founder::new(restoring.state_dir, Revision(fold_point))?;
    let mut digest = Sha256::new();
    digest.update(restoring.bump_revision.to_be_bytes());
    let rows = copy_history(reader, &mut founder, &mut digest)?;
    let state = state(reader, &facts, digest)?;
    let numbers = founder.finish(Revision(revision), Revision(compacted), &state.to_rows()?)?;
    let cut = (!is_raised && shape.compacted > facts.compacted().unwrap_or(0)).then_some(numbers.compacted);
    Ok(Restored { numbers, rows, leases: state.leases.len() as u64, cut })
}

/// The result of the first pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shape {
    /// The newest revision.
    revision: i64,
    compacted: i64,
    /// The history above this revision is complete: no revision or event is missing.
    fold_point: i64,
}

impl Shape {
    fn of<R: ReadAt>(reader: &SnapshotReader<R>, facts: &Facts) -> Result<Self, RestoreError> {
        let compacted = facts.compacted().unwrap_or(0).max(0);
        // Revision 1 never has a record, so its absence is not a gap.
        let mut last = RowRevision { main: 1, sub: 0 };
        let mut whole_above = 0;
        let mut history = reader.history()?;
        while let Some((at, change)) = history.next()? {
            let is_next = at == RowRevision { main: last.main, sub: last.sub + 1 }
                || at == RowRevision { main: last.main + 1, sub: 0 };
            if change == Change::Bump {
                whole_above = at.main;
            } else if !is_next {
                whole_above = if at.sub == 0 { at.main - 1 } else { at.main };
            }
            last = at;
        }
        let revision = last.main.max(compacted);
        if compacted > last.main {
            // There is no record at or above the compacted revision.
            whole_above = compacted;
        }
        // A watch may start at the compacted revision, so keep its record in the log if it exists.
        let fold_point = whole_above.max(compacted - 1).max(0);
        Ok(Self { revision, compacted: compacted.max(whole_above.min(fold_point)), fold_point })
    }
}

fn copy_history<R: ReadAt>(
    reader: &SnapshotReader<R>,
    founder: &mut Founder,
    digest: &mut Sha256,
) -> Result<u64, RestoreError> {
    let mut rows = 0;
    let mut history = reader.history()?;
    while let Some((at, change)) = history.next()? {
        let sub = u32::try_from(at.sub).map_err(|_| RestoreError::TooManyChanges(at.main))?;
        let revision = Revision(at.main);
        digest.update(at.main.to_be_bytes());
        digest.update(at.sub.to_be_bytes());
        match &change {
            Change::Bump => continue,
            Change::Delete { key } => {
                digest.update([0]);
                digest.update(key);
                founder.delete(revision, sub, key)?;
            }
            Change::Put { key_value, encoded } => {
                digest.update([1]);
                digest.update(encoded);
                let put = RestoredPut {
                    key: &key_value.key,
                    value: &key_value.value,
                    create_revision: Revision(key_value.create_revision),
                    version: key_value.version,
                    lease: LeaseId(key_value.lease),
                };
                founder.put(revision, sub, &put)?;
            }
        }
        rows += 1;
    }
    Ok(rows)
}

/// Reads the leases, alarms and auth state, and finishes the digest of all restored data.
fn state<R: ReadAt>(
    reader: &SnapshotReader<R>,
    facts: &Facts,
    mut digest: Sha256,
) -> Result<RestoredState, RestoreError> {
    let mut state = RestoredState::default();
    let mut leases = reader.leases()?;
    while let Some(lease) = leases.next()? {
        for number in [lease.id, lease.ttl, lease.remaining_ttl] {
            digest.update(number.to_be_bytes());
        }
        let id = LeaseId(lease.id);
        state.leases.push(StoredLease { id, ttl: lease.ttl, remaining: lease.remaining_ttl });
    }
    for alarm in &facts.alarms {
        let kind = match alarm.alarm {
            1 => AlarmKind::NoSpace,
            2 => AlarmKind::Corrupt,
            // Skip NONE, and alarm types from future versions that we can't act on.
            _ => continue,
        };
        digest.update(alarm.member_id.to_be_bytes());
        state.alarms.push(Alarm { member: MemberId(alarm.member_id), kind });
    }
    state.auth = auth(&facts.auth, &mut digest);
    state.digest = digest.finalize().to_vec();
    Ok(state)
}

fn auth(auth: &Auth, digest: &mut Sha256) -> AuthFacts {
    let encoded = AuthFacts {
        enabled: auth.is_enabled,
        // etcd's auth revision starts at 1.
        revision: auth.revision.max(1),
        users: auth.users.iter().map(|user| user.encode_to_vec().into()).collect(),
        roles: auth.roles.iter().map(|role| role.encode_to_vec().into()).collect(),
        ..AuthFacts::default()
    };
    digest.update([u8::from(encoded.enabled)]);
    digest.update(encoded.revision.to_be_bytes());
    for message in encoded.users.iter().chain(&encoded.roles) {
        digest.update(message);
    }
    encoded
}

#[cfg(test)]
mod tests;
