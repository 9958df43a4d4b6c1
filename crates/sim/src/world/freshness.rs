//! Runs the production freshness check in every process, and compares its verdicts with the actual state of the cell.
//!
//! Freshness is judged against the newest leader's commit index. No process may stay ready for much longer than the
//! timeout while it is missing committed entries and receiving none. The exception is a process whose member can't
//! reach that leader, because from its point of view the cluster has no leader.

use std::time::Duration;

use tailwater_consensus::MemberFreshness;
use tailwater_model::{Freshness, FreshnessReport, MemberId, Position};
use tailwater_plane::ConsensusStatus;

use super::World;
use super::bad_links::Flaw;
use crate::node::Place;
use crate::plan::Bug;
use crate::violation::{Checked, Guarantee, check};

/// All times in this module are in microseconds.
pub(super) const STUCK_TIMEOUT: u64 = 4_000_000;
/// Maximum time for an update to pass through a chain of relays.
const NEWS_MAX: u64 = 1_000_000;
/// How long a deposed leader may still believe that it is up to date.
const DEPOSED_MAX: u64 = 2_500_000;
/// A fanout disconnects from a source that is silent for this long.
const SILENCE_MAX: u64 = 1_000_000;

/// The freshness of one run of a process, as seen by the process itself and by the oracle.
pub(super) struct Vitals {
    run: u64,
    as_member: MemberFreshness,
    /// On a member, a copy of what `as_member` last returned.
    freshness: Freshness,
    is_stuck: bool,
    /// Number of times entries have arrived.
    received: u64,
    /// The position and the value of `received` at the last check.
    seen: (Position, u64),
    /// When the process started incorrectly reporting itself as ready.
    wrong_since: u64,
}

impl World {
    fn run_of(&self, place: Place) -> u64 {
        match place {
            Place::Member(member) => self.members[member].run,
            Place::Node(node) => self.nodes[node].run,
        }
    }

    fn vitals(&mut self, place: Place) -> &mut Vitals {
        let run = self.run_of(place);
        let now = self.clock.instant();
        let timeout = Duration::from_micros(STUCK_TIMEOUT);
        if self.vitals.get(&place).is_some_and(|vitals| vitals.run != run) {
            self.vitals.remove(&place);
        }
        self.vitals.entry(place).or_insert_with(|| Vitals {
            run,
            as_member: MemberFreshness::new(timeout, now),
            freshness: Freshness::new(timeout, now),
            is_stuck: false,
            received: 0,
            seen: (Position(0), 0),
            wrong_since: self.now,
        })
    }

    /// Whether a process has detected that it is stuck, and refuses watches.
    pub(super) fn is_stuck(&self, place: Place) -> bool {
        self.vitals.get(&place).is_some_and(|vitals| vitals.run == self.run_of(place) && vitals.is_stuck)
    }

    /// Records that entries, or parts of a state copy, have reached a member.
    pub(super) fn has_received(&mut self, member: usize) {
        self.vitals(Place::Member(member)).received += 1;
    }

    /// Records that a standalone fanout is loading a new state.
    pub(super) fn is_transferring(&mut self, node: usize) {
        self.vitals(Place::Node(node)).freshness.forget_positions();
    }

    /// Runs a member's freshness check.
    pub(super) fn judge_member(&mut self, member: usize) -> Checked {
        let Some(consensus) = self.members[member].running.as_ref().map(|running| running.consensus.clone()) else {
            return Ok(());
        };
        if self.bad_links.is_receiving(member, self.now) {
            self.has_received(member);
        }
        let now = self.clock.instant();
        let status = consensus.status();
        let has_old_rule = self.config.bug == Some(Bug::LeaderMeansFresh) && status.leader != MemberId(0);
        let vitals = self.vitals(Place::Member(member));
        vitals.freshness = vitals.as_member.update(&consensus, None, vitals.received, now).clone();
        if has_old_rule {
            vitals.freshness.on_report(up_to_date(status.applied), now);
        }
        self.conclude(Place::Member(member))
    }

    /// Sends the source's freshness report to a standalone fanout, unless the link delays it.
    pub(super) fn send_heartbeat(&mut self, node: usize) {
        let Some(running) = &self.nodes[node].running else { return };
        let Some(source) = running.upstream.filter(|spot| self.is_there(*spot)).map(|spot| spot.place) else { return };
        let is_lost = Flaw::carry(self.flaw(source, Place::Node(node)), 0).is_none();
        if is_lost || running.is_blocked || self.paused_until(source) > self.now {
            return;
        }
        let position = running.fanout.snapshot().cursor.position;
        let is_busy = running.busy_until > self.now;
        let now = self.clock.instant();
        let report = match self.config.bug {
            Some(Bug::HeartbeatMeansFresh) => up_to_date(position),
            _ => self.vitals(source).freshness.report(now),
        };
        let vitals = self.vitals(Place::Node(node));
        if is_busy {
            vitals.received += 1;
            vitals.freshness.on_progress(now);
        } else {
            vitals.freshness.on_report(report, now);
        }
        let own = vitals.freshness.report(now);
        if let Some(running) = &mut self.nodes[node].running {
            running.heard = self.now;
            running.link.on_heartbeat(&own, now);
        }
    }

