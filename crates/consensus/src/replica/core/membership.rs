//! Membership changes: the checks that the leader runs before proposing a change, and how raft is updated once it is
//! applied.

use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};
use tailwater_api::write::command::Command;
use tailwater_model::MemberId;
use tailwater_plane::ProposeError;
use tailwater_state::machine::Cell;

use super::{Pending, ReplicaCore};
use crate::reconfig_check::{self, quorum};

/// The percentage of the leader's log that a learner must have before it can be promoted, as in etcd.
const READY_PERCENT: u64 = 90;

/// A command's change to the cell's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A member is added.
    Add {
        /// The new member's ID.
        id: MemberId,
        /// Whether the member joins as a non-voting learner.
        is_learner: bool,
    },
    /// A member leaves.
    Remove(MemberId),
    /// A learner becomes a voter.
    Promote(MemberId),
    /// A member leaves, and a learner takes its place. At most one voter changes, so this needs no joint consensus.
    Replace {
        /// The member that leaves, if any.
        old: Option<MemberId>,
        /// The learner's ID.
        id: MemberId,
    },
}

impl Change {
    /// Returns the command's change to raft's configuration, or `None` if it makes no change.
    pub(crate) fn of(command: &Command) -> Option<Self> {
        match command {
            Command::MemberAdd(add) => {
                let member = add.member.as_ref()?;
                Some(Self::Add { id: MemberId(member.id), is_learner: member.is_learner })
            }
            Command::MemberRemove(remove) => Some(Self::Remove(MemberId(remove.id))),
            Command::MemberPromote(promote) => Some(Self::Promote(MemberId(promote.id))),
            Command::MemberReplace(replace) => {
                let old = Some(MemberId(replace.old_id)).filter(|old| *old != MemberId(0));
                Some(Self::Replace { old, id: MemberId(replace.member.as_ref()?.id) })
            }
            _ => None,
        }
    }

    fn conf_change(self) -> ConfChange {
        let (change_type, id) = match self {
            Self::Add { id, is_learner: true } | Self::Replace { id, .. } => (ConfChangeType::AddLearnerNode, id),
            Self::Add { id, is_learner: false } | Self::Promote(id) => (ConfChangeType::AddNode, id),
            Self::Remove(id) => (ConfChangeType::RemoveNode, id),
        };
        conf_change(change_type, id.0)
    }
}

fn conf_change(change_type: ConfChangeType, node_id: u64) -> ConfChange {
    let mut change = ConfChange::default();
    change.set_change_type(change_type);
    change.node_id = node_id;
    change
}

impl ReplicaCore {
    /// Proposes the next membership change unless one is still pending, since raft allows only one at a time. A change
    /// that fails the leader's checks is rejected immediately. Other changes are checked again when they are applied,
    /// by the same rules on every member.
    pub(super) fn append_change(&mut self) {
        while !self.node.raft.has_pending_conf() {
            let Some(Pending { proposal_id, command, change: Some(change), .. }) = self.changes.pop_front() else {
                return;
            };
            let proposed = self.check(change).and_then(|()| {
                let proposed = self.node.propose_conf_change(command.to_vec(), change.conf_change());
                proposed.map_err(|_| ProposeError::TooManyRequests)
            });
            if let Err(error) = proposed {
                self.refused.push((proposal_id, error));
            }
        }
    }

    /// Runs the checks that depend on the leader's view of its peers, following etcd's rules.
    fn check(&self, change: Change) -> Result<(), ProposeError> {
        match change {
            Change::Promote(id) => self.check_promote(id),
            Change::Replace { old, .. } => self.check_replace(old),
            Change::Add { .. } | Change::Remove(_) if self.config.strict_reconfig_check => {
                let is_active = |id| self.is_active(id);
                reconfig_check::check(change, &self.members, is_active, is_active)
            }
            Change::Remove(id) if self.is_last_voter(id) => Err(ProposeError::NotEnoughStarted),
            Change::Add { .. } | Change::Remove(_) => Ok(()),
        }
    }

    fn is_last_voter(&self, id: MemberId) -> bool {
        let mut voters = self.members.iter().filter(|member| !member.is_learner);
        voters.next().is_some_and(|voter| voter.id == id) && voters.next().is_none()
    }

