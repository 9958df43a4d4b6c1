//! Members that replace themselves. Disks are lost, old disks come back, and duplicate processes (*twins*) try to
//! replace members that still exist.
//!
//! Three rules are checked in addition to the usual ones. A member is removed only if its disk was lost. A member votes
//! only after it has applied the entry that added it. Empty members never bootstrap a second cluster.

use std::collections::{BTreeMap, BTreeSet};

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tailwater_api::write::command::Command;
use tailwater_api::{tail, write};
use tailwater_consensus::first_start::{Standing, State, Word};
use tailwater_consensus::{Claim, ClaimError};
use tailwater_model::{Member as Listed, MemberId, Position, Term};
use tailwater_state::machine::FORMAT_LEVEL;

use super::{Event, World};
use crate::member::{At, SavedDisk};
use crate::operation::Ask;
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, Violation, check};

/// Interval between checks of a healing member, in microseconds.
const LOOK: u64 = 300_000;
/// How long a claim to replace a member may stay in flight after the member's lost disk comes back. By then, the claim
/// has either reached the leader's log or been dropped.
const CLAIM_LIFE: u64 = 4_000_000;
/// How long the disks are missing during an outage.
const OUTAGE: u64 = 6_000_000;

/// The scheduled steps of healing.
pub(super) enum Heal {
    /// Checks whether a member has healed. Carries the term and commit index at which it last appeared to have healed.
    Look(usize, Option<(Term, u64)>),
    /// A lost disk is mounted again.
    Return(usize, SavedDisk),
    /// An empty process with a member's name, but a different address, tries to replace that member.
    Twin(usize),
    /// The disks that were removed for the outage are put back.
    Mend(Vec<(usize, SavedDisk)>),
}

/// The healing state that the oracle tracks.
#[derive(Default)]
pub(super) struct Healing {
    /// The members that have lost their disk at some point.
    pub(super) lost: BTreeSet<MemberId>,
    /// The position at which each successor was added.
    added: BTreeMap<MemberId, Position>,
    /// The highest position that each member has applied.
    pub(super) reached: BTreeMap<MemberId, Position>,
    /// When each machine last got an old disk back.
    returned: BTreeMap<usize, u64>,
    pub(super) has_had_outage: bool,
    is_out: bool,
    pub(super) healed: u64,
}

impl World {
    /// Injects one of the faults that test healing.
    pub(super) fn disk_fault(&mut self, member: usize) {
        if self.random.chance(250) || self.config.bug == Some(Bug::NoProof) {
            // A member that is merely unresponsive must not be replaced.
            self.members[member].paused_until = self.now + 7_000_000;
            // Send several claims, because the first ones may do nothing but raise the format level.
            for step in 5..14 {
                self.schedule(step * 500_000, Event::Heal(Heal::Twin(member)));
            }
            return;
        }
        if !self.may_lose(member) {
            return;
        }
        self.crash(member, None);
        if self.members[member].begun.is_some()
            && self.random.chance(400)
            && let Ok(disk) = self.members[member].save(self.root.path())
        {
            let away = self.between(500_000, 12_000_000);
            self.schedule(away, Event::Heal(Heal::Return(member, disk)));
        }
        self.empty_disk(member);
        self.begin_healing(member);
        let away = self.between(1_000, 2_000_000);
        self.schedule(away, Event::Start(member));
    }

    /// Whether a quorum remains without this member's disk.
    fn may_lose(&self, member: usize) -> bool {
        let others = || self.members.iter().enumerate().filter(|(other, _)| *other != member).map(|(_, other)| other);
        let healing = others().filter(|other| other.is_replaced).count();
        let are_whole = others().all(|other| other.is_replaced || other.is_sure() && self.admin.has_started(other.id));
        are_whole && healing + 1 < self.members.len().div_ceil(2) && self.admin.has_started(self.members[member].id)
    }

    pub(super) fn begin_healing(&mut self, member: usize) {
        if !std::mem::replace(&mut self.members[member].is_replaced, true) {
            self.schedule(LOOK, Event::Heal(Heal::Look(member, None)));
        }
    }

