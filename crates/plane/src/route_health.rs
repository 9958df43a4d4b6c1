//! Decides whether a fanout's calls reach the leader. This is synchronous code without IO.
//!
//! A fanout sends its calls to its *target*: the relay that it follows, or else the leader. It judges only that link.
//! A relay judges the next one, and tells its readers.
//!
//! | state of a link | since | probes |
//! |---|---|---|
//! | trusted | the target has passed a probe, or answered a call with no connection lost | none |
//! | doubted | a connection has failed, or calls get no answer | one, at once |
//! | failing | that probe has failed | one after another |
//! | broken | probes have failed for two election timeouts, during which the leader was known to lead | one after another |
//!
//! A leader that has died or lost its quorum confirms nothing, so the link to it never counts as broken. A probe only
//! opens a stream, so a leader that is slow to commit passes it.

use std::time::{Duration, Instant};

use tailwater_model::{MemberId, Term};

/// A link is broken once the leader has outlived its first failure by this many election timeouts. A leader without a
/// quorum steps down within that time.
const FAILING_TIMEOUTS: u32 = 2;
/// A tail is fresh for as long as a link may fail, but at least this long.
const FRESH_MIN: Duration = Duration::from_secs(2);
/// The pause after a probe of a broken link.
const BROKEN_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a probe of a failing link.
const FAILING_PAUSE: Duration = Duration::from_millis(250);

/// What a fanout's tail says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TailView {
    /// The leader that the tail names, and its term.
    pub leader: Option<(MemberId, Term)>,
    /// When the fanout last had everything that a leader had committed.
    pub confirmed_at: Option<Instant>,
    /// The source, unless it is a member.
    pub relay: Option<MemberId>,
    /// Whether that relay says that its own route is broken.
    pub is_relay_broken: bool,
}

/// What the fanout knows about its route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteVerdict {
    /// Calls don't reach the leader, although a fresh tail names one.
    pub is_broken: bool,
    /// The route is broken, or the last probe of the target has failed.
    pub is_failing: bool,
    /// The link to the leader was broken, and hasn't worked since. Following a member wouldn't help.
    pub misses_leader: bool,
}

/// The state of one fanout's route.
#[derive(Debug)]
pub struct RouteHealth {
    patience: Duration,
    /// Whether to probe each new target without waiting for a call to fail.
    is_relay: bool,
    tail: TailView,
    to_leader: Link,
    to_relay: Link,
    misses_leader: bool,
}

#[derive(Debug, Default)]
struct Link {
    state: State,
    /// Whether only a probe can end the doubt. A link that loses large packets carries small calls between its failures.
    has_failed: bool,
    /// When the running probe began.
    probed_at: Option<Instant>,
    pause_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Trusted,
    Doubted,
    /// Holds the start of the first failed probe.
    Failing(Instant),
    Broken,
}

impl RouteHealth {
    /// A relay must know its route before readers depend on it, so it also probes each new target.
    #[must_use]
    pub fn new(election_timeout: Duration, is_relay: bool) -> Self {
        Self {
            patience: election_timeout * FAILING_TIMEOUTS,
            is_relay,
            tail: TailView::default(),
            to_leader: Link::default(),
            to_relay: Link::default(),
            misses_leader: false,
        }
    }

    /// Returns the node that gets the calls, if it is known.
    #[must_use]
    pub fn target(&self) -> Option<MemberId> {
        self.tail.relay.or(self.leader())
    }

    /// Returns what is known at `now`.
    #[must_use]
    pub fn verdict(&self, now: Instant) -> RouteVerdict {
        let is_below_relay = self.tail.relay.is_some();
        let state = if is_below_relay { self.to_relay.state } else { self.to_leader.state };
        let is_cut = state == State::Broken || (is_below_relay && self.tail.is_relay_broken);
        let is_broken = is_cut && self.is_led(now);
        let is_failing = is_broken || matches!(state, State::Failing(_));
        RouteVerdict { is_broken, is_failing, misses_leader: self.misses_leader }
    }