    fn check_promote(&self, id: MemberId) -> Result<(), ProposeError> {
        let progress = self.node.raft.prs();
        if let (Some(learner), Some(own)) = (progress.get(id.0), progress.get(self.config.member_id.0))
            && learner.matched.saturating_mul(100) < own.matched.saturating_mul(READY_PERCENT)
        {
            return Err(ProposeError::LearnerNotReady);
        }
        let (started, voters) = reconfig_check::started_voters(&self.members, None);
        if self.config.strict_reconfig_check && started + 1 < quorum(voters + 1) {
            Err(ProposeError::NotEnoughStarted)
        } else {
            Ok(())
        }
    }

    /// Whether this member has heard from member `id` within the last election timeout.
    pub(crate) fn is_active(&self, id: MemberId) -> bool {
        id == self.config.member_id
            || self.heard.get(&id.0).is_some_and(|at| self.ticks - at <= self.config.election_ticks as u64)
    }

    /// Whether this member is the leader, and every other member, including learners, is either `excused` or is active
    /// and satisfies `fit`.
    pub(crate) fn is_whole(&self, fit: impl Fn(MemberId) -> bool, excused: impl Fn(MemberId) -> bool) -> bool {
        let is_there = |id| id == self.config.member_id || excused(id) || self.is_active(id) && fit(id);
        self.serves() && !self.node.raft.has_pending_conf() && self.members.iter().all(|member| is_there(member.id))
    }

    /// Updates raft for the applied membership change at `index`. Must be called in log order, and before
    /// [`on_applied`](Self::on_applied) for that index or a later one.
    pub(crate) fn reconfigure(&mut self, index: u64, cell: Cell) {
        if index < self.cell_index {
            // This membership comes from an installed copy that is older than the log.
            return;
        }
        self.cell_index = index;
        self.removed = cell.removed.contains(&self.config.member_id);
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && !cell.conf_state.voters.contains(&raft.id) {
            self.step_down(&cell.conf_state);
        }
        let before = self.node.raft.prs().conf().to_conf_state();
        for change in steps(&before, &cell.conf_state) {
            let changed = self.node.apply_conf_change(&change);
            changed.expect("each step changes one voter of a cell that is not joint");
        }
        let mut after = self.node.raft.prs().conf().to_conf_state();
        after.voters.sort_unstable();
        after.learners.sort_unstable();
        assert_eq!(after, cell.conf_state, "raft and the state machine must agree on the membership");
        let store = self.node.mut_store();
        store.applied = store.applied.max(index);
        store.conf_state = cell.conf_state;
        let is_member = |id: &u64| cell.members.iter().any(|member| member.id.0 == *id);
        self.heard.retain(|id, _| is_member(id));
        self.installs.retain_members(is_member);
        self.members = cell.members;
        self.successors = cell.successors;
    }

    /// Steps down when the leader leaves the cell, handing over to the voter that is most likely to win immediately.
    fn step_down(&mut self, after: &ConfState) {
        let progress = self.node.raft.prs();
        let matched = |id: &u64| progress.get(*id).map_or(0, |peer| peer.matched);
        let successor = after.voters.iter().copied().filter(|id| self.is_active(MemberId(*id))).max_by_key(matched);
        let raft = &mut self.node.raft;
        if let Some(successor) = successor {
            raft.send_timeout_now(successor);
        }
        raft.become_follower(raft.term, raft::INVALID_ID);
    }
}

/// Returns the single-member changes that turn one configuration into another. Additions come first, so there is always
/// a voter.
fn steps(before: &ConfState, after: &ConfState) -> Vec<ConfChange> {
    let mut steps = Vec::new();
    for id in after.voters.iter().filter(|id| !before.voters.contains(id)) {
        steps.push(conf_change(ConfChangeType::AddNode, *id));
    }
    for id in after.learners.iter().filter(|id| !before.learners.contains(id)) {
        steps.push(conf_change(ConfChangeType::AddLearnerNode, *id));
    }
    for id in before.voters.iter().chain(&before.learners) {
        if !after.voters.contains(id) && !after.learners.contains(id) {
            steps.push(conf_change(ConfChangeType::RemoveNode, *id));
        }
    }
    steps
}
