//! Runs worlds that keep losing their leader.

use tailwater_sim::{FailoverBug, Guarantee, run_failover};

use crate::fresh_seeds;
use crate::planted::assert_found;

#[test]
fn one_lost_leader_fails_no_write_and_none_runs_twice() {
    let (mut settled, mut sent_again) = (0, 0);
    for seed in (1..=3).chain(fresh_seeds(1, 200)) {
        let report = run_failover(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} FAILOVER=1");
        assert!(report.broken_routes > 0, "seed {seed}: {report:?}");
        settled += report.settled;
        sent_again += report.sent_again;
    }
    assert!(settled > 0 && sent_again > 0);
}

#[test]
fn a_seed_gives_the_same_world_again() {
    assert_eq!(run_failover(4, None, None).unwrap(), run_failover(4, None, None).unwrap());
}

fn stored_seed(bug: FailoverBug) -> u64 {
    match bug {
        FailoverBug::TermUnchecked => 3,
        FailoverBug::SettledEarly => 3,
        FailoverBug::RestoreUnnoticed => 7,
        FailoverBug::SilenceIgnored => 5,
        _ => 1,
    }
}

#[test]
fn each_planted_bug_makes_a_write_run_twice() {
    assert_found(FailoverBug::OF_WRITES, stored_seed, 100, |bug, seed| {
        run_failover(seed, Some(bug), None).unwrap().violation.filter(|it| it.guarantee == Guarantee::AtMostOnce)
    });
}

#[test]
fn a_misjudged_route_is_found() {
    assert_found(FailoverBug::OF_ROUTES, stored_seed, 100, |bug, seed| {
        run_failover(seed, Some(bug), None).unwrap().violation.filter(|it| it.guarantee == Guarantee::Routed)
    });
}