    /// Runs a standalone fanout's freshness check. Returns whether the fanout should switch sources.
    pub(super) fn judge_node(&mut self, node: usize) -> Checked<bool> {
        self.send_heartbeat(node);
        let Some(running) = &self.nodes[node].running else { return Ok(false) };
        let position = running.fanout.snapshot().cursor.position;
        let is_loaded = running.fanout.is_ready();
        let is_silent = self.now - running.heard > SILENCE_MAX;
        let now = self.clock.instant();
        let freshness = &mut self.vitals(Place::Node(node)).freshness;
        if is_loaded {
            freshness.on_applied(position, now);
        }
        let wants_another = is_silent || freshness.has_stale_source();
        self.conclude(Place::Node(node))?;
        Ok(wants_another)
    }

    /// Applies and verifies the result of a process's freshness check.
    fn conclude(&mut self, place: Place) -> Checked {
        let now = self.clock.instant();
        let vitals = self.vitals(place);
        let report = vitals.freshness.report(now);
        let is_stuck = vitals.freshness.is_stuck(now);
        if std::mem::replace(&mut vitals.is_stuck, is_stuck) != is_stuck {
            self.trace.say(self.now, || format!("{place:?} is stuck: {is_stuck}; {report:?}"));
            self.stuck += u64::from(is_stuck);
            self.close_watchers(place);
        }
        let leader = self.newest_leader();
        let committed = Position(leader.as_ref().map_or(0, |leader| leader.committed));
        if self.commits.last().is_none_or(|(_, last)| *last < committed) {
            self.commits.push((self.now, committed));
        }
        self.check_age(place, &report)?;
        self.check_readiness(place, &report, leader.as_ref())
    }

    pub(super) fn newest_leader(&self) -> Option<ConsensusStatus> {
        let running = self.members.iter().filter_map(|member| Some((member.id, member.running.as_ref()?)));
        let statuses = running.map(|(id, running)| (id, running.consensus.status()));
        statuses.filter(|(id, status)| status.leader == *id).map(|(_, status)| status).max_by_key(|status| status.term)
    }

    /// Whether a process gets its entries from a member that isn't following `leader`.
    fn is_out_of_touch(&self, place: Place, leader: &ConsensusStatus) -> bool {
        match place {
            Place::Member(member) => self.members[member].running.as_ref().is_none_or(|running| {
                let status = running.consensus.status();
                (status.leader, status.term) != (leader.leader, leader.term)
                    || running.fanout.as_ref().is_some_and(|(fanout, _)| fanout.snapshot().leader.is_none())
            }),
            Place::Node(node) => {
                let source = self.nodes[node].running.as_ref().and_then(|running| running.upstream);
                source.is_some_and(|source| {
                    self.is_out_of_touch(source.place, leader) || self.was_out_of_touch(source.place)
                })
            }
        }
    }

    /// Whether a relay has just disconnected from a member that had no leader. The relay keeps forwarding that member's
    /// report until it has another source.
    fn was_out_of_touch(&self, place: Place) -> bool {
        let Place::Node(relay) = place else { return false };
        self.nodes[relay].running.as_ref().is_some_and(|it| it.upstream.is_none() && self.now - it.heard <= NEWS_MAX)
            && self.vitals.get(&place).is_some_and(|vitals| vitals.freshness.report(self.clock.instant()).is_leaderless)
    }

    fn check_readiness(&mut self, place: Place, report: &FreshnessReport, leader: Option<&ConsensusStatus>) -> Checked {
        let served = self.fanout_at(place).map(|(_, fanout)| fanout.snapshot().cursor.position);
        let is_wrong = served.zip(leader).is_some_and(|(served, leader)| {
            served.0 < leader.committed && !self.is_out_of_touch(place, leader) && !self.undo.has_begun()
        });
        let now = self.now;
        let resumed = self.paused_until(place);
        let vitals = self.vitals(place);
        let seen = (served.unwrap_or_default(), vitals.received);
        if std::mem::replace(&mut vitals.seen, seen) != seen || !is_wrong {
            vitals.wrong_since = now;
        }
        let lasted = now.saturating_sub(vitals.wrong_since.max(resumed));
        check(lasted <= STUCK_TIMEOUT + NEWS_MAX, Guarantee::Fresh, || {
            format!("{place:?} has been ready and stuck for {} ms; it reports {report:?}", lasted / 1000)
        })
    }

    /// Checks that a process doesn't understate its age. A leader that was paused may do so, which is why this check
    /// only runs in the bad-links scenario.
    fn check_age(&self, place: Place, report: &FreshnessReport) -> Checked {
        let Some(age) = report.age.filter(|_| self.bad_links.is_in_scenario(self.now) && self.config.bug.is_none())
        else {
            return Ok(());
        };
        let Some((at, _)) = self.commits.iter().find(|(_, committed)| *committed > report.position) else {
            return Ok(());
        };
        check(
            u128::from(self.now - at) <= age.as_micros() + u128::from(DEPOSED_MAX + NEWS_MAX),
            Guarantee::Fresh,
            || format!("{place:?} lacks an entry from {} ms ago, but reports {report:?}", (self.now - at) / 1000),
        )
    }
}

/// A report that always claims to be up to date. Used by planted bugs.
fn up_to_date(position: Position) -> FreshnessReport {
    FreshnessReport { position, age: Some(Duration::ZERO), committed: position, ..FreshnessReport::default() }
}
