//! Decides which source a reader follows, and when it looks for a better one. It does no IO: the time and random
//! numbers come in as arguments.
//!
//! One [`Rank`] orders the sources. It is applied in three situations:
//!
//! * A reader without a source, or with a stale one, *searches*. It asks one source after another, the most promising
//!   first, and takes the first answer that the others aren't expected to beat.
//! * A reader whose source works *looks* now and then at the sources that would rank higher, and moves if one does.
//! * If the sources are declared equal, a look also compares the number of readers with that of two other sources.
//!
//! A fanout's calls take the route of its tail. So a source through which they wouldn't reach the leader ranks last,
//! and a look never moves there.
//!
//! `docs/internals/design/0034-sources.md` gives the reasons.

use std::ops::Range;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::SliceRandom as _;
use tailwater_model::MemberId;

/// The pause between looks while a better source may exist, or while the readers are spread unevenly.
const LOOK_PAUSE: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(20);
/// The pause between comparisons with equal sources.
const COMPARE_PAUSE: Range<Duration> = Duration::from_secs(60)..Duration::from_secs(120);
/// The delay of the first look after an election. All readers learn of it at the same moment.
const ELECTION_DELAY: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(5);
/// The pause between looks while a fallback is in use, or the route is broken.
const FALLBACK_PAUSE: Duration = Duration::from_secs(2);
/// How many equal sources a look asks, in addition to the current one.
const COMPARED_MAX: usize = 2;
/// How many relays of the same rank a look asks. Large fleets have many relays.
const RELAYS_ASKED_MAX: usize = 4;

/// A source that has failed is avoided for at least this long. It may still report itself as healthy, for example if
/// the link to it drops only large packets.
const AVOID_MIN: Duration = Duration::from_secs(30);
const AVOID_MAX: Duration = Duration::from_secs(3600);
/// If a source fails within this time after the reader has moved to it, it is avoided for twice as long as before.
const PROBATION: Duration = Duration::from_secs(600);
/// A source counts as busy for this long after it has refused a transfer.
const BUSY_FOR: Duration = Duration::from_secs(10);
/// A relay that has said that it lacks a route isn't asked again for this long.
const NO_ROUTE_FOR: Duration = Duration::from_secs(10);

/// How a reader ranks the sources that it was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum UpstreamPolicy {
    /// In the given order, with the leader last.
    #[default]
    Ordered,
    /// In the given order, even if the first one leads.
    Strict,
    /// Relays first, then followers, then the leader. Among these, the source with fewer readers.
    Equal,
}

/// What a source's answer says about its fitness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fitness {
    Fresh,
    /// It lags, has no leader, or has no room for another reader. It is only used as a last resort.
    Stale,
    /// It accepts connections, but may be a proxy or belong to another cluster. It is only used as a last resort.
    Undescribed,
    /// It is downstream of the reader, lacks some of its keys, or runs a release that is too old.
    Unfit,
    Unreachable,
}

/// What a source has said about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) id: MemberId,
    pub(super) is_member: bool,
    pub(super) leads: bool,
    pub(super) readers: usize,
    /// Whether it is a relay whose calls may not reach the leader.
    pub(super) lacks_route: bool,
}

/// What the reader has found out about the route of its own calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Routes {
    /// The URL of the source through which calls don't reach the leader.
    pub(super) broken: Option<String>,
    /// Whether the reader can't reach the leader itself, as it must while it follows a member.
    pub(super) misses_leader: bool,
}

/// The result of asking a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rating {
    pub(super) fitness: Fitness,
    pub(super) facts: Option<Facts>,
}

impl Rating {
    pub(super) const UNREACHABLE: Self = Self { fitness: Fitness::Unreachable, facts: None };
}

/// Why a reader has left its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    /// The source ended a stream that had worked, as it does when it stops.
    Ended,
    /// The connection broke while the stream worked, as it does in a crash.
    Crashed,
    /// The source fell behind, sent invalid data, or never began to serve.
    Failed,
    Silent,
    /// The source had no room for another transfer.
    Refused,
}

