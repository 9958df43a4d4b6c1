//! Injects and clears faults.

use tailwater_model::MemberId;

use super::{Event, World};
use crate::member::{At, Thread};
use crate::node::Place;
use crate::operation::Ask;
use crate::plan::Bug;

/// An action that ends a fault.
pub(super) enum Lift {
    /// Restores these links.
    Links(Vec<(usize, usize)>),
}

impl World {
    /// Injects one fault and schedules the next.
    pub(super) fn fault(&mut self) {
        let Some((low, high)) = self.plan.fault_gap else { return };
        if self.settle_by.is_some() || !self.is_first_stage() {
            return;
        }
        let gap = self.between(low, high);
        self.schedule(gap, Event::Fault);
        if self.setback.is_delicate() {
            return;
        }
        self.faults += 1;
        if self.plan.bad_links && self.random.chance(120) {
            let lasts = self.between(500_000, 10_000_000);
            return self.spoil_link(lasts);
        }
        if !self.nodes.is_empty() && self.random.chance(300) {
            return self.node_fault();
        }
        let member = self.random.index(self.members.len());
        if self.plan.loses_disks && self.random.chance(300) {
            return self.disk_fault(member);
        }
        if self.plan.setbacks && self.random.chance(350) {
            return self.begin_setback(member);
        }
        if self.plan.setbacks && self.random.chance(50) {
            return self.swap_disks(member);
        }
        match self.random.index(20) {
            _ if self.config.bug == Some(Bug::RoleCopyConfirms) => self.move_leader_unnoticed(member),
            _ if self.config.bug.is_some_and(Bug::is_of_reads) => self.cut_some(),
            0..5 => self.cut_some(),
            5..10 => self.crash_some(member),
            10 if self.random.chance(300) => {
                // Crash all members at once, as in a power outage.
                for member in 0..self.members.len() {
                    self.crash_some(member);
                }
            }
            10..13 => {
                let end = self.now + self.between(50_000, 4_000_000);
                self.trace.step(self.now, "pause", &[member as u64, end]);
                self.members[member].paused_until = end;
            }
            13 => self.hang_disk(member),
            14 => {
                let lasts = self.between(200_000, 5_000_000);
                let sync = [250_000, 250_000, 3_000_000][self.random.index(3)];
                self.slow_disk(member, lasts, sync);
            }
            15 => {
                let more = self.between(1, 40);
                let disk = &self.members[member].disk;
                self.trace.step(self.now, "failing disk", &[member as u64, more]);
                disk.fail_after(Some(disk.writes() + more));
            }
            16 => self.move_leader(member),
            17 if self.config.bug.is_none() => self.end_streams_of(self.leading().unwrap_or(member)),
            18 if self.config.bug.is_none() && self.random.chance(500) => self.move_leader_unnoticed(member),
            _ => self.flush(member),
        }
    }

    /// Tells most of the other members that the streams of `member` have ended. It may be alive.
    fn end_streams_of(&mut self, member: usize) {
        for other in (0..self.members.len()).filter(|other| *other != member) {
            if self.random.chance(800) {
                let at = At { member: other, run: self.members[other].run };
                let delay = self.between(1_000, 110_000);
                self.schedule(delay, Event::Disconnected(at, self.members[member].id));
            }
        }
    }

    pub(super) fn report_disconnected(&mut self, at: At, other: MemberId) {
        let Some(running) = self.running(at) else { return };
        running.consensus.report_disconnected(other);
        self.trace.step(self.now, "disconnected", &[at.member as u64, other.0]);
        self.wake_soon(at, Thread::Replica);
    }

    /// Slows a disk for `lasts` microseconds, during which each sync takes up to `sync` microseconds.
    pub(super) fn slow_disk(&mut self, member: usize, lasts: u64, sync: u64) {
        self.trace.step(self.now, "slow disk", &[member as u64, lasts, sync]);
        let this = &mut self.members[member];
        this.slow_until = self.now + lasts;
        this.slow_sync = sync;
    }

    /// Hangs a disk for about as long as an election takes, or longer.
    pub(super) fn hang_disk(&mut self, member: usize) {
        let end = self.now + self.between(500_000, 4_000_000);
        self.trace.step(self.now, "hanging disk", &[member as u64, end]);
        self.members[member].hung_until = end;
    }

    /// Writes a member's state to its files, as background maintenance does from time to time.
    fn flush(&mut self, member: usize) {
        if self.config.bug == Some(Bug::AnswerBeforeQuorum) {
            // With this bug, a flush would put the state ahead of the log that survives a crash, and the member would
            // fail to start.
            return;
        }
        self.trace.step(self.now, "flush", &[member as u64]);
        if let Some(source) = self.members[member].running.as_ref().and_then(|running| running.source.as_ref()) {
            // A failure is harmless: earlier flushes are intact, and the raft log has the rest.
            if let Err(error) = source.log.flush() {
                self.trace.say(self.now, || format!("flush: {error}"));
            }
        }
    }

    /// Returns a member that considers itself the leader.
    pub(super) fn leading(&self) -> Option<usize> {
        self.members.iter().position(|member| {
            member.running.as_ref().is_some_and(|running| running.consensus.status().leader == member.id)
        })
    }

