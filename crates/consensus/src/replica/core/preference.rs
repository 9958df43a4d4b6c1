//! Prefers voters with a shorter election timeout as leaders.
//!
//! Operators give a distant member a longer timeout, so that the others campaign first. Early elections and handovers
//! wait for no timeout, so they compare the timeouts instead.

use std::cmp::Reverse;
use std::time::Duration;

use tailwater_model::MemberId;

use super::ReplicaCore;

impl ReplicaCore {
    /// Records the election timeout of each voter, including this member.
    pub(crate) fn set_election_timeouts(&mut self, timeout_of: impl Fn(MemberId) -> Duration) {
        let voters = &self.node.store().conf_state.voters;
        self.election_timeouts = voters.iter().map(|id| (*id, timeout_of(MemberId(*id)))).collect();
    }

    /// Returns a rank that is higher for a voter that should rather lead.
    pub(super) fn preference(&self, id: u64) -> Option<Reverse<Duration>> {
        self.election_timeouts.get(&id).copied().map(Reverse)
    }

    /// Whether another voter should rather succeed `leader` than this member.
    pub(super) fn has_preferred_successor(&self, leader: MemberId) -> bool {
        let Some(own) = self.election_timeouts.get(&self.config.member_id.0) else { return false };
        self.election_timeouts.iter().any(|(id, timeout)| *id != leader.0 && timeout < own)
    }
}
