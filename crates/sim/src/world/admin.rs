//! A simulated administrator that adds, promotes and removes members, one step at a time.

use tailwater_api::write::command::Command;
use tailwater_api::{etcdserverpb as pb, tail, write};
use tailwater_model::{Member as Listed, MemberId, Position};

use super::{Event, World};
use crate::member::{At, Member, listed};
use crate::operation::{Ask, Reply};
use crate::violation::{Checked, Guarantee, broken};

/// The administrator's first request ID, which is higher than any client's.
pub(super) const ADMIN: u64 = 1 << 40;
/// Maximum number of members in a world, including removed ones.
const MEMBERS_MAX: usize = 14;
/// Number of commands sent while the second-to-last voter is being removed.
const BURST: usize = 50;
/// Maximum number of voters.
const VOTERS_MAX: usize = 5;

/// The administrator's view of the cell.
pub(super) struct Admin {
    requests: u64,
    /// The highest member ID assigned so far.
    newest_id: u64,
    changes: u64,
    cell: Vec<Listed>,
    at: Position,
    /// The target number of voters.
    aim: usize,
    shrunk: u64,
}

impl Admin {
    pub(super) fn new(members: usize) -> Self {
        let cell = (1..=members as u64).map(listed).collect();
        Self { requests: ADMIN, newest_id: members as u64, changes: 0, cell, at: Position(0), aim: members, shrunk: 0 }
    }

    /// Returns the most recently observed member list.
    pub(super) fn cell(&self) -> &[Listed] {
        &self.cell
    }

    /// Resets the member list's position and clears its client URLs. Called when the members start a new history.
    pub(super) fn begin_anew(&mut self) {
        self.at = Position(0);
        for member in &mut self.cell {
            member.client_urls.clear();
        }
    }

    /// Returns a new request ID.
    pub(super) fn next_request(&mut self) -> u64 {
        self.requests += 1;
        self.requests
    }

    /// Returns an unused member ID.
    pub(super) fn new_id(&mut self) -> MemberId {
        self.newest_id += 1;
        MemberId(self.newest_id)
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns how many times the cell shrank to one voter.
    pub(super) fn shrunk(&self) -> u64 {
        self.shrunk
    }

    fn voters(&self) -> usize {
        self.cell.iter().filter(|member| !member.is_learner).count()
    }

    /// Whether a member is in the cell.
    pub(super) fn has(&self, id: MemberId) -> bool {
        self.cell.iter().any(|member| member.id == id)
    }

    /// Whether a member is known to have run, or is no longer in the member list.
    pub(super) fn has_started(&self, id: MemberId) -> bool {
        self.cell.iter().all(|member| member.id != id || !member.client_urls.is_empty())
    }

    /// Whether a member list at this position is newer than any seen so far.
    pub(super) fn is_news(&self, at: Position) -> bool {
        at > self.at
    }

    /// Records a member list seen in a member's tail.
    pub(super) fn cell_is(&mut self, at: Position, members: &[Listed]) {
        if self.is_news(at) {
            let before = self.voters();
            let kinds = |cell: &[Listed]| cell.iter().map(|member| (member.id, member.is_learner)).collect::<Vec<_>>();
            self.changes += u64::from(kinds(&self.cell) != kinds(members));
            self.at = at;
            self.cell = members.to_vec();
            self.shrunk += u64::from(before > 1 && self.voters() == 1);
        }
    }
}

impl World {
    /// Whether a member was removed, even if it doesn't know that yet.
    pub(super) fn has_left(&self, member: usize) -> bool {
        !self.admin.has(self.members[member].id)
    }

    pub(super) fn administer(&mut self) -> Checked {
        let Some((low, high)) = self.plan.admin_gap else { return Ok(()) };
        if self.settle_by.is_some() || !self.is_first_stage() {
            return Ok(());
        }
        let gap = self.between(low, high);
        self.schedule(gap, Event::Admin);
        self.start_listed();
        let Some(command) = self.choose_change() else { return Ok(()) };
        self.administer_by(command)
    }

    /// Sends a membership change through a random running member.
    pub(super) fn administer_by(&mut self, command: Command) -> Checked {
        let alive: Vec<usize> =
            (0..self.members.len()).filter(|member| self.members[*member].running.is_some()).collect();
        if alive.is_empty() {
            return Ok(());
        }
        let member = alive[self.random.index(alive.len())];
        let gateway = At { member, run: self.members[member].run };
        let number = self.admin.next_request();
        self.trace.step(self.now, "admin", &[member as u64, number]);
        self.trace.say(self.now, || format!("{command:?}"));
        if self.admin.voters() == 2 && matches!(command, Command::MemberRemove(_)) {
            self.burst(gateway);
        }
        self.send_request(gateway, number, Ask::Propose(command))
    }

