//! Schedules and runs the members' threads, one turn at a time.

use std::sync::Arc;
use std::time::Duration;

use tailwater_consensus::{Parts, tick_after};
use tailwater_model::{Fact, History, HistoryPoint, MemberId, Position, Revision, TailError};

use super::{Event, World};
use crate::member::{At, Thread};
use crate::node::{Place, Spot};
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, broken};

/// Polling interval for a hung disk, in microseconds.
const LOOK: u64 = 50_000;

impl World {
    /// Schedules a turn for a thread, unless one is already scheduled.
    pub(super) fn wake(&mut self, at: At, thread: Thread, delay: u64) {
        let Some(running) = &mut self.members[at.member].running else { return };
        if !std::mem::replace(&mut running.due[thread as usize], true) {
            self.schedule(delay, Event::Turn(at, thread));
        }
    }

    /// Like [`World::wake`], but uses a typical delay for the thread.
    pub(super) fn wake_soon(&mut self, at: At, thread: Thread) {
        let delay = match thread {
            Thread::Log if self.members[at.member].slow_until > self.now => {
                self.between(20_000, self.members[at.member].slow_sync)
            }
            Thread::Log => self.between(100, 2_000),
            Thread::History => self.between(100, 3_000),
            Thread::Upkeep => 20_000,
            Thread::Tail if self.has_slow_fanout(at.member) => self.between(1_000, 300_000),
            Thread::Replica | Thread::Apply | Thread::Tail | Thread::Deliver => self.between(10, 400),
        };
        self.wake(at, thread, delay);
    }

    pub(super) fn tick(&mut self, at: At) -> Checked {
        if !self.is_running(at) {
            return Ok(());
        }
        let member = &mut self.members[at.member];
        if member.paused_until > self.now {
            // Ticks missed during the pause are skipped.
            let delay = member.paused_until - self.now + 1;
            self.schedule(delay, Event::Tick(at));
            return Ok(());
        }
        let leader = member.running.as_ref().map_or(MemberId(0), |running| running.consensus.status().leader);
        if member.strayed && leader != MemberId(0) {
            let what = format!("member {} has diverged, but follows leader {:x}", at.member, leader.0);
            return broken(Guarantee::Durable, what);
        }
        let committed = member.committed();
        member.lacks.take_if(|had| *had <= committed);
        let tick = member.tick;
        member.tick_due = tick_after(member.tick_due, tick, self.now);
        let until_due = member.tick_due - self.now;
        self.trace.step(self.now, "tick", &[at.member as u64]);
        self.advance();
        let now = self.wall_clock(at.member);
        self.with_parts(at, |parts| {
            parts.set_now(now);
            Ok(true)
        })?;
        self.step_replica(at, true)?;
        self.copy_role(at);
        let late = if self.plan.late_ticks && self.random.chance(300) { self.between(1, tick) } else { 0 };
        self.schedule(until_due + late, Event::Tick(at));
        self.judge_member(at.member)?;
        self.look_for_copy(at)
    }

    pub(super) fn turn(&mut self, at: At, thread: Thread) -> Checked {
        if !self.is_running(at) {
            return Ok(());
        }
        let member = &mut self.members[at.member];
        if member.paused_until > self.now {
            let delay = member.paused_until - self.now;
            self.schedule(delay, Event::Turn(at, thread));
            return Ok(());
        }
        if thread == Thread::Log && member.hung_until > self.now {
            let delay = (member.hung_until - self.now).min(LOOK);
            self.schedule(delay, Event::Turn(at, thread));
            return Ok(());
        }
        if let Some(running) = &mut member.running {
            running.due[thread as usize] = false;
        }
        match thread {
            Thread::Replica => {
                self.trace.step(self.now, "replica", &[at.member as u64]);
                self.step_replica(at, false)
            }
            Thread::Log => self.turn_log(at),
            Thread::Apply => self.turn_apply(at),
            Thread::Upkeep => {
                self.with_parts(at, |parts| parts.step_upkeep().map(|()| true))?;
                self.wake_soon(at, Thread::Replica);
                self.wake_soon(at, Thread::Apply);
                self.wake_soon(at, Thread::Upkeep);
                Ok(())
            }
            Thread::Tail => self.turn_tail(at),
            Thread::Deliver => {
                self.trace.step(self.now, "deliver", &[at.member as u64]);
                if let Some((_, fanout)) = self.running(at).and_then(|running| running.fanout.as_ref()) {
                    fanout.step_deliver();
                }
                self.wake_watchers(Spot { place: Place::Member(at.member), run: at.run });
                Ok(())
            }
            Thread::History => {
                let fanout = self.running(at).and_then(|running| running.fanout.as_ref());
                if fanout.is_some_and(|(_, fanout)| fanout.step_history()) {
                    self.trace.step(self.now, "history", &[at.member as u64]);
                    self.wake_soon(at, Thread::History);
                    self.wake_watchers(Spot { place: Place::Member(at.member), run: at.run });
                }
                Ok(())
            }
        }
    }

