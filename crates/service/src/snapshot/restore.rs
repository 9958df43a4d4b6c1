//! Builds the initial store of a new cluster from a snapshot, or from the database in an etcd data directory.
//!
//! The file is read twice. The first pass finds the last gap in its history. The history after that gap is complete and
//! becomes the store's log. The keys that were live where that log starts go into the `base` column family.

use std::path::Path;

use prost::Message as _;
use tailwater_api::cells::Table;
use tailwater_api::mvccpb;
use tailwater_api::tenants::Quota;
use tailwater_eventlog::{Founder, LogState, RestoredPut};
use tailwater_model::{Alarm, AlarmKind, AuthFacts, CellTable, LeaseId, MemberId, Revision, Slot, StorageError};
use tailwater_snapshot::{Auth, Change, Facts, ReadAt, Sha256, Shape, SnapshotError, SnapshotReader, UNKNOWN_TTL};
use tailwater_state::machine::{part_rows, quota_rows, raise_row};
use tailwater_state::revision_clock::PendingRaise;
use tailwater_state::{RestoredState, StoredLease, StoredRow};
use tailwater_text::progress::Progress;

/// The TTL of a lease from a fanout's memory, in seconds. Its owner may renew it rarely, and must reconnect first.
const ASSUMED_TTL: i64 = 3600;

/// Options for a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restoring<'a> {
    /// The directory for the new store. It must not exist yet.
    pub state_dir: &'a Path,
    /// Amount to add to the newest revision. All earlier revisions are then compacted, so that clients that were
    /// watching the old cluster notice the restore. 0 leaves the revision unchanged.
    pub bump_revision: u64,
    /// Set if the cluster's first leader raises the revision. The store then gets no history.
    pub pending_raise: Option<PendingRaise>,
}

/// A predicate for the keys that belong in the store being restored.
type Part<'a> = &'a dyn Fn(&[u8]) -> bool;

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

/// An error that prevents a snapshot from being restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file can't be read.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The store can't be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The revision can't be raised that far.
    #[error("cannot bump revision {revision} by {by}: the result would be too large")]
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
    #[error("revision {0} in the snapshot has more changes than the store supports in one revision")]
    TooManyChanges(i64),
}

/// Creates the store. Doesn't verify the file's trailer.
///
/// # Errors
/// See [`RestoreError`]. After an error, the partly written store is unusable.
pub fn restore<R: ReadAt>(reader: &SnapshotReader<R>, restoring: &Restoring<'_>) -> Result<Restored, RestoreError> {
    Restoration::begin(reader, restoring)?.finish()
}

/// A restore in progress. The file has been read, and changes made after the snapshot can still be added.
pub struct Restoration {
    founder: Founder,
    state: RestoredState,
    quotas: Vec<Quota>,
    /// The rows of a detached cell.
    part: Vec<StoredRow>,
    raise: Option<StoredRow>,
    revision: Revision,
    compacted: Revision,
    rows: u64,
    is_cut: bool,
}

impl Restoration {
    /// Copies the file's contents into a new store. Doesn't verify the file's trailer.
    ///
    /// # Errors
    /// See [`restore`].
    pub fn begin<R: ReadAt>(reader: &SnapshotReader<R>, restoring: &Restoring<'_>) -> Result<Self, RestoreError> {
        Self::begin_part(reader, restoring, None)
    }

    /// Like [`Restoration::begin`], but for one cell of a multi-cell cluster. If `part` is given, the store gets only
    /// the keys that `part` accepts, and no history.
    ///
    /// # Errors
    /// See [`restore`].
    pub fn begin_part<R: ReadAt>(
        reader: &SnapshotReader<R>,
        restoring: &Restoring<'_>,
        part: Option<Part<'_>>,
    ) -> Result<Self, RestoreError> {
        let facts = reader.facts()?;
        let (shape, put_bytes) = Shape::measure(reader, &facts)?;
        let revision = match i64::try_from(restoring.bump_revision).ok().and_then(|by| shape.revision.checked_add(by)) {
            // Leave room for the revisions of future writes.
            Some(revision) if revision < i64::MAX >> 1 => revision,
            _ => return Err(RestoreError::Bump { revision: shape.revision, by: restoring.bump_revision }),
        };
        let raise = restoring.pending_raise.as_ref().map(raise_row);
        let is_raised = restoring.bump_revision > 0 || raise.is_some() || part.is_some();
        let (compacted, merge_point) =
            if is_raised { (revision, revision) } else { (shape.compacted, shape.merge_point) };
        let mut founder = Founder::new(restoring.state_dir, Revision(merge_point))?;
        let mut digest = Sha256::default();
        digest.update(restoring.bump_revision.to_be_bytes());
        if let Some((key, _)) = &raise {
            digest.update(key);
        }
        let rows = copy_history(reader, part.unwrap_or(&|_| true), &mut founder, &mut digest, put_bytes)?;
        let mut quotas = reader.quotas()?;
        quotas.retain(|quota| quota.prefix.is_empty() || part.is_none_or(|part| part(&quota.prefix)));
        for quota in &quotas {
            digest.update(quota.encode_to_vec());
        }
        let state = state(reader, &facts, digest)?;
        let is_cut = !is_raised && shape.compacted > facts.compacted().unwrap_or(0);
        Ok(Self {
            founder,
            state,
            quotas,
            part: Vec::new(),
            raise,
            revision: Revision(revision),
            compacted: Revision(compacted),
            rows,
            is_cut,
        })
    }

