//! A fanout, as far as its route goes: what its tail says, and the production core that judges the route.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tailwater_model::{Freshness, FreshnessReport, MemberId, Term};
use tailwater_plane::route_health::{RouteHealth, TailView};

use super::FailoverBug;
use super::links::Links;

/// The index of the fanout that is a relay, and its ID.
pub(super) const RELAY: usize = 0;
pub(super) const RELAY_ID: MemberId = MemberId(100);
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_secs(30);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node looks at its calls, and how often while its route is in doubt.
const PERIOD: Duration = Duration::from_secs(1);
const UNSURE_PERIOD: Duration = Duration::from_millis(125);

/// What a source tells its readers.
#[derive(Clone, Copy, Default)]
pub(super) struct Heartbeat {
    pub(super) leader: Option<(MemberId, Term)>,
    pub(super) report: FreshnessReport,
    pub(super) is_broken: bool,
}

pub(super) struct Fanout {
    index: usize,
    bug: Option<FailoverBug>,
    /// The member or relay whose tail this fanout follows.
    pub(super) source: MemberId,
    pub(super) heard_at: Instant,
    heard: Heartbeat,
    freshness: Freshness,
    route: RouteHealth,
    pub(super) is_broken: bool,
    /// The probes under way, and when they began.
    probes: Vec<(MemberId, Instant)>,
    /// The nodes for which calls were waiting at the end of the last round.
    unanswered: BTreeSet<MemberId>,
    round_at: Instant,
}

impl Fanout {
    pub(super) fn new(index: usize, source: MemberId, bug: Option<FailoverBug>, now: Instant) -> Self {
        Self {
            index,
            bug,
            source,
            heard_at: now,
            heard: Heartbeat::default(),
            freshness: Freshness::new(STUCK_TIMEOUT, now),
            route: RouteHealth::new(ELECTION_TIMEOUT, index == RELAY),
            is_broken: false,
            probes: Vec::new(),
            unanswered: BTreeSet::new(),
            round_at: now,
        }
    }

    pub(super) fn leader(&self) -> Option<MemberId> {
        self.heard.leader.map(|(leader, _)| leader)
    }

    /// Returns what this fanout tells its readers.
    pub(super) fn heartbeat(&self, now: Instant) -> Heartbeat {
        Heartbeat { leader: self.heard.leader, report: self.freshness.report(now), is_broken: self.is_broken }
    }

    /// Frames arrive with the heartbeat, so the fanout has whatever its source has.
    pub(super) fn hear(&mut self, mut heartbeat: Heartbeat, now: Instant) {
        if self.bug == Some(FailoverBug::LeaderAssumed) {
            heartbeat.leader = heartbeat.leader.or(self.heard.leader);
        }
        self.freshness.on_applied(heartbeat.report.position, now);
        self.freshness.on_report(heartbeat.report, now);
        (self.heard, self.heard_at) = (heartbeat, now);
    }

    /// Ends the probes that have a result, and runs a round if one is due, which it returns. `reaches` says whether a
    /// stream to a node opens, or `None` if the node is silent.
    pub(super) fn step(&mut self, links: &Links, reaches: impl Fn(MemberId) -> Option<bool>, now: Instant) -> bool {
        let before = self.probes.len();
        for (node, began) in std::mem::take(&mut self.probes) {
            let Some(is_reached) = reaches(node).or((now >= began + PROBE_TIMEOUT).then_some(false)) else {
                self.probes.push((node, began));
                continue;
            };
            self.route.on_tail(self.tail_view(now));
            if is_reached { self.route.on_passed_probe(node) } else { self.route.on_failed_probe(node, began, now) }
        }
        let is_due = now >= self.round_at || self.probes.len() < before;
        if is_due {
            self.run_round(links, now);
        }
        is_due
    }

    fn run_round(&mut self, links: &Links, now: Instant) {
        self.route.on_tail(self.tail_view(now));
        let waited = std::mem::replace(&mut self.unanswered, links.awaited(self.index));
        if self.bug != Some(FailoverBug::SilenceIgnored) {
            waited.intersection(&self.unanswered).for_each(|node| self.route.on_doubt(*node));
        }
        for (node, has_answered) in links.take_ends(self.index) {
            if has_answered { self.route.on_answer(node) } else { self.route.on_failure(node) }
        }
        self.probes.extend(self.route.take_probes(now).into_iter().map(|node| (node, now)));
        self.is_broken = self.route.verdict(now).is_broken;
        self.round_at = now + if self.route.is_settled() && !self.is_broken { PERIOD } else { UNSURE_PERIOD };
    }

    fn tail_view(&self, now: Instant) -> TailView {
        let report = self.freshness.report(now);
        let relay = (self.source == RELAY_ID).then_some(RELAY_ID);
        let view = TailView {
            leader: self.heard.leader.filter(|_| !report.is_leaderless),
            confirmed_at: report.age.and_then(|age| now.checked_sub(age)),
            relay,
            is_relay_broken: relay.is_some() && self.heard.is_broken,
        };
        match self.bug {
            Some(FailoverBug::LeaderAssumed) => TailView { leader: self.heard.leader, confirmed_at: Some(now), ..view },
            _ => view,
        }
    }
}