    /// Sends a burst of no-op commands while the cell shrinks to one voter, so that this voter always has log entries
    /// to sync.
    fn burst(&mut self, gateway: At) {
        let Some(to) = self.leading() else { return };
        for _ in 0..BURST {
            let delay = self.between(0, 30_000);
            let operation = self.admin.next_request();
            let nothing = Command::LeaseRevoke(pb::LeaseRevokeRequest { id: i64::MAX });
            self.schedule(delay, Event::Request { gateway, to, operation, ask: Box::new(Ask::Propose(nothing)) });
        }
    }

    fn choose_change(&mut self) -> Option<Command> {
        let voters = self.admin.voters();
        if voters == self.admin.aim {
            // Favor a single voter, which exposes the most bugs.
            self.admin.aim = if self.random.chance(400) { 1 } else { 1 + self.random.index(VOTERS_MAX) };
        }
        let learner = self.admin.cell.iter().find(|member| member.is_learner).map(|member| member.id);
        if let Some(learner) = learner
            && self.random.chance(if voters > self.admin.aim { 200 } else { 800 })
        {
            return Some(Command::MemberPromote(write::MemberPromote { id: learner.0 }));
        }
        let full = voters >= VOTERS_MAX || self.members.len() >= MEMBERS_MAX;
        // Occasionally move away from the target, so that members also get replaced.
        let shrinks = (voters > self.admin.aim) != self.random.chance(200);
        if shrinks && voters > 1 {
            let all = &self.admin.cell;
            let any = all[self.random.index(all.len())].id;
            let id = self.leading().filter(|_| self.random.chance(500)).map_or(any, |leader| self.members[leader].id);
            return Some(Command::MemberRemove(write::MemberRemove { id: id.0 }));
        }
        if full {
            return None;
        }
        let id = self.admin.new_id().0;
        let Listed { name, peer_urls, .. } = listed(id);
        let is_learner = self.random.chance(700);
        let member = tail::Member { id, name, peer_urls, client_urls: Vec::new(), is_learner };
        Some(Command::MemberAdd(write::MemberAdd { member: Some(member), ..Default::default() }))
    }

    /// Sometimes hangs the disk of the only remaining voter, which can elect itself whether or not its log is synced.
    pub(super) fn hang_when_alone(&mut self, member: usize, cell: &[Listed]) {
        let mut voters = cell.iter().filter(|listed| !listed.is_learner);
        let is_alone =
            voters.next().is_some_and(|voter| voter.id == self.members[member].id) && voters.next().is_none();
        if is_alone && self.settle_by.is_none() && self.leading() != Some(member) && self.random.chance(700) {
            self.hang_disk(member);
        }
    }

    /// Starts members that are in the member list but have never run. A member that reuses a removed member's address
    /// takes over its machine, with an empty disk.
    pub(super) fn start_listed(&mut self) {
        for member in self.admin.cell.clone() {
            let is_there = |known: &Member| known.id == member.id || known.listed.peer_urls == member.peer_urls;
            if let Some(index) = self.members.iter().position(is_there) {
                let known = &mut self.members[index];
                if known.gone && known.id != member.id {
                    known.gone = false;
                    known.id = member.id;
                    self.empty_disk(index);
                    self.schedule(1, Event::Start(index));
                }
                continue;
            }
            // Vary the member's flags, because it must join the cell however they are set.
            let index = self.members.len();
            let joins = member.id.0.is_multiple_of(2);
            self.members.push(Member::new(index, self.root.path(), member, joins));
            self.network.grow();
            self.schedule(1, Event::Start(index));
        }
    }

    pub(super) fn administered(&mut self, number: u64, reply: &Reply) -> Checked {
        self.trace.step(self.now, "administered", &[number]);
        self.trace.say(self.now, || format!("{reply:?}"));
        Ok(())
    }

    /// Handles a member that stops because it was removed.
    pub(super) fn left(&mut self, member: usize) -> Checked {
        let id = self.members[member].id;
        if self.admin.has(id) {
            return broken(
                Guarantee::Sound,
                format!("member {member} says that it was removed, but the cell still lists it"),
            );
        }
        self.trace.step(self.now, "left", &[member as u64]);
        self.crash(member, None);
        if self.members[member].is_replaced || self.plan.heals {
            // The replacement starts with an empty disk.
            self.empty_disk(member);
            self.schedule(1000, Event::Start(member));
        } else {
            self.members[member].gone = true;
        }
        Ok(())
    }
}