    pub(super) fn heal(&mut self, step: Heal) -> Checked {
        match step {
            Heal::Look(member, before) => self.look_at_healing(member, before),
            Heal::Return(member, disk) => {
                if self.settle_by.is_none() && self.is_first_stage() && self.may_lose(member) {
                    self.healing.lost.insert(self.members[member].id);
                    self.healing.returned.insert(member, self.now);
                    self.mount(member, disk)?;
                    self.begin_healing(member);
                }
            }
            Heal::Twin(member) => {
                if let Some(leader) = self.leading() {
                    let disk = self.random.any();
                    self.claim(member, leader, disk);
                }
            }
            Heal::Mend(disks) => {
                disks.into_iter().try_for_each(|(member, disk)| self.mount(member, disk))?;
                self.healing.is_out = false;
                for member in 0..self.members.len() {
                    self.members[member].joins = false;
                    self.schedule(1, Event::Start(member));
                }
            }
        }
        Ok(())
    }

    /// Gives a machine one of its earlier disks.
    fn mount(&mut self, member: usize, disk: SavedDisk) -> Checked {
        self.trace.step(self.now, "mount", &[member as u64]);
        self.crash(member, None);
        let this = &mut self.members[member];
        this.put_back(disk).map_err(unsound)?;
        this.id = this.begun.as_ref().map_or(this.id, |begun| MemberId(begun.identity.member_id));
        self.schedule(1, Event::Start(member));
        Ok(())
    }

    /// A member is healed once it is a voter and every member that isn't healing sees it as one.
    fn look_at_healing(&mut self, member: usize, before: Option<(Term, u64)>) {
        let this = &self.members[member];
        let listed = self.admin.cell().iter().find(|listed| listed.peer_urls == this.listed.peer_urls).cloned();
        let votes = listed.as_ref().is_some_and(|listed| listed.id == this.id && !listed.is_learner);
        let may_be_claimed = self.healing.returned.get(&member).is_some_and(|at| self.now < at + CLAIM_LIFE);
        let status = |index: usize| self.members[index].running.as_ref().map(|running| running.consensus.status());
        let leader = self.leading().and_then(status).filter(|_| votes && !may_be_claimed);
        let mut counted = (0..self.members.len()).filter(|other| *other == member || !self.members[*other].is_replaced);
        let knows = |other: usize, (term, committed): (Term, u64)| {
            status(other).is_some_and(|status| status.term == term && status.applied.0 >= committed)
        };
        if leader.is_some() && before.is_some_and(|before| counted.all(|other| knows(other, before))) {
            self.members[member].is_replaced = false;
            self.healing.healed += 1;
            return;
        }
        if let Some(learner) = listed.filter(|listed| listed.is_learner && self.config.bug == Some(Bug::PromoteEarly)) {
            self.boast(learner.id);
        }
        self.schedule(LOOK, Event::Heal(Heal::Look(member, leader.map(|leader| (leader.term, leader.committed)))));
    }

    /// Planted bug: tells the leader that a learner has caught up.
    fn boast(&mut self, learner: MemberId) {
        let Some(leader) = self.leading().and_then(|leader| self.members[leader].running.as_ref()) else { return };
        let status = leader.consensus.status();
        for kind in [MessageType::MsgAppendResponse, MessageType::MsgHeartbeatResponse] {
            let from = learner.0;
            let to = status.leader.0;
            let term = status.term.0;
            let mut message = Message { from, to, term, index: status.committed, ..Default::default() };
            message.reject_hint = status.committed;
            message.set_msg_type(kind);
            leader.consensus.receive(&message.write_to_bytes().expect("a message can be encoded"));
        }
    }

