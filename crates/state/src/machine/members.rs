//! Replicated state about the cell: bootstrap, members, the raft configuration derived from them, and the cluster
//! version.
//!
//! Invariants: after bootstrap, `conf_state` lists exactly the members, with voters and learners in separate sorted
//! lists; no ID is both a member and removed; every successor is a learner.

use raft::eraftpb::ConfState;
use tailwater_api::{tail, write};
use tailwater_model::{Fact, HistoryId, Member, MemberId, Revision, StorageError};

use super::level::{HEALING_LEVEL, LEARNERS_LEVEL, MIRROR_LEVEL};
use super::{Machine, MachineError, encode};
use crate::{Answer, ApplyError};

/// The cell's membership at one position, for raft and the transport.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell {
    /// The raft configuration.
    pub conf_state: ConfState,
    /// The members, sorted by ID; empty before bootstrap.
    pub members: Vec<Member>,
    /// Sorted IDs of removed members. They are never reused.
    pub removed: Vec<MemberId>,
    /// Sorted IDs of the learners that the leader promotes automatically.
    pub successors: Vec<MemberId>,
}

impl Machine {
    /// Sets the history ID, the cluster ID and the initial members. A second bootstrap command is ignored, since two
    /// leaders may each have proposed one.
    pub(super) fn bootstrap(&mut self, request: write::Bootstrap) -> Result<Answer, MachineError> {
        if self.bootstrapped() || request.history_id == 0 {
            return Ok(Answer::Done);
        }
        if request.restored != self.restored {
            let reason =
                "this member was restored from another backup than the others: restore all members from the same file";
            return Err(StorageError::Inconsistent(reason.into()).into());
        }
        self.state.history = HistoryId(request.history_id);
        // A restored store is already at a later revision.
        self.state.revision = self.state.revision.max(Revision(1));
        self.cluster_id = request.cluster_id;
        self.store(encode::CLUSTER_ID.to_vec(), Some(encode::number(request.cluster_id)));
        for member in request.members.into_iter().map(member) {
            self.put_member(member);
        }
        self.members_changed();
        self.begin_at(Revision(request.revision))?;
        if !request.source_urls.is_empty() {
            for level in self.level() + 1..=MIRROR_LEVEL {
                self.raise_level(&write::RaiseLevel { level })?;
            }
            self.begin_mirror(request.source_urls);
        }
        Ok(Answer::Done)
    }

    /// Shrinks the cell to a single member and starts a new history.
    pub(super) fn force_new_cluster(&mut self, request: &write::ForceNewCluster) -> Result<Answer, MachineError> {
        let survivor = MemberId(request.member_id);
        if !self.members.contains_key(&survivor) || request.history_id == 0 {
            return Ok(Answer::Done);
        }
        self.state.history = HistoryId(request.history_id);
        self.revisions_reused = true;
        let others: Vec<_> = self.members.keys().copied().filter(|id| *id != survivor).collect();
        for id in others {
            self.drop_member(id);
        }
        let survivor = Member { is_learner: false, ..self.members[&survivor].clone() };
        self.put_member(survivor);
        self.detach_if_forced();
        self.members_changed();
        self.begin_at(Revision(request.revision))?;
        Ok(Answer::Done)
    }

    /// Updates a member's name and client URLs. Has no effect on a removed member.
    pub(super) fn publish_member(&mut self, request: write::PublishMember) -> Answer {
        let Some(published) = request.member.map(member) else { return Answer::Done };
        let Some(known) = self.members.get(&published.id) else { return Answer::Done };
        let mut changed = known.clone();
        changed.name = published.name;
        changed.client_urls = published.client_urls;
        if changed != *known {
            self.put_member(changed);
            self.members_changed();
        }
        Answer::Done
    }

    /// Adds a member. As with the other membership changes, the checks run in the same order as in etcd.
    pub(super) fn member_add(&mut self, request: write::MemberAdd) -> Result<Answer, ApplyError> {
        let member = request.member.map(member).ok_or(ApplyError::MemberNotFound)?;
        self.check_unused(member.id)?;
        self.check_peer_urls(member.id, &member.peer_urls)?;
        let learners = self.members.values().filter(|known| known.is_learner).count();
        let learners_max = if self.level() < LEARNERS_LEVEL { 1 } else { request.learners_max.max(1) };
        if member.is_learner && learners >= learners_max as usize {
            return Err(ApplyError::TooManyLearners);
        }
        self.put_member(member);
        Ok(self.changed_members())
    }

    pub(super) fn member_remove(&mut self, request: &write::MemberRemove) -> Result<Answer, ApplyError> {
        let id = MemberId(request.id);
        self.removable(id)?;
        self.drop_member(id);
        Ok(self.changed_members())
    }

    /// Removes a member, if the request names one, and adds its successor as a learner. Successors don't count against
    /// the learner limit.
    pub(super) fn member_replace(&mut self, request: write::MemberReplace) -> Result<Answer, ApplyError> {
        let new = request.member.map(member).filter(|_| self.level() >= HEALING_LEVEL);
        let new = Member { is_learner: true, ..new.ok_or(ApplyError::MemberNotFound)? };
        self.check_unused(new.id)?;
        let old = MemberId(request.old_id);
        let votes = old == MemberId(0) || !self.removable(old)?.is_learner || self.successors.contains(&old);
        self.check_peer_urls(old, &new.peer_urls)?;
        if old != MemberId(0) {
            self.drop_member(old);
        }
        if votes {
            self.successors.insert(new.id);
            self.store(encode::successor_key(new.id), Some(vec![encode::FORMAT]));
        }
        self.put_member(new);
        Ok(self.changed_members())
    }