    pub(super) fn running(&self, at: At) -> Option<&crate::member::Running> {
        self.members[at.member].running.as_ref()
    }

    /// Runs one step of a member. A failed step ends the process.
    fn with_parts(&mut self, at: At, step: impl FnOnce(&mut Parts) -> Result<bool, String>) -> Checked<bool> {
        let member = &mut self.members[at.member];
        let Some(running) = &mut member.running else { return Ok(false) };
        match step(&mut running.parts) {
            Ok(did) => Ok(did),
            Err(reason) if reason.contains("lost power") => {
                // This is an injected disk failure. A member that can't persist data must stop.
                let cut = self.all_have_disks().then_some(1);
                self.crash(at.member, cut);
                let delay = self.between(1000, 1_000_000);
                self.schedule(delay, Event::Start(at.member));
                Ok(false)
            }
            Err(reason) if reason.contains("removed") => {
                self.left(at.member)?;
                Ok(false)
            }
            Err(reason) => broken(Guarantee::Sound, format!("member {} stopped: {reason}", at.member)),
        }
    }

    fn step_replica(&mut self, at: At, is_tick: bool) -> Checked {
        // In a busy world, the log thread also runs in the middle of this step.
        if self.plan.busy && self.members[at.member].hung_until <= self.now {
            let disk = self.members[at.member].disk.clone();
            let reads = self.random.index(4);
            if self.with_parts(at, |parts| parts.step_replica_amid(is_tick, &disk, reads))? {
                self.trace.step(self.now, "amid", &[at.member as u64]);
                // Other threads ran and may have produced work for the replica.
                self.wake_soon(at, Thread::Replica);
            }
        } else {
            self.with_parts(at, |parts| parts.step_replica(is_tick).map(|()| true))?;
        }
        self.after_replica(at)
    }

    fn after_replica(&mut self, at: At) -> Checked {
        let Some(running) = &self.members[at.member].running else { return Ok(()) };
        if running.parts.log_is_behind() {
            // Drain the log queue now. Otherwise the replica would block on it, which deadlocks on a single thread.
            self.turn_log(at)?;
        }
        self.wake_soon(at, Thread::Log);
        self.wake_soon(at, Thread::Apply);
        self.probe_new_leader(at)?;
        self.poll_served(at)
    }

    fn turn_log(&mut self, at: At) -> Checked {
        if self.with_parts(at, Parts::step_log)? {
            if self.config.bug == Some(Bug::AnswerBeforeQuorum) {
                self.members[at.member].remember_disk(self.now);
            }
            self.trace.step(self.now, "log", &[at.member as u64]);
            self.wake_soon(at, Thread::Replica);
            self.wake_soon(at, Thread::Log);
        }
        Ok(())
    }

    fn turn_apply(&mut self, at: At) -> Checked {
        if !self.with_parts(at, Parts::step_apply)? {
            return Ok(());
        }
        let applied = self.running(at).map_or(0, |running| running.consensus.status().applied.0);
        self.trace.step(self.now, "apply", &[at.member as u64, applied]);
        let reached = self.healing.reached.entry(self.members[at.member].id).or_default();
        *reached = Position(applied).max(*reached);
        self.poll_install(at)?;
        self.look_for_source(at)?;
        self.check_quotas(at)?;
        self.observe(at)?;
        self.wake_soon(at, Thread::Replica);
        self.wake_soon(at, Thread::Apply);
        self.wake_soon(at, Thread::Tail);
        self.feed_readers(Place::Member(at.member));
        self.poll_served(at)
    }

