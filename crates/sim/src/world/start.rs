//! Starts members from their disks and simulates their wall clocks.

use tailwater_consensus::Chosen;

use super::{BEGAN, Event, World};
use crate::member::{At, Thread};
use crate::plan::{Bug, WallClock};
use crate::violation::{Checked, Guarantee, broken};

impl World {
    /// Starts a member's process, unless it is already running.
    pub(super) fn start(&mut self, member: usize) -> Checked {
        if self.members[member].running.is_some() || self.members[member].gone {
            return Ok(());
        }
        if self.members[member].begun.is_none() {
            return self.start_empty(member);
        }
        let random = &mut self.random;
        let mut chosen =
            Chosen { salt: random.any(), proposer_id: random.any(), history_id: random.any(), seed: random.any() };
        if self.config.bug == Some(Bug::TermUsedTwice) {
            chosen.seed = 1;
        }
        // The clock runs up to 10% fast or slow.
        let tick = random.between(90_000, 110_000);
        let now = self.wall_clock(member);
        let this = &mut self.members[member];
        this.started = (self.now, this.own_time(self.now));
        this.tick = tick;
        this.tick_due = self.now + tick;
        if let Err(error) = this.start(member, &self.plan, (chosen, now), &self.outbox) {
            if error.to_string().contains("removed") {
                return self.left(member);
            }
            if error.to_string().contains("lost power") {
                // The disk failed during startup. Repair it and retry.
                this.disk.fail_after(None);
                let delay = self.between(1000, 1_000_000);
                self.schedule(delay, Event::Start(member));
                return Ok(());
            }
            return broken(Guarantee::Sound, format!("member {member} failed to start: {error}"));
        }
        if let Some(running) = this.running.as_mut().filter(|_| self.config.bug == Some(Bug::LeaseEndsEarly)) {
            running.parts.assume_punctual_ticks();
        }
        let at = At { member, run: this.run };
        let is_recovering = this.is_recovering();
        self.trace.step(self.now, "start", &[member as u64, at.run, u64::from(is_recovering)]);
        self.wake(at, Thread::Replica, 0);
        self.wake(at, Thread::Apply, 0);
        self.wake(at, Thread::Upkeep, 20_000);
        self.schedule(tick, Event::Tick(at));
        self.schedule(tick, Event::Publish(at));
        self.connect_member(member);
        self.look_for_source(at)
    }

    /// Returns the time on a member's clock, in seconds since 1970.
    pub(super) fn wall_clock(&self, member: usize) -> u64 {
        if self.config.bug == Some(Bug::TermUsedTwice) {
            return 0;
        }
        match self.plan.wall_clock {
            WallClock::Right => BEGAN + self.now / 1_000_000,
            WallClock::Still => BEGAN,
            WallClock::Wrong => {
                let run = self.members[member].run * 100 + member as u64;
                run.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 30
            }
        }
    }
}
