//! Three fanouts carry the clients' calls: a relay, a fanout that follows a member, and one below the relay.
//!
//! Their links to the leader and to the relay are cut, while their tails go on. No route may count as broken without
//! such a cut, a lasting cut must be noticed, and its repair too.

use std::time::Duration;

use tailwater_consensus::MemberFreshness;
use tailwater_model::MemberId;
use tokio::time::{Instant, sleep};

use super::fanout::{Fanout, Heartbeat, RELAY, RELAY_ID, STUCK_TIMEOUT};
use super::links::{Cut, Hop};
use super::{Phase, World, id_of, index_of};
use crate::processes::MEMBERS;
use crate::violation::{Checked, Guarantee, check};

const FANOUTS: usize = 3;
/// The fanout that follows the relay, except at times in the storm.
const BELOW: usize = 2;
const STEP: Duration = Duration::from_millis(50);
const STEPS_OF_A_HEARTBEAT: u64 = 4;
/// A fanout leaves a member that is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How long it may take to notice a cut, and its repair, if nothing else fails.
const NOTICE_MAX: Duration = Duration::from_secs(8);
const CLEAR_MAX: Duration = Duration::from_secs(2);
/// How long a route may count as broken after a cut, if other faults keep failing its probes.
const CUT_AGE_MAX: Duration = Duration::from_secs(5);

/// Each member's freshness, with the run of its process.
type Vitals = [Option<(u64, MemberFreshness)>; MEMBERS];

impl World {
    /// Returns the links that a client's call to `member` takes. There are none in a world without fanouts.
    pub(super) fn hops(&self, client: usize, member: MemberId) -> Vec<Hop> {
        let fanout = client % FANOUTS;
        match self.fanouts.borrow().get(fanout) {
            None => Vec::new(),
            Some(it) if it.source == RELAY_ID => vec![(fanout, RELAY_ID), (RELAY, member)],
            Some(_) => vec![(fanout, member)],
        }
    }

    /// Runs the fanouts until the world ends.
    pub(super) async fn run_fanouts(&self) -> Checked {
        if !self.has_fanouts() {
            return Ok(());
        }
        let source = |fanout| if fanout == BELOW { RELAY_ID } else { self.any_member() };
        let start = |fanout| Fanout::new(fanout, source(fanout), self.bug, Instant::now().into_std());
        self.fanouts.replace((0..FANOUTS).map(start).collect());
        let mut vitals = Vitals::default();
        for step in (0_u64..).take_while(|_| self.phase.get() != Phase::End) {
            sleep(STEP).await;
            let heartbeats = std::array::from_fn(|member| self.heartbeat_of(member, &mut vitals));
            for fanout in 0..FANOUTS {
                if step.is_multiple_of(STEPS_OF_A_HEARTBEAT) {
                    self.follow(fanout, &heartbeats);
                }
                self.judge_route(fanout)?;
            }
        }
        Ok(())
    }

    fn any_member(&self) -> MemberId {
        id_of(self.stage.index(MEMBERS))
    }

    fn heartbeat_of(&self, member: usize, vitals: &mut Vitals) -> Option<Heartbeat> {
        let (replica, now) = (self.replica(member)?, Instant::now().into_std());
        let run = self.processes.members.borrow()[member].run;
        vitals[member].take_if(|(before, _)| *before != run);
        let (_, freshness) = vitals[member].get_or_insert_with(|| (run, MemberFreshness::new(STUCK_TIMEOUT, now)));
        let report = freshness.update(&replica, None, 0, now).report(now);
        let status = replica.status();
        let leader = (status.leader != MemberId(0)).then_some((status.leader, status.term));
        Some(Heartbeat { leader, report, is_broken: false })
    }