    fn check_unused(&self, id: MemberId) -> Result<(), ApplyError> {
        if self.removed.contains(&id) || id == MemberId(0) {
            return Err(ApplyError::MemberNotFound);
        }
        if self.members.contains_key(&id) { Err(ApplyError::MemberExists) } else { Ok(()) }
    }

    fn removable(&self, id: MemberId) -> Result<&Member, ApplyError> {
        let member = self.members.get(&id).ok_or(ApplyError::MemberNotFound)?;
        // A cell without voters could never commit again. Don't rely on the leader's checks alone to prevent that.
        let voters = self.members.values().filter(|known| !known.is_learner).count();
        if !member.is_learner && voters == 1 { Err(ApplyError::MemberNotFound) } else { Ok(member) }
    }

    pub(super) fn member_promote(&mut self, request: &write::MemberPromote) -> Result<Answer, ApplyError> {
        let known = self.members.get(&MemberId(request.id)).ok_or(ApplyError::MemberNotFound)?;
        if !known.is_learner {
            return Err(ApplyError::NotLearner);
        }
        let promoted = Member { is_learner: false, ..known.clone() };
        self.put_member(promoted);
        Ok(self.changed_members())
    }

    pub(super) fn member_update(&mut self, request: write::MemberUpdate) -> Result<Answer, ApplyError> {
        let known = self.members.get(&MemberId(request.id)).ok_or(ApplyError::MemberNotFound)?;
        self.check_peer_urls(known.id, &request.peer_urls)?;
        let updated = Member { peer_urls: request.peer_urls, ..known.clone() };
        self.put_member(updated);
        Ok(self.changed_members())
    }

    fn check_peer_urls(&self, owner: MemberId, urls: &[String]) -> Result<(), ApplyError> {
        let taken = |url| self.members.values().any(|known| known.id != owner && known.peer_urls.contains(url));
        if urls.iter().any(taken) { Err(ApplyError::PeerUrlExists) } else { Ok(()) }
    }

    pub(super) fn set_cluster_version(&mut self, request: write::SetClusterVersion) -> Answer {
        if self.cluster_version != request.version {
            self.cluster_version = request.version;
            self.store(encode::CLUSTER_VERSION.to_vec(), Some(encode::text(&self.cluster_version)));
            self.output.facts.push(Fact::ClusterVersion(self.cluster_version.clone()));
            if self.cluster_version == self.downgrade {
                // The downgrade is complete.
                self.set_downgrade(String::new());
            }
        }
        Answer::Done
    }

    /// Sets the downgrade target. An empty target means that no downgrade is in progress.
    pub(super) fn set_downgrade(&mut self, target: String) -> Answer {
        if self.downgrade != target {
            let stored = (!target.is_empty()).then(|| encode::text(&target));
            self.store(encode::DOWNGRADE.to_vec(), stored);
            self.output.facts.push(Fact::Downgrade(target.clone()));
            self.downgrade = target;
        }
        Answer::Done
    }

    /// Returns the current membership.
    pub fn cell(&self) -> Cell {
        Cell {
            conf_state: self.conf_state.clone(),
            members: self.members.values().cloned().collect(),
            removed: self.removed.iter().copied().collect(),
            successors: self.successors.iter().copied().collect(),
        }
    }

    fn put_member(&mut self, member: Member) {
        self.store(encode::member_key(member.id), Some(encode::member(&member)));
        self.members.insert(member.id, member);
    }

    /// Removes a member and records its ID, so that the ID is never reused.
    fn drop_member(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.store(encode::member_key(id), None);
        self.removed.insert(id);
        self.store(encode::removed_key(id), Some(vec![encode::FORMAT]));
    }

    fn changed_members(&mut self) -> Answer {
        self.members_changed();
        Answer::Members(self.members.values().cloned().collect())
    }

    fn members_changed(&mut self) {
        let has_arrived = |id: &MemberId| self.members.get(id).is_none_or(|member| !member.is_learner);
        for id in self.successors.iter().copied().filter(has_arrived).collect::<Vec<_>>() {
            self.successors.remove(&id);
            self.store(encode::successor_key(id), None);
        }
        let members: Vec<_> = self.members.values().cloned().collect();
        self.conf_state = conf_state_of(&members);
        self.store(encode::CONF_STATE.to_vec(), Some(encode::conf_state(&self.conf_state)));
        self.output.facts.push(Fact::Members(members));
        self.output.cell_changed = true;
    }
}

/// Returns the raft configuration for these members.
pub fn conf_state_of(members: &[Member]) -> ConfState {
    let ids = |learner: bool| {
        let mut ids: Vec<_> = members.iter().filter(|m| m.is_learner == learner).map(|m| m.id.0).collect();
        ids.sort_unstable();
        ids
    };
    ConfState { voters: ids(false), learners: ids(true), ..Default::default() }
}

pub(super) fn member(member: tail::Member) -> Member {
    Member {
        id: MemberId(member.id),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        is_learner: member.is_learner,
    }
}

/// Converts a member to the message used in commands.
pub fn member_message(member: &Member) -> tail::Member {
    tail::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}