/// The kinds of source, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Only with [`UpstreamPolicy::Equal`].
    Relay,
    Ordinary,
    Busy,
    /// It would be of a better kind, but it wasn't fresh at the last contact. Only used to order a search.
    Doubtful,
    Leader,
    Avoided,
}

/// Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    lacks_route: bool,
    is_fallback: bool,
    kind: Kind,
    /// Among sources that had trouble, the one that was left longest ago comes first.
    left_at: Option<Instant>,
    /// The place in the configured list, or 0 if the order doesn't matter.
    place: usize,
}

/// What the reader remembers about one URL.
#[derive(Debug)]
struct Source {
    url: String,
    /// A source that was never asked is presumed to be fresh.
    fitness: Fitness,
    facts: Facts,
    /// When the source last said that it lacks a route, unless it has taken that back.
    lacked_route_at: Option<Instant>,
    left: Option<(Departure, Instant)>,
    /// When the source last failed, and for how long it is avoided after that.
    failed: Option<(Instant, Duration)>,
}

impl Source {
    fn new(url: String, is_member: bool) -> Self {
        let facts = Facts { is_member, ..Facts::default() };
        Self { url, fitness: Fitness::Fresh, facts, lacked_route_at: None, left: None, failed: None }
    }

    fn has_left(&self, departure: Departure, within: Duration, now: Instant) -> bool {
        self.left.is_some_and(|(left, at)| left == departure && now - at < within)
    }
}

/// One reader's view of its sources. A source is named by its index, which never changes.
#[derive(Debug)]
pub(super) struct Ranking {
    policy: UpstreamPolicy,
    /// The configured sources, followed by all that have ever been fallbacks.
    sources: Vec<Source>,
    configured: usize,
    /// The sources to use while none of the configured ones answers.
    fallbacks: Vec<usize>,
    current: Option<usize>,
    routes: Routes,
    has_connected: bool,
    /// When the reader moved to the current source, if the one before was working.
    moved_at: Option<Instant>,
    /// An equal source that had far fewer readers at the last comparison. The next one includes it again.
    lighter: Option<usize>,
    look_at: Instant,
    compare_at: Instant,
}

impl Ranking {
    pub(super) fn new(urls: Vec<String>, policy: UpstreamPolicy, now: Instant) -> Self {
        Self {
            policy,
            configured: urls.len(),
            sources: urls.into_iter().map(|url| Source::new(url, false)).collect(),
            fallbacks: Vec::new(),
            current: None,
            routes: Routes::default(),
            has_connected: false,
            moved_at: None,
            lighter: None,
            look_at: now,
            compare_at: now,
        }
    }

    pub(super) fn url(&self, at: usize) -> &str {
        &self.sources[at].url
    }

    pub(super) fn is_fallback(&self, at: usize) -> bool {
        at >= self.configured
    }

    /// Whether the reader has recently left this source because it was silent.
    pub(super) fn was_silent(&self, at: usize, now: Instant) -> bool {
        self.sources[at].has_left(Departure::Silent, AVOID_MIN, now)
    }

    /// Sets the members' URLs, which are used while no configured source answers.
    pub(super) fn set_fallbacks(&mut self, urls: &[String]) {
        for url in urls {
            if self.sources.iter().all(|source| source.url != *url) {
                self.sources.push(Source::new(url.clone(), true));
            }
        }
        self.fallbacks =
            (self.configured..self.sources.len()).filter(|at| urls.contains(&self.sources[*at].url)).collect();
    }

    /// Whether calls don't reach the leader through the current source.
    pub(super) fn has_broken_route(&self) -> bool {
        self.current.is_some_and(|current| self.routes.broken.as_deref() == Some(self.url(current)))
    }

    pub(super) fn on_rating(&mut self, at: usize, rating: Rating, now: Instant) {
        let source = &mut self.sources[at];
        source.fitness = rating.fitness;
        source.facts = rating.facts.unwrap_or(source.facts);
        source.lacked_route_at = rating.facts.is_some_and(|facts| facts.lacks_route).then_some(now);
    }