    /// Whether no link needs a probe, now or later.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        [&self.to_leader, &self.to_relay].iter().all(|link| link.state == State::Trusted)
    }

    /// Call this before the other inputs of a round. A new leader or source begins with a new link.
    pub fn on_tail(&mut self, tail: TailView) {
        let before = std::mem::replace(&mut self.tail, tail);
        if tail.relay != before.relay {
            self.to_relay = Link::default();
        }
        let follows_member = tail.relay.is_none();
        let has_left_relay = follows_member && before.relay.is_some();
        if tail.leader != before.leader || (tail.relay != before.relay && !self.misses_leader) {
            let must_check = self.misses_leader || has_left_relay || (self.is_relay && follows_member);
            let state = if must_check && tail.leader.is_some() { State::Doubted } else { State::Trusted };
            self.to_leader = Link { state, ..Link::default() };
        }
    }

    /// Calls to `node` get no answers. This counts only if it is the target.
    pub fn on_doubt(&mut self, node: MemberId) {
        if let Some(link) = self.link_to_target(node).filter(|link| link.state == State::Trusted) {
            link.state = State::Doubted;
        }
    }

    /// A connection to `node` has failed. This counts only if it is the target.
    pub fn on_failure(&mut self, node: MemberId) {
        self.on_doubt(node);
        if let Some(link) = self.link_to_target(node) {
            link.has_failed = true;
        }
    }

    /// `node` has answered a call.
    pub fn on_answer(&mut self, node: MemberId) {
        if self.link_to(node).is_some_and(|link| !link.has_failed) {
            self.on_passed_probe(node);
        }
    }

    /// `node` has accepted a probe.
    pub fn on_passed_probe(&mut self, node: MemberId) {
        self.misses_leader &= self.leader() != Some(node);
        if let Some(link) = self.link_to(node) {
            *link = Link::default();
        }
    }

    /// Returns the nodes to probe now. Each probe must end with [`RouteHealth::on_passed_probe`] or
    /// [`RouteHealth::on_failed_probe`].
    pub fn take_probes(&mut self, now: Instant) -> Vec<MemberId> {
        let links = [(self.leader(), &mut self.to_leader), (self.tail.relay, &mut self.to_relay)];
        links.into_iter().filter_map(|(node, link)| node.filter(|_| link.try_begin_probe(now))).collect()
    }

    /// The probe of `node` that began at `began` has failed.
    pub fn on_failed_probe(&mut self, node: MemberId, began: Instant, now: Instant) {
        let (confirmed_at, patience, is_led) = (self.tail.confirmed_at, self.patience, self.is_led(now));
        // The link may have been replaced, or have carried an answer, since the probe began.
        let Some(link) = self.link_to(node).filter(|link| link.probed_at == Some(began)) else { return };
        link.state = match link.state {
            State::Failing(since) if is_led && confirmed_at >= Some(since + patience) => State::Broken,
            // After a time without a fresh tail, the leader must be confirmed anew.
            State::Failing(_) | State::Broken if !is_led => State::Failing(now),
            State::Trusted | State::Doubted => State::Failing(began),
            state => state,
        };
        link.probed_at = None;
        link.pause_until = Some(now + if link.state == State::Broken { BROKEN_PAUSE } else { FAILING_PAUSE });
        self.misses_leader |= self.to_leader.state == State::Broken;
    }

    fn leader(&self) -> Option<MemberId> {
        self.tail.leader.map(|(leader, _)| leader)
    }

    fn is_led(&self, now: Instant) -> bool {
        let is_fresh = |at| now.saturating_duration_since(at) <= self.patience.max(FRESH_MIN);
        self.tail.leader.is_some() && self.tail.confirmed_at.is_some_and(is_fresh)
    }

    fn link_to_target(&mut self, node: MemberId) -> Option<&mut Link> {
        if self.target() == Some(node) { self.link_to(node) } else { None }
    }

    fn link_to(&mut self, node: MemberId) -> Option<&mut Link> {
        if self.tail.relay == Some(node) {
            return Some(&mut self.to_relay);
        }
        (self.leader() == Some(node)).then_some(&mut self.to_leader)
    }
}

impl Link {
    fn try_begin_probe(&mut self, now: Instant) -> bool {
        let is_due = self.state != State::Trusted && self.probed_at.is_none() && self.pause_until <= Some(now);
        if is_due {
            self.probed_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests;
