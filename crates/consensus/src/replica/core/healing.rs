//! The leader's role in replacing lost members: it decides when a successor may take a member's place, and promotes the
//! successor once it has caught up.
//!
//! The number of *spare voters* is the number of responsive, caught-up voters minus the quorum. Neither step lowers it:
//! the replacement only removes a silent voter, and the promotion only adds a caught-up one.

use std::collections::VecDeque;

use prost::Message as _;
use raft::{ProgressState, StateRole};
use tailwater_api::write::{self, command::Command};
use tailwater_model::MemberId;
use tailwater_plane::ProposeError;

use super::{Change, Pending, ReplicaCore};
use crate::reconfig_check::quorum;

/// A member may be replaced after this many election timeouts of silence.
pub(crate) const SILENT_TIMEOUTS: u64 = 2;

/// The leader's observations during its term.
#[derive(Debug, Default)]
pub(super) struct LeaderState {
    term: u64,
    /// The tick at which this member became the leader.
    since: u64,
    /// The commit index at each tick of the last election timeout, oldest first.
    commits: VecDeque<u64>,
}

/// A leader's view of the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    /// How many more voters may fail. Negative if the cell has no quorum.
    pub(crate) spare: i64,
    /// The number of ticks since the last message from each peer.
    pub(crate) silent_ticks: Vec<(MemberId, u64)>,
}

impl ReplicaCore {
    /// Promotes a successor that has caught up. Called once per tick.
    pub(super) fn heal(&mut self) {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        if self.leader_state.term != raft.term {
            self.leader_state = LeaderState { term: raft.term, since: self.ticks, commits: VecDeque::new() };
        }
        self.leader_state.commits.push_back(raft.raft_log.committed);
        if self.leader_state.commits.len() > self.config.election_ticks {
            self.leader_state.commits.pop_front();
        }
        let is_free = self.serves() && !raft.has_pending_conf() && self.changes.is_empty();
        let ready = self.successors.iter().copied().find(|id| self.is_caught_up(*id) && self.knows_cell(*id));
        if let Some(id) = ready.filter(|_| is_free && self.is_carried_without(None)) {
            let promote = Some(Command::MemberPromote(write::MemberPromote { id: id.0 }));
            let command = write::Command { command: promote, ..Default::default() }.encode_to_vec().into();
            self.queue_internal(Pending {
                proposal_id: 0,
                command,
                change: Some(Change::Promote(id)),
                ..Pending::default()
            });
        }
    }

    /// Checks that a successor may replace `old`, or join as an additional member if `old` is `None`.
    pub(super) fn check_replace(&self, old: Option<MemberId>) -> Result<(), ProposeError> {
        let silence = SILENT_TIMEOUTS * self.config.election_ticks as u64;
        if old.is_none_or(|old| self.silent_ticks(old) >= silence) && self.is_carried_without(old) {
            Ok(())
        } else {
            Err(ProposeError::UnhealthyCluster)
        }
    }

    /// Returns the cell's health, if this member is the leader.
    pub(crate) fn health(&self) -> Option<Health> {
        self.serves().then(|| {
            let fit = self.voters().filter(|id| self.is_caught_up(*id)).count();
            let others = self.members.iter().filter(|member| member.id != self.config.member_id);
            Health {
                spare: fit as i64 - quorum(self.voters().count()) as i64,
                silent_ticks: others.map(|member| (member.id, self.silent_ticks(member.id))).collect(),
            }
        })
    }

    /// Followers don't talk to each other, so silence is only measured from when this member was elected.
    fn silent_ticks(&self, id: MemberId) -> u64 {
        if id == self.config.member_id || self.leader_state.term != self.node.raft.term {
            return 0;
        }
        self.ticks - self.heard.get(&id.0).map_or(self.leader_state.since, |heard| self.leader_state.since.max(*heard))
    }

    /// Whether a member is responding, and has stored and applied everything that was committed an election timeout
    /// ago.
    fn is_caught_up(&self, id: MemberId) -> bool {
        let Some(peer) = self.node.raft.prs().get(id.0) else { return false };
        let wanted = self.leader_state.commits.front().copied().unwrap_or(0);
        self.is_active(id) && peer.state != ProgressState::Snapshot && peer.matched.min(self.applied_at(id)) >= wanted
    }

    /// Whether a member has applied the latest membership change. Until it has, it counts votes using the old
    /// membership.
    fn knows_cell(&self, id: MemberId) -> bool {
        self.applied_at(id) >= self.cell_index
    }

    /// Whether a quorum of the remaining voters is responding and has applied the current membership.
    fn is_carried_without(&self, leaving: Option<MemberId>) -> bool {
        let staying = || self.voters().filter(|id| Some(*id) != leaving);
        staying().filter(|id| self.is_active(*id) && self.knows_cell(*id)).count() >= quorum(staying().count())
    }

    fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.members.iter().filter(|member| !member.is_learner).map(|member| member.id)
    }
}
