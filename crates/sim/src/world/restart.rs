//! All members lose power during writes, and return on busy machines.
//!
//! The standalone fanouts are then ahead of their sources, so they skip the frames that name the new leader. A member's
//! own fanout learns of that leader late. Once the world has settled, every fanout must name the true leader.

use super::{Event, World};

const OPERATIONS: u64 = 30;
/// How long the members' fanouts are slow, in microseconds.
const BUSY_FOR: u64 = 4_000_000;

impl World {
    /// Called once the world has settled. Returns `true` if it starts the scenario.
    pub(super) fn begin_restart(&mut self) -> bool {
        if !self.plan.tells_leader || self.busy_until.is_some() {
            return false;
        }
        self.busy_until = Some(self.now);
        self.go_on(OPERATIONS, 0);
        let delay = self.between(5_000, 50_000);
        self.schedule(delay, Event::RestartAll);
        true
    }

    pub(super) fn restart_all(&mut self) {
        self.busy_until = Some(self.now + BUSY_FOR);
        for member in 0..self.members.len() {
            if self.members[member].running.is_some() {
                let cut = self.all_have_disks().then(|| self.random.any());
                self.crash(member, cut);
                let away = self.between(1_000, 300_000);
                self.schedule(away, Event::Start(member));
            }
        }
    }

    /// Whether a member's fanout, which has loaded its keys, gets its turns late.
    pub(super) fn has_slow_fanout(&self, member: usize) -> bool {
        let fanout = self.members[member].running.as_ref().and_then(|running| running.fanout.as_ref());
        self.busy_until.is_some_and(|until| until > self.now) && fanout.is_some_and(|(fanout, _)| fanout.is_ready())
    }

    /// Returns an error that names a standalone fanout that doesn't know the leader.
    pub(super) fn nodes_know_leader(&self) -> Result<(), String> {
        if !self.plan.tells_leader {
            return Ok(());
        }
        let leader = self.newest_leader().ok_or("there is no leader")?.leader;
        for (index, node) in self.nodes.iter().enumerate() {
            let named = node.running.as_ref().and_then(|running| running.fanout.snapshot().leader);
            if named != Some(leader) {
                return Err(format!("node {index} names {named:?} as the leader, but {leader:?} leads"));
            }
        }
        Ok(())
    }
}
