//! Closes some of a fanout's connections when it has far more than its share, so that new fanouts get some of the load.
//!
//! Each fanout decides independently, based on the `/status` of a sample of the others. The load balancer picks a
//! client's next node, and may pick the same one again. So a fanout checks that closing connections helps, and backs
//! off if it doesn't.

mod sample;
mod survey;

use std::time::Duration;

use survey::Survey;
use tailwater_report::cluster_status::Asking;
use tailwater_report::status::Status;

use crate::clients::watching::Watching;

const CLOSED: &str = "tailwater_rebalanced_connections_total";
const ROUND: Duration = Duration::from_secs(5);
/// Number of rounds after which a fanout checks whether closing connections has helped.
const TRIAL_ROUNDS: u32 = 6;
/// The initial and maximum backoff, in rounds.
const PAUSES: (u32, u32) = (12, 720);

/// The rebalancing logic, without IO.
#[derive(Default)]
struct Balance {
    others: usize,
    trial: Option<Trial>,
    last_pause: u32,
    pause_left: u32,
}

struct Trial {
    own: u64,
    excess: u64,
    closed: u64,
    rounds: u32,
}

impl Balance {
    /// Records the number of other fanouts. A new one is a reason to try again soon.
    fn on_fanouts(&mut self, others: usize) {
        if others > std::mem::replace(&mut self.others, others) {
            self.pause_left = self.pause_left.min(PAUSES.0);
        }
    }

    /// Returns how many connections to close in this round. `others` holds the counts of some other fanouts.
    fn round(&mut self, own: u64, others: &[u64]) -> u64 {
        let mean = (own + others.iter().sum::<u64>()).div_ceil(others.len() as u64 + 1);
        let excess = own.saturating_sub(mean);
        // The threshold for starting to rebalance is higher than the one for stopping, which keeps connections from
        // moving back and forth.
        let allowed = if self.trial.is_some() { mean / 20 } else { mean / 5 + 1 };
        self.pause_left = self.pause_left.saturating_sub(1);
        if excess <= allowed || self.pause_left > 0 {
            if self.trial.take().is_some() && !others.is_empty() {
                self.last_pause = 0;
            }
            return 0;
        }
        let ended = self.trial.take_if(|trial| trial.rounds == TRIAL_ROUNDS);
        // The excess alone isn't reliable, because the mean is an estimate.
        let has_helped =
            |trial: &Trial| excess + trial.closed / 20 < trial.excess || own + trial.closed / 20 < trial.own;
        if ended.is_some_and(|trial| !has_helped(&trial)) {
            self.last_pause = (2 * self.last_pause).clamp(PAUSES.0, PAUSES.1);
            self.pause_left = self.last_pause;
            tracing::warn!(
                own,
                mean,
                rounds = self.pause_left,
                "pausing rebalancing, because clients keep reconnecting to this fanout"
            );
            return 0;
        }
        let count = excess.min(own.div_ceil(10));
        let trial = self.trial.get_or_insert(Trial { own, excess, closed: 0, rounds: 0 });
        trial.rounds += 1;
        trial.closed += count;
        tracing::info!(own, mean, count, "rebalancing connections");
        count
    }
}

/// Runs until dropped. `describe` returns this node's status.
pub(super) async fn run(tier: &str, watching: &Watching, asking: &Asking, describe: impl Fn() -> Status) {
    let mut balance = Balance::default();
    let mut survey = Survey::new(tier, asking);
    let mut failed_rounds = 0;
    let closed = metrics::counter!(CLOSED);
    loop {
        // A node with only one or two connections never needs to rebalance.
        let errors = if watching.count() > 2 {
            survey.round(describe()).await
        } else {
            survey = Survey::new(tier, asking);
            Vec::new()
        };
        failed_rounds = if errors.is_empty() { 0 } else { failed_rounds + 1 };
        if failed_rounds % PAUSES.1 == TRIAL_ROUNDS {
            tracing::warn!(
                ?errors,
                "rebalancing is ignoring nodes that aren't responding; if they use TLS, check --replica-server-names"
            );
        }
        balance.on_fanouts(survey.sample.fanouts());
        let count = u32::try_from(balance.round(watching.count(), &survey.sample.counts())).unwrap_or(0);
        for _ in 0..count {
            closed.increment(watching.rebalance_one().into());
            tokio::time::sleep(ROUND / 2 / count).await;
        }
        // Give the last client time to reconnect before counting again.
        tokio::time::sleep(if count > 0 { ROUND / 2 } else { ROUND }).await;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::sample::{Answer, Sample};
    use super::*;

    #[test]
    fn four_fanouts_even_out_within_three_minutes_and_then_rest() {
        for seed in 0..200 {
            let (mut random, mut counts) = (StdRng::seed_from_u64(seed), [100, 100, 0, 0]);
            let mut balances = counts.map(|_| Balance::default());
            for round in 0..200 {
                for (at, balance) in balances.iter_mut().enumerate() {
                    let closed = balance.round(counts[at], &[&counts[..at], &counts[at + 1..]].concat());
                    assert!(round < 36 || closed == 0 && counts[at] <= 61, "seed {seed}, round {round}: {counts:?}");
                    counts[at] -= closed;
                    (0..closed).for_each(|_| counts[random.random_range(0..4)] += 1);
                }
            }
        }
    }

    /// The load balancer is fair, so no fanout has a reason to pause.
    #[test]
    fn a_doubled_fleet_evens_out_by_samples_and_then_rests() {
        for size in [32, 128] {
            let mut random = StdRng::seed_from_u64(size as u64);
            let mut counts: Vec<u64> = (0..size).map(|at| if at < size / 2 { 200 } else { 0 }).collect();
            let mut fanouts: Vec<(Balance, Sample)> = (0..size).map(|_| Default::default()).collect();
            for (at, (_, sample)) in fanouts.iter_mut().enumerate() {
                sample.set_fanouts(&(0..size).filter(|id| *id != at).map(|id| id.to_string()).collect(), &mut random);
            }
            for round in 0..120 {
                for (at, (balance, sample)) in fanouts.iter_mut().enumerate() {
                    for id in sample.take_turns() {
                        let count = counts[id.parse::<usize>().expect("a number")];
                        sample.on_answer(id, Answer::Connections(count));
                    }
                    let closed = balance.round(counts[at], &sample.counts());
                    assert_eq!(balance.pause_left, 0, "{size} fanouts, round {round}: {counts:?}");
                    assert!(round < 36 || counts[at] <= 130, "{size} fanouts, round {round}: {counts:?}");
                    assert!(round < 90 || closed == 0, "{size} fanouts, round {round}: {counts:?}");
                    counts[at] -= closed;
                    (0..closed).for_each(|_| counts[random.random_range(0..size)] += 1);
                }
            }
        }
    }

    #[test]
    fn it_backs_off_when_clients_come_back() {
        let mut balance = Balance::default();
        let mut hour = || (0..PAUSES.1).map(|_| balance.round(100, &[0])).sum::<u64>();
        assert_eq!([hour(), hour(), hour()], [360, 60, 60]);
    }

    #[test]
    fn a_fanout_that_is_alone_or_near_the_mean_closes_nothing() {
        for (own, others) in [(100, &[][..]), (3, &[0]), (120, &[80])] {
            assert_eq!(Balance::default().round(own, others), 0);
        }
    }
}