    /// Passes the source's heartbeat to a fanout, or lets the fanout try another member.
    fn follow(&self, index: usize, of_members: &[Option<Heartbeat>; MEMBERS]) {
        let now = Instant::now().into_std();
        let fanouts = &mut *self.fanouts.borrow_mut();
        if index == BELOW && self.in_storm(50) {
            fanouts[index].source = if fanouts[index].source == RELAY_ID { self.any_member() } else { RELAY_ID };
        }
        let source = fanouts[index].source;
        let reaches = if source == RELAY_ID { Some(true) } else { self.reaches((index, source)) };
        let heartbeat =
            if source == RELAY_ID { Some(fanouts[RELAY].heartbeat(now)) } else { of_members[index_of(source)] };
        match heartbeat.filter(|_| reaches == Some(true)) {
            Some(heartbeat) => fanouts[index].hear(heartbeat, now),
            None if reaches.is_none() && now < fanouts[index].heard_at + SILENCE_MAX => {}
            None => fanouts[index].source = id_of((index_of(source) + 1) % MEMBERS),
        }
    }

    /// Whether a stream opens on this link, or `None` if the other end is silent.
    fn reaches(&self, hop @ (_, to): Hop) -> Option<bool> {
        match self.links.cut_of(hop) {
            Some(Cut::Silent) => None,
            Some(Cut::Refusing) => Some(false),
            None if to == RELAY_ID => Some(true),
            None if self.processes.is_cut(index_of(to)) => None,
            None => Some(self.replica(index_of(to)).is_some()),
        }
    }

    /// Lets a fanout judge its route, and checks that a broken one was cut. A lost or isolated member is no such cut.
    fn judge_route(&self, index: usize) -> Checked {
        let fanout = &mut self.fanouts.borrow_mut()[index];
        let was_broken = fanout.is_broken;
        if !fanout.step(&self.links, |node| self.reaches((index, node)), Instant::now().into_std()) {
            return Ok(());
        }
        if fanout.is_broken != was_broken {
            self.stage.trace(|| format!("the route of fanout {index} is broken: {}", fanout.is_broken));
            self.report.borrow_mut().broken_routes += u64::from(fanout.is_broken);
        }
        let was_cut = |hop| self.links.was_cut(hop, CUT_AGE_MAX);
        let has_cause = if fanout.source == RELAY_ID {
            was_cut((index, RELAY_ID)) || (0..MEMBERS).any(|member| was_cut((RELAY, id_of(member))))
        } else {
            fanout.leader().is_some_and(|leader| was_cut((index, leader)))
        };
        check(has_cause || !fanout.is_broken, Guarantee::Routed, || format!("fanout {index} blames an uncut route"))
    }

    /// Cuts the link that a fanout's calls take first, and returns the fanout.
    pub(super) fn cut_route(&self, leader: usize, lasts: Duration) -> usize {
        let fanout = self.stage.index(FANOUTS);
        let hop = self.hops(fanout, id_of(leader))[0];
        let cut = if self.stage.chance(500) { Cut::Silent } else { Cut::Refusing };
        self.stage.trace(|| format!("{hop:?} is cut: {cut:?}"));
        self.report.borrow_mut().cuts += 1;
        self.links.cut(hop, cut, lasts);
        fanout
    }

    /// Cuts one route of a steady cell. Exactly the fanouts that depend on it must notice, and then notice the repair.
    pub(super) async fn lasting_cut(&self) -> Checked {
        let cut = self.cut_route(self.steady_leader().await?, 2 * NOTICE_MAX);
        let depends = |fanout| fanout == cut || (fanout, cut) == (BELOW, RELAY);
        self.wait_for_verdicts(std::array::from_fn(depends), NOTICE_MAX).await?;
        sleep(self.stage.millis(0, 1500)).await;
        self.links.repair();
        self.wait_for_verdicts([false; FANOUTS], CLEAR_MAX).await
    }

    async fn wait_for_verdicts(&self, wanted: [bool; FANOUTS], within: Duration) -> Checked {
        let deadline = Instant::now() + within;
        loop {
            let found: [bool; FANOUTS] = std::array::from_fn(|fanout| self.fanouts.borrow()[fanout].is_broken);
            if found == wanted {
                return Ok(());
            }
            check(Instant::now() < deadline, Guarantee::Routed, || {
                format!("after {within:?}, the routes that count as broken are {found:?}, and not {wanted:?}")
            })?;
            sleep(STEP).await;
        }
    }
}