    /// A broken route makes a look due at once.
    pub(super) fn on_routes(&mut self, routes: Routes, now: Instant) {
        if std::mem::replace(&mut self.routes, routes) != self.routes && self.has_broken_route() {
            self.look_at = now;
        }
    }

    /// Records that the reader leaves its source for a better route. A member isn't to blame for that.
    pub(super) fn on_left_for_route(&mut self, now: Instant) {
        let is_member = self.current.is_some_and(|current| self.sources[current].facts.is_member);
        self.on_left(if is_member { Departure::Ended } else { Departure::Failed }, now);
    }

    /// Records the leader that the tail names. This overrides what the sources have said, which may be outdated.
    pub(super) fn on_leader(&mut self, leader: MemberId, now: Instant, random: &mut impl RngExt) {
        let mut is_news = false;
        for Source { facts, .. } in &mut self.sources {
            is_news |= facts.leads != (facts.id == leader);
            facts.leads = facts.id == leader;
        }
        if is_news {
            self.look_at = self.look_at.min(now + random.random_range(ELECTION_DELAY));
        }
    }

    /// Records the new source. `is_move` says that the one before was still working.
    pub(super) fn on_connected(&mut self, at: usize, is_move: bool, now: Instant, random: &mut impl RngExt) {
        self.current = Some(at);
        self.has_connected = true;
        self.moved_at = is_move.then_some(now);
        self.look_at = now + self.look_pause(random);
        self.compare_at = now + random.random_range(COMPARE_PAUSE);
    }

    pub(super) fn on_left(&mut self, departure: Departure, now: Instant) {
        let Some(at) = self.current.take() else { return };
        let source = &mut self.sources[at];
        let had_crashed = source.left.is_some_and(|(left, _)| left == Departure::Crashed);
        source.left = Some((departure, now));
        let is_on_probation = self.moved_at.is_some_and(|moved_at| now - moved_at < PROBATION);
        let before = source.failed.filter(|_| is_on_probation).map_or(Duration::ZERO, |(_, time)| time);
        let mut avoid = |before: Duration| source.failed = Some((now, (2 * before).clamp(AVOID_MIN, AVOID_MAX)));
        match departure {
            Departure::Refused => {}
            // Each crash of a relay fails the writes that it carries. The first crash counts as its first failure.
            Departure::Crashed if had_crashed && is_on_probation && !source.facts.is_member => {
                avoid(before.max(AVOID_MIN));
            }
            Departure::Ended | Departure::Crashed => source.fitness = Fitness::Unreachable,
            Departure::Failed | Departure::Silent => avoid(before),
        }
    }

    /// Returns the configured sources in the order in which a search asks them.
    pub(super) fn search(&self, now: Instant, random: &mut impl RngExt) -> Vec<usize> {
        let mut order = self.by_promise(0..self.configured, now, random);
        // A refused transfer waits for room, rather than burden the leader.
        let refusing = order.iter().filter(|at| self.sources[**at].has_left(Departure::Refused, BUSY_FOR, now));
        if let Some(worst) = refusing.map(|at| self.rank(*at, now).kind).min() {
            order.retain(|at| self.rank(*at, now).kind <= worst);
        }
        order
    }

    /// Returns the fallbacks that a search goes on with, after the configured sources in `answered` have answered.
    pub(super) fn search_fallbacks(&self, answered: &[usize], now: Instant, random: &mut impl RngExt) -> Vec<usize> {
        let has = |fitness| answered.iter().any(|at| self.sources[*at].fitness == fitness);
        let are_needed = match self.current {
            None => !has(Fitness::Fresh) && !has(Fitness::Stale),
            Some(current) => !has(Fitness::Fresh) && self.is_fallback(current),
        };
        if are_needed { self.by_promise(self.fallbacks.iter().copied(), now, random) } else { Vec::new() }
    }

    /// Whether a search can end. `next` is the source that it would ask next; others may still be about to answer.
    pub(super) fn has_found(&self, answered: &[usize], next: Option<usize>, now: Instant) -> bool {
        self.best_fresh(answered, now).map(|best| self.rank(best, now)).is_some_and(|best| match next {
            Some(next) => best <= self.promise(next, now),
            None => !best.lacks_route && best.kind <= Kind::Ordinary,
        })
    }

