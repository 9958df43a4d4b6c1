//! Tracks members that can't start because their data directory is empty, based on their recent queries to this member.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_transport::{Asker, Start};

/// How long a waiting member is remembered. It sends several queries per second.
const WAITS_FOR: Duration = Duration::from_secs(10);
/// How long a member must have been waiting before it counts as stuck. This allows for founding members that start
/// slightly later than the local member.
const WAITS_MIN: Duration = Duration::from_secs(3);
/// How long a refused member is remembered. It queries again only after a restart, which Kubernetes delays by up to 5
/// minutes.
const REFUSED_FOR: Duration = Duration::from_secs(360);
/// Maximum number of members to remember, and maximum size of each one's name and URLs.
const ASKERS_MAX: usize = 32;
const ASKER_BYTES_MAX: usize = 4096;

/// The members that have recently sent a query.
#[derive(Default)]
pub struct Askers {
    /// The times of each member's first and latest query in a given state.
    asked: Mutex<BTreeMap<Asker, (Instant, Instant)>>,
}

impl Askers {
    /// Records a query from a member with an empty data directory.
    pub fn hear(&self, asker: Asker) {
        self.hear_at(asker, Instant::now());
    }

    /// Returns the members that currently can't start. `runs` reports whether a member has started since its query.
    pub(crate) fn stuck(&self, runs: impl Fn(&Asker) -> bool) -> Vec<Asker> {
        self.stuck_at(runs, Instant::now())
    }

    fn hear_at(&self, asker: Asker, now: Instant) {
        let bytes = asker.name.len() + asker.peer_urls.iter().map(String::len).sum::<usize>();
        if asker.start == Start::Begun || asker.name.is_empty() || bytes > ASKER_BYTES_MAX {
            return;
        }
        let mut asked = self.asked.lock();
        if asked.len() < ASKERS_MAX || asked.contains_key(&asker) {
            asked.entry(asker).or_insert((now, now)).1 = now;
        }
    }

    fn stuck_at(&self, runs: impl Fn(&Asker) -> bool, now: Instant) -> Vec<Asker> {
        let mut asked = self.asked.lock();
        asked.retain(|asker, (_, last)| {
            let kept = if asker.start == Start::Refused { REFUSED_FOR } else { WAITS_FOR };
            now.duration_since(*last) < kept && !runs(asker)
        });
        let is_refused = |asker: &Asker| asked.contains_key(&Asker { start: Start::Refused, ..asker.clone() });
        let is_stuck = |(asker, (first, last)): &(&Asker, &(Instant, Instant))| match asker.start {
            Start::Refused => true,
            _ => last.duration_since(*first) >= WAITS_MIN && !is_refused(asker),
        };
        asked.iter().filter(is_stuck).map(|(asker, _)| asker.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asker(start: Start) -> Asker {
        Asker { name: "a".into(), peer_urls: vec!["http://a:2380".into()], start }
    }

    #[test]
    fn waiting_and_refused_members_are_reported() {
        let (askers, begun) = (Askers::default(), Instant::now());
        let at = |seconds: u64| begun + Duration::from_secs(seconds);
        let stuck =
            |seconds| askers.stuck_at(|_| false, at(seconds)).into_iter().map(|one| one.start).collect::<Vec<_>>();
        askers.hear_at(asker(Start::Begun), at(0));
        askers.hear_at(asker(Start::Waits), at(0));
        assert!(stuck(1).is_empty(), "it founds the cluster with the others");
        askers.hear_at(asker(Start::Waits), at(4));
        assert_eq!(stuck(4), [Start::Waits]);
        askers.hear_at(asker(Start::Refused), at(5));
        assert_eq!(stuck(5), [Start::Refused]);
        assert_eq!(stuck(300), [Start::Refused], "it isn't started again at once");
        assert!(stuck(400).is_empty());
    }

    #[test]
    fn a_member_that_runs_is_forgotten() {
        let (askers, now) = (Askers::default(), Instant::now());
        askers.hear_at(asker(Start::Refused), now);
        assert!(askers.stuck_at(|one| one.name == "a", now).is_empty());
        assert!(askers.stuck_at(|_| false, now).is_empty());
    }

    #[test]
    fn memory_for_askers_is_bounded() {
        let (askers, now) = (Askers::default(), Instant::now());
        let named = |name: String| Asker { name, ..asker(Start::Refused) };
        askers.hear_at(named("x".repeat(ASKER_BYTES_MAX)), now);
        (0..2 * ASKERS_MAX).for_each(|at| askers.hear_at(named(at.to_string()), now));
        assert_eq!(askers.stuck_at(|_| false, now).len(), ASKERS_MAX);
    }
}
