//! How old a node's data is, and whether the node is stuck. Members, mirrors, relays and fanouts share this rule.
//!
//! A node's *age* is the time since it last had everything that the leader had committed. A node is *stalled* while its
//! age grows and it neither receives nor applies entries, unless there is no leader to send any. A long stall makes it
//! *stuck*.
//!
//! Each node derives its age and stall time from its source's reports, and reports to its own readers in turn. Reports
//! carry durations, so no two clocks have to agree. `docs/internals/design/0021-freshness.md` gives the reasons.

use std::time::{Duration, Instant};

use crate::Position;

/// A lagging node keeps about this many evenly spaced reports. It overstates its age by at most the gap between two of
/// them.
const PENDING_STEPS: u32 = 64;
/// Normal stalls, caused by heartbeat intervals and elections, are shorter than this.
const USUAL_STALL_MAX: Duration = Duration::from_secs(3);

/// A node's report to its readers on how fresh its data is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FreshnessReport {
    /// The position that `age` refers to.
    pub position: Position,
    /// How long ago `position` was last known to be the leader's newest committed position. `None` if unknown.
    pub age: Option<Duration>,
    /// The highest position known to be committed.
    pub committed: Position,
    /// How long the node has been stalled.
    pub stalled: Duration,
    /// Whether the leader is unknown. Nothing can be confirmed without a leader, so a growing age doesn't count as a
    /// stall.
    pub is_leaderless: bool,
}

/// Tracks one node's age and stall. It does no IO, and all times come from the node's own monotonic clock.
#[derive(Clone, Debug)]
pub struct Freshness {
    stuck_timeout: Duration,
    applied: Position,
    /// The node has everything that had been committed as of this time.
    fresh_at: Option<Instant>,
    /// Positions above `applied`, ordered by time. Each is paired with the value that `fresh_at` takes once that
    /// position is applied.
    pending: Vec<(Position, Instant)>,
    /// The source's latest report.
    source: FreshnessReport,
    /// When a report last showed that the node is behind. `None` if the node's position has changed since.
    behind_at: Option<Instant>,
    /// When the node last made progress, or had no leader to wait for.
    stalled_since: Instant,
}

impl Freshness {
    /// Creates a tracker whose age is unknown. The node becomes stuck after stalling for `stuck_timeout`.
    #[must_use]
    pub fn new(stuck_timeout: Duration, now: Instant) -> Self {
        Self {
            stuck_timeout,
            applied: Position(0),
            fresh_at: None,
            pending: Vec::new(),
            source: FreshnessReport::default(),
            behind_at: None,
            stalled_since: now,
        }
    }

    /// Clears all positions, because the node is loading a new state that may belong to another history.
    pub fn forget_positions(&mut self) {
        *self = Self::new(self.stuck_timeout, self.stalled_since);
    }

    /// Handles a report from the node's source. The report's age must include its time in transit.
    pub fn on_report(&mut self, report: FreshnessReport, now: Instant) {
        self.source = report;
        if let Some(at) = report.age.and_then(|age| now.checked_sub(age)) {
            self.add_pending(report.position, at);
        }
        // Time without a leader normally doesn't count as a stall. But a source that reports no leader may just be cut
        // off, while another source has entries that this node lacks. So reset the stall only if no report has shown
        // this node to be behind for a while.
        if report.committed > self.applied {
            self.behind_at = Some(now);
        } else if report.is_leaderless && self.behind_at.is_none_or(|at| now - at >= self.stuck_timeout / 2) {
            self.stalled_since = now;
        }
    }

    fn add_pending(&mut self, position: Position, at: Instant) {
        if position <= self.applied {
            self.fresh_at = self.fresh_at.max(Some(at));
            return;
        }
        let first = self.pending.first().map_or(at, |(_, first)| *first);
        match self.pending.last_mut() {
            Some((last, last_at)) if *last == position => *last_at = at.max(*last_at),
            Some((_, last_at)) if at <= *last_at + (*last_at - first) / PENDING_STEPS => {}
            _ => self.pending.push((position, at)),
        }
    }

    /// Records progress that doesn't change the position yet, such as receiving part of a large entry.
    pub fn on_progress(&mut self, now: Instant) {
        self.stalled_since = now;
    }

    /// Records the position that the node has applied.
    pub fn on_applied(&mut self, applied: Position, now: Instant) {
        if applied <= self.applied {
            return;
        }
        self.applied = applied;
        self.behind_at = None;
        self.stalled_since = now;
        let reached = self.pending.extract_if(.., |(position, _)| *position <= applied);
        self.fresh_at = self.fresh_at.max(reached.map(|(_, at)| at).max());
    }

    /// Returns the node's own report. A node that gets no reports counts as stalled, because it may be behind.
    #[must_use]
    pub fn report(&self, now: Instant) -> FreshnessReport {
        let age = self.fresh_at.map(|at| now - at);
        // A node that has all of its source's data inherits the source's stall, so that timeouts don't add up along a
        // chain of nodes.
        let shared = if self.applied >= self.source.position { self.source.stalled } else { Duration::ZERO };
        FreshnessReport {
            position: self.applied,
            age,
            committed: self.source.committed.max(self.applied),
            stalled: shared.max(now - self.stalled_since).min(age.unwrap_or(Duration::MAX)),
            is_leaderless: self.source.is_leaderless,
        }
    }

    /// Whether the node must become unready and end its watches.
    #[must_use]
    pub fn is_stuck(&self, now: Instant) -> bool {
        self.report(now).stalled >= self.stuck_timeout
    }

    /// Whether the node has been stalled for longer than usual. If so, an unready node must not become ready.
    #[must_use]
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.report(now).stalled >= self.usual_stall_max()
    }

    fn usual_stall_max(&self) -> Duration {
        USUAL_STALL_MAX.min(self.stuck_timeout / 2)
    }

    /// Whether the node should look for a better source. The search starts early enough to try several sources before
    /// the node is stuck.
    #[must_use]
    pub fn has_stale_source(&self) -> bool {
        self.source.stalled >= self.usual_stall_max() || self.source.age >= Some(self.stuck_timeout / 2)
    }
}

#[cfg(test)]
mod tests;
