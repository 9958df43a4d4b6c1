//! Begins the history of a restored or forced cluster above the old one, so that no revision means two things.
//!
//! The command that begins the history carries the revision. So all members agree on it, and no client is served before.

use tailwater_api::{etcdserverpb as pb, write};
use tailwater_model::Revision;

use super::{CELLS_LEVEL, Machine, MachineError, encode};
use crate::revision_clock::{PendingRaise, forced_revision};

impl Machine {
    /// The raise that this member's restore has left to the first leader. `None` after the bootstrap.
    pub fn pending_raise(&self) -> Option<PendingRaise> {
        self.pending_raise
    }

    /// Returns the revision at which this member begins if it is forced to continue alone at this time. Returns `None`
    /// for a mirror, whose revisions are etcd's, and for one of several cells, which a repair raises.
    pub fn forced_revision(&self, now_ms: u64) -> Option<Revision> {
        let stands_alone = self.is_home() && self.table().is_none_or(|table| !table.has_several());
        (stands_alone && !self.mirror().involves_etcd()).then(|| forced_revision(self.state.revision, now_ms))
    }

    /// Raises the revision and compacts there, unless `revision` has been reached.
    pub(super) fn begin_at(&mut self, revision: Revision) -> Result<(), MachineError> {
        if self.pending_raise.take().is_some() {
            self.store(encode::PENDING_RAISE.to_vec(), None);
        }
        if revision <= self.state.revision {
            return Ok(());
        }
        for level in self.level() + 1..=CELLS_LEVEL {
            self.raise_level(&write::RaiseLevel { level })?;
        }
        self.state.revision = revision;
        // Keys have changed without events, so no quiet watch may resume from below.
        self.revisions_reused = true;
        self.compact(pb::CompactionRequest { revision: revision.0, physical: false }).map(drop)
    }
}
