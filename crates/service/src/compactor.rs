//! Automatic compaction, in etcd's two modes. Only the leader compacts, but every member samples revisions so that a
//! new leader can continue where the old one stopped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::command::Command;
use tailwater_model::{Jumps, MemberId, Revision, stride};
use tailwater_plane::{Plane, Proposal, ProposeError};
use tailwater_state::ApplyError;

use crate::config::AutoCompaction;

/// Interval between checks in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
/// After its first compaction, periodic mode compacts at least hourly.
const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// Number of revision samples per compaction interval.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// Compacts as configured whenever this member, whose ID is `own`, is the leader. Runs until dropped. `newest` returns
/// the newest revision known to this node, `has_cells` whether the node has a table of cells, and `jumps` the gaps
/// that restores have left.
pub async fn auto_compact<J: Future<Output = Option<Arc<Jumps>>>>(
    mode: AutoCompaction,
    write_plane: Arc<dyn Plane>,
    own: MemberId,
    newest: impl Fn() -> Revision,
    has_cells: impl Fn() -> bool,
    jumps: impl Fn() -> J,
) {
    let (mut plan, interval) = match mode {
        AutoCompaction::Off => return std::future::pending().await,
        AutoCompaction::Periodic(period) => (Plan::periodic(period), sample_interval(period)),
        AutoCompaction::Revisions(kept) => (Plan::revisions(kept), REVISION_INTERVAL),
    };
    loop {
        tokio::time::sleep(interval).await;
        let status = write_plane.status();
        plan.stride = stride(has_cells());
        // Read the revision first, so that no jump below it is missed.
        let current = newest().0;
        if matches!(mode, AutoCompaction::Revisions(_)) {
            let Some(jumps) = jumps().await else { continue };
            plan.jumps = jumps;
        }
        let Some(revision) = plan.tick(current, status.leader == own) else { continue };
        let request = pb::CompactionRequest { revision, physical: false };
        match write_plane.propose(Proposal::internal(Command::Compact(request))).await {
            Ok(_) => {
                tracing::info!(revision, "completed auto compaction");
                plan.done(revision);
            }
            // Another compaction has already covered this revision.
            Err(ProposeError::Refused(ApplyError::Compacted)) => plan.done(revision),
            Err(error) => tracing::warn!(revision, %error, "failed auto compaction"),
        }
    }
}

/// Returns the interval between revision samples. It is at least 1 ms, so that a zero period can't cause a busy loop.
fn sample_interval(period: Duration) -> Duration {
    (period.min(PERIOD_MAX) / SAMPLES_PER_INTERVAL).max(Duration::from_millis(1))
}

/// Decides when to compact, and at which revision. It counts ticks instead of reading a clock.
#[derive(Debug)]
struct Plan {
    mode: Mode,
    compacted: i64,
    /// The maximum amount by which one write can raise the revision.
    stride: i64,
    jumps: Arc<Jumps>,
}

#[derive(Debug)]
enum Mode {
    /// Holds one revision sample per tick of the last period, oldest first, and the number of ticks since the last
    /// compaction.
    Periodic {
        samples: VecDeque<i64>,
        samples_max: usize,
        ticks: u32,
    },
    Revisions {
        kept: i64,
    },
}

impl Plan {
    fn periodic(period: Duration) -> Self {
        let interval = sample_interval(period);
        let samples = period.as_nanos() / interval.as_nanos() + 1;
        // Cap the period at about 11 years to bound the number of samples.
        let samples_max = usize::try_from(samples).unwrap_or(usize::MAX).min(1_000_000);
        Self {
            mode: Mode::Periodic { samples: VecDeque::new(), samples_max, ticks: 0 },
            compacted: 0,
            stride: 1,
            jumps: Arc::default(),
        }
    }

    fn revisions(kept: i64) -> Self {
        Self { mode: Mode::Revisions { kept }, compacted: 0, stride: 1, jumps: Arc::default() }
    }

    /// Returns the revision to compact at, if a compaction is due and this member `leads`. `current` is the newest
    /// revision.
    fn tick(&mut self, current: i64, leads: bool) -> Option<i64> {
        let revision = match &mut self.mode {
            Mode::Revisions { kept } => self.jumps.back_from(current, kept.saturating_mul(self.stride)),
            Mode::Periodic { samples, samples_max, ticks } => {
                samples.push_back(current);
                *ticks = ticks.saturating_add(1);
                if samples.len() > *samples_max {
                    samples.pop_front();
                }
                if samples.len() < *samples_max || *ticks < SAMPLES_PER_INTERVAL {
                    return None;
                }
                *samples.front()?
            }
        };
        (leads && revision > 0 && revision > self.compacted).then_some(revision)
    }

    /// Records a completed compaction at `revision`.
    fn done(&mut self, revision: i64) {
        self.compacted = revision;
        if let Mode::Periodic { ticks, .. } = &mut self.mode {
            *ticks = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_mode_keeps_the_newest() {
        let mut plan = Plan::revisions(100);
        assert_eq!(plan.tick(100, true), None);
        assert_eq!(plan.tick(150, true), Some(50));
        plan.done(50);
        assert_eq!(plan.tick(150, true), None);
        assert_eq!(plan.tick(151, false), None);
        assert_eq!(plan.tick(151, true), Some(51));
    }

    #[test]
    fn revision_mode_ignores_the_gap_of_a_restore() {
        let mut plan = Plan::revisions(100);
        let jump = tailwater_api::tenants::Jump { before: 150, since: 1_000_000_000, spans: Vec::new() };
        Arc::make_mut(&mut plan.jumps).add(jump);
        assert_eq!(plan.tick(1_000_000_010, true), Some(60));
    }

    #[test]
    fn periodic_mode_compacts_what_was_new_one_period_ago() {
        let mut plan = Plan::periodic(Duration::from_secs(1800));
        let mut compacted = Vec::new();
        for tick in 1..=40 {
            if let Some(revision) = plan.tick(tick * 10, true) {
                compacted.push((tick, revision));
                plan.done(revision);
            }
        }
        assert_eq!(compacted, [(11, 10), (21, 110), (31, 210)]);
    }

    #[test]
    fn a_new_leader_uses_the_samples_it_took_as_a_follower() {
        let mut plan = Plan::periodic(Duration::from_secs(1800));
        assert!((1..=25).all(|tick| plan.tick(tick * 10, false).is_none()), "a follower compacts nothing");
        assert_eq!(plan.tick(260, true), Some(160), "what was new one period ago");
    }

    #[test]
    fn a_period_of_two_hours_is_compacted_hourly() {
        let mut plan = Plan::periodic(Duration::from_secs(7200));
        let mut due = Vec::new();
        for tick in 1..=45 {
            if let Some(revision) = plan.tick(tick * 10, true) {
                due.push((tick, revision));
                plan.done(revision);
            }
        }
        assert_eq!(due, [(21, 10), (31, 110), (41, 210)]);
    }
}