    /// Sends a claim to replace `member` with the empty disk `disk`.
    pub(super) fn claim(&mut self, member: usize, leader: usize, disk: u64) {
        self.trace.step(self.now, "claim", &[member as u64, leader as u64]);
        let listed = Listed { id: MemberId(disk), ..self.members[member].listed.clone() };
        let name = listed.name.clone();
        let founders = Vec::new();
        let own = Standing { name, disk, cluster_id: 1, state: State::Empty, founders };
        let answer = match self.word(leader, &listed.peer_urls) {
            _ if self.config.bug == Some(Bug::NoProof) => Ok(own),
            Word::Waiting(standing) => Ok(standing),
            Word::Running(_) => Ok(Standing { state: State::Member { is_caught_up: true }, ..own }),
            Word::Silent(reason) => Err(reason),
        };
        let ask = if self.config.bug == Some(Bug::AddVoterFirst) {
            let voter = tail::Member { id: disk, peer_urls: vec![format!("http://{disk}")], ..Default::default() };
            Ask::Propose(Command::MemberAdd(write::MemberAdd { member: Some(voter), learners_max: 0 }))
        } else {
            Ask::Claim(Box::new((Claim { member: listed, format_level: FORMAT_LEVEL }, answer)))
        };
        let number = self.admin.next_request();
        self.request(At { member, run: self.members[member].run }, leader, number, ask);
    }

    /// Handles the leader's answer to a claim.
    pub(super) fn claimed(&mut self, member: usize, disk: MemberId, answer: &Result<(), ClaimError>) {
        self.trace.say(self.now, || format!("the claim of member {member}: {answer:?}"));
        let drawn = self.random.any();
        let this = &mut self.members[member];
        if let Some(asking) = &mut this.asking
            && this.told.disk == disk.0
            && matches!(answer, Err(ClaimError::Removed))
        {
            this.told.disk = drawn;
            asking.core.on_written(this.told.clone());
        }
        if answer.is_ok() && self.config.bug == Some(Bug::PromoteEarly) {
            this.paused_until = self.now + 4_000_000;
        }
    }

    /// Checks a member list that no member has reported before.
    pub(super) fn check_change(&mut self, at: Position, after: &[Listed]) -> Checked {
        let before = self.admin.cell();
        for old in before.iter().filter(|old| after.iter().all(|member| member.id != old.id)) {
            let was_lost = self.healing.lost.contains(&old.id) || self.index_of(old.id).is_none();
            check(was_lost, Guarantee::Healing, || {
                format!("{} was removed, although it still has its disk", old.name)
            })?;
        }
        for member in after.iter().filter(|new| !before.iter().any(|old| old.id == new.id && !old.is_learner)) {
            let added = *self.healing.added.entry(member.id).or_insert(at);
            let reached = self.healing.reached.get(&member.id).copied().unwrap_or_default();
            check(member.is_learner || reached >= added, Guarantee::Healing, || {
                format!("member {:x} votes at position {reached}, but was added at {added}", member.id.0)
            })?;
        }
        Ok(())
    }

    /// Called once the world has settled. Removes a majority of the disks, or all of them, for a while. Returns `true`
    /// if it starts the outage.
    pub(super) fn begin_outage(&mut self) -> Checked<bool> {
        if !self.plan.loses_disks || std::mem::replace(&mut self.healing.has_had_outage, true) {
            return Ok(false);
        }
        let takes_all = match self.config.bug {
            Some(bug) => bug == Bug::StateStaysNew,
            None => self.random.chance(500),
        };
        let count = self.members.len();
        self.trace.step(self.now, "outage", &[u64::from(takes_all)]);
        self.queue.retain(|scheduled| !matches!(scheduled.0.event, Event::Start(_)));
        for member in 0..count {
            self.crash(member, None);
        }
        let mut disks = Vec::new();
        for member in 0..if takes_all { count } else { count / 2 + 1 } {
            let this = &mut self.members[member];
            disks.push((member, this.save(self.root.path()).map_err(unsound)?));
            this.empty();
            // If all members have empty disks, only their flags can tell them that the cluster already existed.
            this.joins = takes_all && self.config.bug.is_none();
            self.schedule(1000, Event::Start(member));
        }
        self.healing.is_out = true;
        self.schedule(OUTAGE, Event::Heal(Heal::Mend(disks)));
        self.go_on(10, OUTAGE + 2_000_000);
        Ok(true)
    }

    /// Checks that a member is allowed to start raft.
    pub(super) fn check_beginning(&self, member: usize) -> Checked {
        check(!self.healing.is_out, Guarantee::Healing, || format!("member {member} founded a second cluster"))
    }
}

fn unsound(error: std::io::Error) -> Violation {
    Violation { guarantee: Guarantee::Sound, what: format!("a disk can't be copied: {error}") }
}