    /// Starts the fanout once there is a history to follow.
    pub(super) fn look_for_source(&mut self, at: At) -> Checked {
        let member = &mut self.members[at.member];
        let id = member.id;
        let Some(running) = &mut member.running else { return Ok(()) };
        if running.look_for_source(&self.plan, id, &self.clock) {
            self.first_sight(at)?;
            self.wake_soon(at, Thread::Tail);
        }
        Ok(())
    }

    /// Passes a member's stored history to the oracle. This is needed because a new tail doesn't include the commands
    /// that were already applied.
    fn first_sight(&mut self, at: At) -> Checked {
        let Some(source) = self.running(at).and_then(|running| running.source.clone()) else { return Ok(()) };
        if self.members[at.member].strayed {
            // A diverged member is compared with its old history at the end.
            return Ok(());
        }
        let state = source.log.state();
        self.oracle.truth.compact(state.compacted);
        let mut next = Some(HistoryPoint { revision: state.compacted.max(Revision(2)), sub: 0 });
        let mut events = Vec::new();
        while let Some(from) = next {
            let chunk = source.read(&[], from, state.revision, false, 1 << 20);
            let chunk = chunk.map_err(|error| crate::violation::Violation {
                guarantee: Guarantee::Sound,
                what: format!("member {} can't read its history: {error}", at.member),
            })?;
            events.extend(chunk.events.into_iter().map(|found| found.event));
            next = chunk.next;
        }
        let clocks = self.all_clocks();
        for record in events.chunk_by(|a: &Arc<_>, b| a.revision() == b.revision()) {
            self.oracle.record(at.member, record, &clocks)?;
        }
        Ok(())
    }

    /// Returns the time on each member's clock.
    pub(super) fn all_clocks(&self) -> Vec<u64> {
        self.members.iter().map(|member| member.own_time(self.now)).collect()
    }

    /// Passes the new frames in a member's tail to the oracle.
    fn observe(&mut self, at: At) -> Checked {
        if self.members[at.member].strayed {
            return Ok(());
        }
        let Some(running) = self.running(at) else { return Ok(()) };
        let mut observed = running.observed;
        let frames = match running.new_frames() {
            Ok(frames) => frames,
            Err(TailError::Behind(_)) => {
                // The member has installed a copied state, so read the skipped events from its log.
                let end = running.source.as_ref().map_or(observed, |source| source.tail.end());
                if let Some(running) = &mut self.members[at.member].running {
                    running.observed = end;
                }
                return self.first_sight(at);
            }
            Err(error) => return broken(Guarantee::Sound, format!("the tail of member {}: {error}", at.member)),
        };
        let clocks = self.all_clocks();
        for frame in frames {
            self.oracle.frame(at.member, observed.revision, &frame, &clocks)?;
            observed = observed.after(&frame);
            let cell = frame.facts.iter().rev().find_map(|fact| match fact {
                Fact::Members(members) => Some(members),
                _ => None,
            });
            if let Some(members) = cell {
                if self.plan.heals && !self.undo.has_begun() && self.admin.is_news(frame.position) {
                    self.check_change(frame.position, members)?;
                }
                self.admin.cell_is(frame.position, members);
                self.hang_when_alone(at.member, members);
            }
        }
        self.trace.step(self.now, "observe", &[at.member as u64, u64::try_from(observed.revision.0).unwrap_or(0)]);
        if let Some(running) = &mut self.members[at.member].running {
            running.observed = observed;
        }
        Ok(())
    }

    fn turn_tail(&mut self, at: At) -> Checked {
        let Some(running) = &mut self.members[at.member].running else { return Ok(()) };
        let Some((fanout, parts)) = &mut running.fanout else { return Ok(()) };
        if !parts.step_tail(Duration::ZERO) {
            return broken(Guarantee::Sound, format!("the fanout of member {} has ended", at.member));
        }
        let reached = fanout.snapshot().cursor.position.0;
        self.trace.step(self.now, "tail", &[at.member as u64, reached]);
        let behind = running.fanout_is_behind();
        self.wake_soon(at, Thread::Deliver);
        if behind {
            self.wake_soon(at, Thread::Tail);
        }
        self.reads(at)
    }
}
