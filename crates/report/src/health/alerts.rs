//! Raises the conditions that a node reads from its own metrics, so that it shows without Prometheus what the alerts
//! would. `rules` has the table.

mod rules;
mod series;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use self::rules::{RULES, Rule, Test};
use self::series::Metrics;
use super::{Health, Lasting};
use crate::metrics::Recorder;
use crate::rounds::SLOW_ROUND;

/// The monitor's rounds aren't exact, so a sample may be taken a little early.
const SAMPLE_INTERVAL_MIN: Duration = SLOW_ROUND.saturating_sub(Duration::from_millis(500));

struct Alerts(Vec<Alert>);

/// The state of one rule.
struct Alert {
    rule: &'static Rule,
    /// One window for each test.
    windows: Vec<Window>,
    lasting: Lasting,
}

/// Recent values of two counters, the oldest first.
struct Window(VecDeque<(Instant, [f64; 2])>);

/// Adds the check that samples `recorder`, and raises the conditions that follow from its metrics.
pub fn check(health: &Health, recorder: Recorder) {
    let mut sampled = Instant::now();
    let mut alerts = Alerts::new(sampled);
    health.check(move |health| {
        if sampled.elapsed() >= SAMPLE_INTERVAL_MIN {
            sampled = Instant::now();
            alerts.look(health, &recorder, sampled);
        }
        SLOW_ROUND
    });
}

impl Alerts {
    /// All counters are 0 at `start`.
    fn new(start: Instant) -> Self {
        let alert = |rule: &'static Rule| Alert {
            rule,
            windows: rule.tests.iter().map(|_| Window([(start, [0.0; 2])].into())).collect(),
            lasting: Lasting::new(rule.lasts, Duration::ZERO),
        };
        Self(RULES.iter().map(alert).collect())
    }

    fn look(&mut self, health: &Health, recorder: &Recorder, now: Instant) {
        let metrics = Metrics(recorder);
        let is_unready = health.last_seen().unready().is_some();
        for Alert { rule, windows, lasting } in &mut self.0 {
            let mut is_bad = false;
            for (test, window) in rule.tests.iter().zip(windows) {
                is_bad |= window.judge(test, &metrics, now);
            }
            // A node that starts, or has no leader, fails in many ways. Its conditions name the cause already.
            let is_explained = is_unready && !rule.lasts.is_zero();
            health.set(rule.condition, lasting.update(is_bad && !is_explained, now));
        }
    }
}

impl Window {
    fn judge(&mut self, test: &Test, metrics: &Metrics<'_>, now: Instant) -> bool {
        match *test {
            Test::Holds(holds) => holds(metrics),
            Test::Rises { counter, by, within } => self.growth([metrics.sum(counter), 0.0], within, now)[0] >= by,
            Test::Share { counts, above, within } => {
                let [bad, all] = self.growth(counts(metrics), within, now);
                bad > all * above
            }
        }
    }

    /// Records the counters, and returns how much they have grown `within` the last time.
    fn growth(&mut self, values: [f64; 2], within: Duration, now: Instant) -> [f64; 2] {
        self.0.push_back((now, values));
        while self.0.get(1).is_some_and(|(at, _)| now - *at >= within) {
            self.0.pop_front();
        }
        let (_, oldest) = self.0[0];
        [values[0] - oldest[0], values[1] - oldest[1]]
    }
}

#[cfg(test)]
mod tests;