    /// Returns the result of a search. A stale source is only replaced by a fresh one.
    pub(super) fn choose(&self, answered: &[usize], now: Instant) -> Option<usize> {
        let is_last_resort = |at: &usize| {
            let is_usable = matches!(self.sources[*at].fitness, Fitness::Stale | Fitness::Undescribed);
            is_usable && self.current.is_none() && !self.is_fallback(*at)
        };
        // Take these in turn, in case one of them answers but can't serve the tail.
        let turn = |at: &usize| (self.sources[*at].left.map(|(_, left_at)| left_at), *at);
        self.best_fresh(answered, now).or_else(|| answered.iter().copied().filter(is_last_resort).min_by_key(turn))
    }

    /// Returns when the next look is due, unless the current source is the best that there can be.
    pub(super) fn next_look(&self, now: Instant) -> Option<Instant> {
        let current = self.current?;
        // An avoided source counts, because it will be tried again.
        let rank = |at| self.rank(at, now + AVOID_MAX);
        let own = rank(current);
        let best = self.others(current).map(rank).filter(|rank| !rank.lacks_route).min()?;
        if best < own {
            Some(self.look_at)
        } else {
            (best == own && self.policy == UpstreamPolicy::Equal).then_some(self.compare_at)
        }
    }

    /// Returns the sources that a look asks, all at once. They include the current one if readers are to be compared.
    pub(super) fn look(&self, now: Instant, random: &mut impl RngExt) -> Vec<usize> {
        let Some(current) = self.current else { return Vec::new() };
        let own = self.rank(current, now);
        let mut others: Vec<(usize, Rank)> = self.others(current).map(|at| (at, self.rank(at, now))).collect();
        others.retain(|(_, rank)| !rank.lacks_route);
        others.shuffle(random);
        others.sort_by_key(|(at, _)| Some(*at) != self.lighter);
        let better = others.iter().filter(|(_, rank)| *rank < own);
        let relays = better.clone().filter(|(_, rank)| rank.kind == Kind::Relay).take(RELAYS_ASKED_MAX);
        let better = relays.chain(better.filter(|(_, rank)| rank.kind != Kind::Relay));
        let mut asked: Vec<usize> = better.map(|(at, _)| *at).collect();
        if self.policy == UpstreamPolicy::Equal && now >= self.compare_at {
            asked.extend(others.iter().filter(|(_, rank)| *rank == own).map(|(at, _)| *at).take(COMPARED_MAX));
            asked.extend((!asked.is_empty()).then_some(current));
        }
        asked
    }

    /// Ends a look. Returns the source to move to, if any.
    pub(super) fn end_look(&mut self, answered: &[usize], now: Instant, random: &mut impl RngExt) -> Option<usize> {
        let current = self.current?;
        self.look_at = now + self.look_pause(random);
        if now >= self.compare_at {
            self.lighter = None;
            self.compare_at = now + random.random_range(COMPARE_PAUSE);
        }
        let best = self.best_fresh(answered, now).filter(|best| !self.lacks_route(*best, now))?;
        let [own, other] = [current, best].map(|at| self.rank(at, now));
        if other != own {
            return (other < own).then_some(best);
        }
        let [own, other] = [current, best].map(|at| self.sources[at].facts.readers);
        if !answered.contains(&current) || !is_crowded(own, other) {
            return None;
        }
        self.lighter = Some(best);
        self.compare_at = self.look_at;
        // Other readers may see the same numbers at the same moment. Only as many should move as make them even.
        (random.random_range(0..2 * own) < own - other).then_some(best)
    }

    fn look_pause(&self, random: &mut impl RngExt) -> Duration {
        if self.needs_fallbacks() { FALLBACK_PAUSE } else { random.random_range(LOOK_PAUSE) }
    }

