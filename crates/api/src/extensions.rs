//! Helper methods on generated messages, used by several crates.

use crate::mirror::{Phase, State};
use crate::mvccpb::Event;

impl Event {
    /// The revision of the change; 0 if the event is malformed.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.kv.as_ref().map_or(0, |kv| kv.mod_revision)
    }
}

impl State {
    /// Whether the cell applies its clients' writes itself.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        matches!(self.phase(), Phase::None | Phase::Moved | Phase::Finished)
    }

    /// Whether the cell replays its source's revisions.
    #[must_use]
    pub fn follows(&self) -> bool {
        matches!(self.phase(), Phase::Following | Phase::Closing)
    }

    /// Whether writes may still be switched from the cell to etcd, or from etcd to the cell.
    #[must_use]
    pub fn involves_etcd(&self) -> bool {
        !matches!(self.phase(), Phase::None | Phase::Finished)
    }

    /// Whether the cell is a mirror that has no data yet. Its empty store must not be mistaken for the source's data.
    #[must_use]
    pub fn awaits_first_copy(&self) -> bool {
        self.phase() == Phase::Copying && self.source_cluster_id == 0
    }
}

impl crate::tenants::Amounts {
    /// Returns each amount together with its name in flags, metrics and logs.
    #[must_use]
    pub fn named(self) -> [(&'static str, Option<u64>); 5] {
        let Self { bytes, keys, history_bytes, leases, watches } = self;
        [("bytes", bytes), ("keys", keys), ("history-bytes", history_bytes), ("leases", leases), ("watches", watches)]
    }
}

impl crate::tenants::QuotasRequest {
    /// The quota being set or removed.
    #[must_use]
    pub fn changed(&self) -> Option<&crate::tenants::Quota> {
        use crate::tenants::quotas_request::Change;
        self.change.as_ref().map(|(Change::Set(quota) | Change::Remove(quota))| quota)
    }
}

impl crate::cells::Table {
    /// A version that orders a cluster's tables of cells. It increases whenever a cell is added, replaced or removed,
    /// and with each step of a move.
    #[must_use]
    pub fn generation(&self) -> (u64, i64, usize) {
        (self.epoch, self.version, self.changes())
    }

    /// The number of cells plus the steps of all moves. It rises whenever keys get another owner, except in a repair.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.cells.len().saturating_add(usize::try_from(self.step).unwrap_or(usize::MAX))
    }

    /// Returns the table without any trace of moves. A restored cell doesn't need them, because it has no history and
    /// only its own keys.
    #[must_use]
    pub fn without_moves(self) -> Self {
        Self { step: 0, moving: None, last_move: None, moved: Vec::new(), ..self }
    }
}

impl crate::cells::Detached {
    /// The error with which a detached cell rejects calls. It explains how to fix the problem.
    #[must_use]
    pub fn refusal(self) -> Option<&'static str> {
        macro_rules! because {
            ($reason:literal) => {
                Some(concat!("tailwater: a cell is detached and serves no keys, because it ", $reason))
            };
        }
        match self {
            Self::Attached => None,
            Self::Emptied => because!(
                "was emptied or restored alone; restore it with --cell NAME and run `tailwater cells replace`, or \
                 make it a separate cluster with `tailwater cells leave`"
            ),
            Self::Restored => because!(
                "was restored from a backup; run `tailwater cells replace`, or `tailwater cells assemble` if all \
                 cells were restored"
            ),
            Self::RolledBack => because!(
                "was rolled back or forced to be a new cluster, and may lack writes; start it on its newest disks, or \
                 accept the loss with `tailwater cells replace`"
            ),
            Self::Replaced => because!(
                "was replaced or removed; stop these members, and start those that took their place if they are down. \
                 To read its keys instead, run `tailwater cells leave`"
            ),
            Self::Removed => because!(
                "was stopped by `tailwater cells remove`; repeat that if it was interrupted. `tailwater cells leave` \
                 makes it a separate cluster"
            ),
        }
    }
}
