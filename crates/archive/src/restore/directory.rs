//! Restores into the store of a new member.

use std::path::Path;

use prost::Message as _;
use tailwater_api::archive::ArchivePoint;
use tailwater_eventlog::Founder;
use tailwater_model::{Event, Revision, StorageError};
use tailwater_state::machine::{part_rows, quota_rows, raise_row};
use tailwater_state::revision_clock::PendingRaise;
use tailwater_state::{RestoredState, StoredRow};

use super::{Replayed, Sink, unreadable};
use crate::seal::sha256;

/// A sink that builds a store. The store has no history: it is compacted up to its current revision.
pub struct Directory(Founder);

impl Directory {
    /// Creates a store at `path`. Deletes anything left there by an earlier attempt, so the caller must own the path.
    ///
    /// # Errors
    /// Fails if the directory can't be written.
    pub fn new(path: &Path) -> Result<Self, StorageError> {
        if path.exists() {
            std::fs::remove_dir_all(path)
                .map_err(|error| StorageError::Engine(format!("{}: {error}", path.display())))?;
        }
        Founder::new(path, Revision(0)).map(Self)
    }

    /// See [`Founder::note_unused_revisions`].
    pub fn note_unused_revisions(&mut self) {
        self.0.note_unused_revisions();
    }
}

impl Sink for Directory {
    fn overlay(&mut self, event: Event) -> Result<(), StorageError> {
        self.0.overlay(&event)
    }
}

impl Replayed<Directory> {
    /// Makes the store durable, raising its revision by `bump`, and returns the new revision. Members can found a cell
    /// together only if they restored the same point and raised it by the same amount. In a multi-cell cluster, the
    /// cell starts out detached. With `pending`, the first leader raises the revision.
    ///
    /// # Errors
    /// Fails if the store can't be written, or the revision can't be raised that far.
    pub fn finish(self, bump: u64, pending: Option<PendingRaise>) -> Result<Revision, StorageError> {
        let revision = raised(self.point.revision, bump)?;
        let ArchivePoint { history_id, entries, .. } = self.point;
        let term = self.merged.as_ref().map_or(0, |merged| merged.slots);
        let point = ArchivePoint {
            history_id,
            entries,
            term,
            revision: self.point.revision,
            position: bump,
            ..ArchivePoint::default()
        };
        let raise = pending.as_ref().map(raise_row);
        let mut identity = point.encode_to_vec();
        identity.extend(raise.iter().flat_map(|(key, _)| key));
        self.finish_at(revision, &sha256(&identity), raise).map(|()| revision)
    }

    pub(super) fn finish_at(
        self,
        revision: Revision,
        digest: &[u8],
        raise: Option<StoredRow>,
    ) -> Result<(), StorageError> {
        let stored = self.state()?;
        let state =
            RestoredState { leases: stored.leases, alarms: Vec::new(), auth: stored.auth, digest: digest.into() };
        let mut rows = state.to_rows().map_err(unreadable)?;
        rows.extend(raise);
        rows.extend(quota_rows(&self.quotas()?));
        rows.extend(
            self.part()?.into_iter().flat_map(|it| part_rows(it.without_secret(), Revision(self.point.revision))),
        );
        self.sink.0.finish_overlaid(revision, &rows).map(drop)
    }
}

pub(super) fn raised(revision: i64, bump: u64) -> Result<Revision, StorageError> {
    // Leave room for the revisions of future writes.
    let raised = revision.checked_add_unsigned(bump).filter(|raised| *raised < i64::MAX >> 1);
    raised
        .map(Revision)
        .ok_or_else(|| StorageError::Inconsistent(format!("revision {revision} can't be raised by {bump}")))
}