    fn needs_fallbacks(&self) -> bool {
        self.has_broken_route() || self.current.is_some_and(|current| self.is_fallback(current))
    }

    /// Whether calls wouldn't reach the leader while the reader follows this source.
    fn lacks_route(&self, at: usize, now: Instant) -> bool {
        let source = &self.sources[at];
        if self.current == Some(at) {
            return self.has_broken_route();
        }
        (source.facts.is_member && self.routes.misses_leader)
            || source.lacked_route_at.is_some_and(|said_at| now - said_at < NO_ROUTE_FOR)
    }

    /// Returns the sources that could replace `current`.
    fn others(&self, current: usize) -> impl Iterator<Item = usize> {
        let fallbacks = self.fallbacks.iter().copied().filter(|_| self.needs_fallbacks());
        (0..self.configured).chain(fallbacks).filter(move |at| *at != current)
    }

    /// Returns the best fresh source among those that have answered, apart from the current one.
    fn best_fresh(&self, answered: &[usize], now: Instant) -> Option<usize> {
        let is_fresh = |at: &usize| self.sources[*at].fitness == Fitness::Fresh && Some(*at) != self.current;
        answered
            .iter()
            .copied()
            .filter(is_fresh)
            .min_by_key(|at| (self.rank(*at, now), self.sources[*at].facts.readers))
    }

    /// Returns the rank that a source has if it is fresh.
    fn rank(&self, at: usize, now: Instant) -> Rank {
        let source = &self.sources[at];
        let is_other = self.current != Some(at);
        let is_equal = self.policy == UpstreamPolicy::Equal;
        let kind = if is_other && source.failed.is_some_and(|(failed_at, time)| now - failed_at < time) {
            Kind::Avoided
        } else if source.facts.leads && self.policy != UpstreamPolicy::Strict {
            Kind::Leader
        } else if is_other && source.has_left(Departure::Refused, BUSY_FOR, now) {
            Kind::Busy
        } else if is_equal && !source.facts.is_member {
            Kind::Relay
        } else {
            Kind::Ordinary
        };
        let is_fallback = self.is_fallback(at);
        let left_at = source.left.map(|(_, left_at)| left_at).filter(|_| matches!(kind, Kind::Busy | Kind::Avoided));
        let place = if is_equal || is_fallback { 0 } else { at };
        Rank { lacks_route: self.lacks_route(at, now), is_fallback, kind, left_at, place }
    }

    /// Returns the rank that a source is expected to have, so that a search doesn't begin with one that is down.
    fn promise(&self, at: usize, now: Instant) -> Rank {
        let source = &self.sources[at];
        let rank = self.rank(at, now);
        if source.fitness == Fitness::Fresh || rank.kind > Kind::Doubtful {
            return rank;
        }
        Rank { kind: Kind::Doubtful, left_at: source.left.map(|(_, left_at)| left_at), ..rank }
    }

    /// Sorts sources by their promise. Equal ones come in random order, so that the readers of a lost source spread
    /// out. Only a new reader has recent numbers of readers to go by.
    fn by_promise(&self, sources: impl Iterator<Item = usize>, now: Instant, random: &mut impl RngExt) -> Vec<usize> {
        let readers = |at: usize| self.sources[at].facts.readers;
        let others = sources.filter(|at| Some(*at) != self.current);
        let mut ranked: Vec<(usize, Rank)> = others.map(|at| (at, self.promise(at, now))).collect();
        ranked.shuffle(random);
        let fewest = ranked.iter().map(|(at, rank)| (rank, readers(*at))).min().map_or(0, |(_, readers)| readers);
        let would_be_crowded = |at| !self.has_connected && readers(at) > fewest && is_crowded(readers(at) + 1, fewest);
        ranked.sort_by_key(|(at, rank)| (*rank, would_be_crowded(*at)));
        ranked.into_iter().map(|(at, _)| at).collect()
    }
}

/// Whether a source has so many more readers than another that one should move. Within this margin, nobody does.
fn is_crowded(readers: usize, other: usize) -> bool {
    readers > other + other / 4 + 1
}

#[cfg(test)]
mod tests;
