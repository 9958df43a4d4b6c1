//! Estimates how many connections the other fanouts of a tier have, from a few answers in each round. It does no IO.

use std::collections::{BTreeSet, VecDeque};

use rand::RngExt;
use rand::seq::SliceRandom as _;

/// The number of fanouts that are asked in each round.
const ASKED_MAX: usize = 8;
/// The estimate rests on this many of the latest answers, because the mean of a single round is noisy.
const COUNTS_MAX: usize = 32;

/// What a fanout has answered.
#[derive(Clone, Copy, Debug)]
pub(super) enum Answer {
    /// It is ready, is in the same tier, and has this many connections.
    Connections(u64),
    OtherTier,
    /// It isn't ready, or hasn't answered.
    Unready,
}

/// Fanouts are named by their IDs. An ID lasts as long as its process, so its tier never changes.
#[derive(Default)]
pub(super) struct Sample {
    /// The fanouts that may be in this tier, in the order in which they are asked.
    turns: VecDeque<String>,
    other_tiers: BTreeSet<String>,
    /// The latest count from each of the fanouts that have answered last.
    counts: VecDeque<(String, u64)>,
    /// How many fanouts of the first list haven't been asked yet.
    unasked: Option<usize>,
}

impl Sample {
    /// Replaces the list of all other fanouts.
    pub(super) fn set_fanouts(&mut self, ids: &BTreeSet<String>, random: &mut impl RngExt) {
        self.other_tiers.retain(|id| ids.contains(id));
        self.counts.retain(|(id, _)| ids.contains(id));
        self.turns = ids.difference(&self.other_tiers).cloned().collect();
        self.turns.make_contiguous().shuffle(random);
        self.unasked.get_or_insert(self.turns.len());
    }

    /// Returns the fanouts to ask in this round.
    pub(super) fn take_turns(&mut self) -> Vec<String> {
        let count = self.turns.len().min(ASKED_MAX);
        let asked = self.turns.iter().take(count).cloned().collect();
        self.turns.rotate_left(count);
        self.unasked = self.unasked.map(|unasked| unasked.saturating_sub(ASKED_MAX));
        asked
    }

    pub(super) fn on_answer(&mut self, id: String, answer: Answer) {
        self.counts.retain(|(counted, _)| *counted != id);
        match answer {
            Answer::Connections(count) => self.counts.push_back((id, count)),
            Answer::OtherTier => {
                self.turns.retain(|waiting| *waiting != id);
                self.other_tiers.insert(id);
            }
            Answer::Unready => {}
        }
        if self.counts.len() > COUNTS_MAX {
            self.counts.pop_front();
        }
    }

    /// The number of other fanouts that may be in this tier.
    pub(super) fn fanouts(&self) -> usize {
        self.turns.len()
    }

    /// Returns the counts to compare with. There are none until enough fanouts have been asked.
    pub(super) fn counts(&self) -> Vec<u64> {
        let is_enough = self.unasked == Some(0) || self.counts.len() == COUNTS_MAX;
        self.counts.iter().map(|(_, count)| *count).filter(|_| is_enough).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_tier_among_many_fanouts_is_found_and_then_asked_alone() {
        let ids: BTreeSet<String> = (0..100).map(|id| id.to_string()).collect();
        let mut sample = Sample::default();
        let mut round = || {
            sample.set_fanouts(&ids, &mut rand::rng());
            let asked = sample.take_turns();
            for id in &asked {
                sample.on_answer(id.clone(), if id == "7" { Answer::Connections(5) } else { Answer::OtherTier });
            }
            (asked.len(), sample.counts())
        };
        let rounds: Vec<_> = (0..20).map(|_| round()).collect();
        assert!(rounds[..12].iter().all(|round| *round == (ASKED_MAX, Vec::new())), "{rounds:?}");
        assert_eq!(rounds[19], (1, vec![5]));
    }

    #[test]
    fn a_fanout_that_is_gone_or_unready_no_longer_counts() {
        let mut sample = Sample::default();
        sample.set_fanouts(&["a", "b", "c"].map(String::from).into(), &mut rand::rng());
        for id in sample.take_turns() {
            sample.on_answer(id, Answer::Connections(1));
        }
        sample.on_answer("a".into(), Answer::Unready);
        sample.set_fanouts(&["a", "b"].map(String::from).into(), &mut rand::rng());
        assert_eq!(sample.counts(), [1]);
    }
}