    /// See [`Founder::note_unused_revisions`].
    pub fn note_unused_revisions(&mut self) {
        self.founder.note_unused_revisions();
    }

    /// Like [`Restoration::begin_part`], but for the cell in `slot`. The store is detached: it serves no keys until it
    /// is assigned a slot in a table of cells.
    ///
    /// # Errors
    /// See [`restore`].
    pub fn begin_cell<R: ReadAt>(
        reader: &SnapshotReader<R>,
        restoring: &Restoring<'_>,
        table: &CellTable,
        slot: Slot,
    ) -> Result<Self, RestoreError> {
        let mut begun = Self::begin_part(reader, restoring, Some(&|key| table.owner(key) == slot))?;
        let part = Table { part: table[slot].name.clone(), ..table.without_secret() };
        begun.quotas.retain(|quota| !quota.prefix.is_empty() || slot == Slot::HOME);
        begun.state.digest = extended(&begun.state.digest, &part.encode_to_vec());
        begun.part = part_rows(part, Revision(begun.revision.0.saturating_sub_unsigned(restoring.bump_revision)));
        Ok(begun)
    }

    /// The newest revision so far.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The leases and the auth state for the new store. A caller that adds records must also update the leases.
    pub fn state(&mut self) -> &mut RestoredState {
        &mut self.state
    }

    /// Adds the events of complete revisions, as delivered by an etcd watch. Skips revisions that are already present.
    ///
    /// # Errors
    /// Fails if a revision is missing, or the store can't be written.
    pub fn add_records(&mut self, events: &[mvccpb::Event]) -> Result<(), RestoreError> {
        for record in events.chunk_by(|one, other| one.revision() == other.revision()) {
            let revision = Revision(record[0].revision());
            if revision > self.revision {
                (0..).zip(record).try_for_each(|(sub, event)| self.founder.add_etcds(sub, event))?;
                self.rows += record.len() as u64;
                self.revision = revision;
                // Include the revision in the digest, so that members restored to different revisions can't found a
                // cell together.
                self.state.digest = extended(&self.state.digest, &revision.0.to_be_bytes());
            }
        }
        Ok(())
    }

    /// Makes the store durable.
    ///
    /// # Errors
    /// See [`restore`].
    pub fn finish(self) -> Result<Restored, RestoreError> {
        let rows = [self.state.to_rows()?, quota_rows(&self.quotas), Vec::from_iter(self.raise), self.part].concat();
        let numbers = self.founder.finish(self.revision, self.compacted, &rows)?;
        let cut = self.is_cut.then_some(numbers.compacted);
        Ok(Restored { numbers, rows: self.rows, leases: self.state.leases.len() as u64, cut })
    }
}

/// Returns the digest of an earlier digest and further bytes.
fn extended(earlier: &[u8], bytes: &[u8]) -> Vec<u8> {
    let mut digest = Sha256::default();
    digest.update(earlier);
    digest.update(bytes);
    digest.finish().to_vec()
}

fn copy_history<R: ReadAt>(
    reader: &SnapshotReader<R>,
    part: Part<'_>,
    founder: &mut Founder,
    digest: &mut Sha256,
    put_bytes: u64,
) -> Result<u64, RestoreError> {
    let mut progress = Progress::new(0, put_bytes);
    let mut rows = 0;
    let mut history = reader.history()?;
    while let Some((at, change)) = history.next()? {
        let sub = u32::try_from(at.sub).map_err(|_| RestoreError::TooManyChanges(at.main))?;
        let revision = Revision(at.main);
        digest.update(at.main.to_be_bytes());
        digest.update(at.sub.to_be_bytes());
        if matches!(change, Change::Put { encoded, .. } if progress.add(encoded.len() as u64)) {
            tracing::info!(%progress, "still restoring snapshot");
        }
        match &change {
            Change::Bump => continue,
            Change::Delete { key } if !part(key) => continue,
            Change::Put { key_value, .. } if !part(&key_value.key) => continue,
            Change::Delete { key } => {
                digest.update([0]);
                digest.update(key);
                founder.delete(revision, sub, key)?;
            }
            Change::Put { key_value, encoded } => {
                digest.update([1]);
                digest.update(encoded);
                founder.put(revision, sub, &RestoredPut::from(key_value))?;
            }
        }
        rows += 1;
    }
    Ok(rows)
}

/// Reads the leases, alarms and auth state, and finalizes the digest of all restored data.
fn state<R: ReadAt>(
    reader: &SnapshotReader<R>,
    facts: &Facts,
    mut digest: Sha256,
) -> Result<RestoredState, RestoreError> {
    let mut state = RestoredState::default();
    let mut leases = reader.leases()?;
    while let Some(lease) = leases.next()? {
        let ttl = if facts.is_from_memory() && lease.ttl == UNKNOWN_TTL { ASSUMED_TTL } else { lease.ttl };
        for number in [lease.id, ttl, lease.remaining_ttl] {
            digest.update(number.to_be_bytes());
        }
        let id = LeaseId(lease.id);
        state.leases.push(StoredLease { id, ttl, remaining: lease.remaining_ttl });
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
    state.digest = digest.finish().to_vec();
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