    pub(super) fn move_leader(&mut self, to: usize) {
        let Some(leader) = self.leading().filter(|leader| *leader != to) else { return };
        self.trace.step(self.now, "move leader", &[leader as u64, to as u64]);
        let at = At { member: leader, run: self.members[leader].run };
        self.request(at, leader, 0, Ask::MoveLeader(self.members[to].id));
        self.wake_soon(at, Thread::Replica);
    }

    /// Whether all members have their disks. Only then is it safe to lose unsynced data: when there is no leader, a
    /// recovering member waits for all voters, and a voter that has lost its disk never responds.
    pub(super) fn all_have_disks(&self) -> bool {
        !self.members.iter().any(|member| member.is_replaced || member.begun.is_none())
    }

    fn crash_some(&mut self, member: usize) {
        if self.members[member].running.is_none() {
            return;
        }
        let cut = self.random.chance(700).then(|| self.random.any()).filter(|_| self.all_have_disks());
        self.crash(member, cut);
        if self.config.bug.is_none() {
            self.end_streams_of(member);
        }
        let often = if self.config.bug == Some(Bug::VoteAfterCutLog) { 1000 } else { 300 };
        let has_lost = cut.is_some() && self.random.chance(often) && self.lose_synced(member);
        if has_lost && self.config.bug == Some(Bug::VoteAfterCutLog) {
            // Crash the leader, which would otherwise reveal the loss to the member.
            if let Some(leader) = self.leading() {
                self.crash(leader, None);
                let away = self.between(3_000_000, 12_000_000);
                self.schedule(away, Event::Start(leader));
            }
            let away = self.between(1_000, 100_000);
            self.schedule(away, Event::Start(member));
            return;
        }
        if !has_lost {
            self.save_disk(member);
            if self.stay_away(member) {
                return;
            }
        }
        let away = match self.random.index(6) {
            0 | 1 => self.between(1_000, 100_000),
            2 => self.between(3_000_000, 12_000_000),
            _ => self.between(100_000, 4_000_000),
        };
        self.schedule(away, Event::Start(member));
    }

    /// Makes a power failure destroy synced data too. A cell tolerates this on one member at a time, because a member
    /// that detects the loss doesn't vote until it has recovered all entries.
    pub(super) fn lose_synced(&mut self, member: usize) -> bool {
        let fixed = self.plan.admin_gap.is_none() && self.members.len() > 1;
        if self.config.bug == Some(Bug::AnswerBeforeQuorum) || !fixed || !self.others_are_sure(member) {
            return false;
        }
        let bytes = self.random.index(600) + 10;
        let noticed = self.config.bug != Some(Bug::VoteAfterCutLog);
        let has_lost = self.members[member].lose_synced(bytes, noticed);
        if has_lost {
            self.trace.step(self.now, "lose synced", &[member as u64, bytes as u64]);
        }
        has_lost
    }

    /// Kills a member's process and closes all connections to it.
    pub(super) fn crash(&mut self, member: usize, cut: Option<u64>) {
        self.trace.step(self.now, "crash", &[member as u64, cut.unwrap_or(0)]);
        self.crashes += 1;
        self.close_watchers(Place::Member(member));
        self.disconnect_nodes(Place::Member(member));
        // Abort copies from this member. Their staged data is kept.
        for other in self.members.iter_mut().filter_map(|other| other.running.as_mut()) {
            other.copy.take_if(|copy| copy.comes_from(member));
        }
        let this = &mut self.members[member];
        this.crash(cut);
        this.paused_until = 0;
        this.slow_until = 0;
        this.hung_until = 0;
        self.disconnect_clients(member);
    }

    /// Partitions the network in two, isolates one member, or cuts one link in one direction.
    fn cut_some(&mut self) {
        let count = self.members.len();
        let mut links = Vec::new();
        match self.random.index(4) {
            0 => {
                let from = self.random.index(count);
                let to = self.random.index(count);
                links.push((from, to));
            }
            1 => {
                let alone = self.random.index(count);
                let hears = self.random.chance(300);
                let speaks = self.random.chance(300);
                for other in 0..count {
                    if !speaks || hears {
                        links.push((alone, other));
                    }
                    if !hears {
                        links.push((other, alone));
                    }
                }
            }
            _ => {
                let sides: Vec<bool> = (0..count).map(|_| self.random.chance(500)).collect();
                for from in 0..count {
                    links.extend((0..count).filter(|to| sides[from] != sides[*to]).map(|to| (from, to)));
                }
            }
        }
        links.retain(|(from, to)| from != to);
        for (from, to) in &links {
            self.trace.step(self.now, "cut", &[*from as u64, *to as u64]);
            self.network.set_cut(*from, *to, true);
        }
        if self.random.chance(500) {
            // Also close the connections, so that they must be reopened.
            self.connected.retain(|link, _| !links.contains(link));
        }
        let end = self.between(100_000, 6_000_000);
        self.schedule(end, Event::Lift(Lift::Links(links)));
    }

    pub(super) fn lift(&mut self, lift: &Lift) {
        match lift {
            Lift::Links(links) => {
                self.trace.step(self.now, "mend", &[links.len() as u64]);
                for (from, to) in links {
                    self.network.set_cut(*from, *to, false);
                }
                self.reconnect();
            }
        }
    }
}
