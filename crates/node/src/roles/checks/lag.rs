//! Warns of a member or fanout that makes progress, but stays behind the leader.

use std::time::{Duration, Instant};

use tailwater_model::FreshnessReport;
use tailwater_report::health::{Condition, Health, Lasting, Specifics};

use super::USUAL_PERIOD;

/// Data is late above this age, as in the alerts, or above two election timeouts if that is more.
const AGE_MAX: Duration = Duration::from_secs(2);
/// A burst of writes or an election makes a node late for less than this.
const BEGINS_AFTER: Duration = Duration::from_secs(20);
const ENDS_AFTER: Duration = Duration::from_secs(3);

struct Lag {
    age_max: Duration,
    lasting: Lasting,
}

pub(in crate::roles) fn check(
    health: &Health,
    election_timeout: Duration,
    freshness: impl Fn() -> FreshnessReport + Send + 'static,
) {
    let mut lag = Lag::new(election_timeout);
    health.check(move |health| {
        lag.look(health, &freshness(), Instant::now());
        USUAL_PERIOD
    });
}

impl Lag {
    fn new(election_timeout: Duration) -> Self {
        Self { age_max: AGE_MAX.max(election_timeout * 2), lasting: Lasting::new(BEGINS_AFTER, ENDS_AFTER) }
    }

    fn look(&mut self, health: &Health, report: &FreshnessReport, now: Instant) {
        let conditions = health.last_seen();
        let has_other_cause = report.is_leaderless
            || conditions.refusal().is_some()
            || [Condition::NoLeader, Condition::Copying, Condition::Starting].into_iter().any(|it| conditions.has(it));
        let late = report.age.filter(|age| *age > self.age_max && !has_other_cause);
        match (self.lasting.update(late.is_some(), now), late) {
            (false, _) => health.set(Condition::Lagging, false),
            (true, Some(age)) => {
                let summary = format!("{}: its data is {} s old", Condition::Lagging.row().summary, age.as_secs());
                health.report(Condition::Lagging, Some(Specifics::default().summary(summary)));
            }
            (true, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks once a second for two minutes, and returns the first and the last second with the condition.
    fn raised(health: &Health, is_leaderless: bool, age_at: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        let (mut lag, start) = (Lag::new(Duration::from_secs(1)), Instant::now());
        let is_raised = |second: &u64| {
            let age = Some(Duration::from_secs(age_at(*second)));
            let report = FreshnessReport { age, is_leaderless, ..FreshnessReport::default() };
            lag.look(health, &report, start + Duration::from_secs(*second));
            health.last_seen().has(Condition::Lagging)
        };
        let seconds: Vec<_> = (0..120).filter(is_raised).collect();
        Some((*seconds.first()?, *seconds.last()?))
    }

    #[test]
    fn a_node_that_falls_ever_further_behind_lags_until_it_has_caught_up() {
        assert_eq!(raised(&Health::default(), false, |second| if second < 60 { second } else { 0 }), Some((23, 62)));
    }

    #[test]
    fn bursts_a_lost_quorum_and_a_lost_tail_are_no_lag() {
        let health = Health::default();
        assert_eq!(raised(&health, false, |second| second % 15), None);
        assert_eq!(raised(&health, true, |second| second), None);
        health.set(Condition::NoTail, true);
        assert_eq!(raised(&health, false, |second| second), None);
    }
}
