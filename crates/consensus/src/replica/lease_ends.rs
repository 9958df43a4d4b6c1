//! Reports expired and revoked leases, with their keys. Those keys don't appear in any request, so an audit log would
//! otherwise miss them.
//!
//! An entry is reported only by the process that appended it as leader, so a lease is never reported by two members, or
//! reported again when the raft log is replayed after a restart.

use tailwater_api::write::{Caller, command::Command};
use tailwater_state::machine::EndedLease;

use crate::Consensus;

pub(crate) type Listener = Box<dyn Fn(&EndedLease, &LeaseEnd) + Send + Sync>;

/// Why a lease ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseEnd {
    /// The lease wasn't renewed in time.
    Expired,
    /// The named user revoked the lease. The name is empty if auth is disabled.
    Revoked(String),
    /// The lease ended in the home cell, or in the etcd cluster that this cell mirrors.
    Elsewhere,
}

impl LeaseEnd {
    /// Returns the cause to report for any lease that this command ends.
    pub(super) fn of(command: Option<&Command>, caller: Option<&Caller>) -> Self {
        match command {
            Some(Command::LeaseExpire(_)) => Self::Expired,
            Some(Command::LeaseRevoke(_)) => Self::Revoked(caller.map(|it| it.user.clone()).unwrap_or_default()),
            _ => Self::Elsewhere,
        }
    }
}

impl Consensus {
    /// Makes the apply thread call `listener` for each lease that this member ends as leader. `listener` must not
    /// block. Only the first listener is kept.
    pub fn on_lease_end(&self, listener: impl Fn(&EndedLease, &LeaseEnd) + Send + Sync + 'static) {
        self.shared.lease_ends.get_or_init(|| Box::new(listener));
    }
}
