#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use proptest::prelude::*;

use super::*;

fn failure(cause: Cause) -> Failure {
    Failure { cause, text: format!("{cause:?}") }
}

/// Runs a probe that succeeds only at the URL `working`. Returns the URLs that it has tried.
fn probe(health: &mut ReplicaHealth, working: usize) -> Vec<usize> {
    let mut tried = Vec::new();
    let mut next = health.begin_probe();
    while let Some(Try { url, .. }) = next {
        tried.push(url);
        if url == working {
            health.on_reached(true);
            break;
        }
        health.on_failure(url, failure([Cause::WrongAddress, Cause::NoConnection][url.min(1)]));
        next = health.next_try();
    }
    tried
}

fn usable() -> ReplicaHealth {
    let mut health = ReplicaHealth::new(1, Instant::now());
    health.on_discovery(true);
    assert_eq!(health.rank(), Rank::Unusable);
    probe(&mut health, 0);
    assert_eq!((health.rank(), health.is_probe_due()), (Rank::Usable, false));
    health
}

fn wait(health: &mut ReplicaHealth, time: Duration) {
    health.on_time(health.now + time);
}

#[test]
fn a_probe_tries_each_url_once_and_stays_at_the_one_that_works() {
    let mut health = ReplicaHealth::new(3, Instant::now());
    health.on_discovery(true);
    assert_eq!(probe(&mut health, 9), [0, 1, 2]);
    assert_eq!(health.problem().unwrap(), "WrongAddress; NoConnection; NoConnection");
    assert_eq!(health.wrong_address().unwrap(), "WrongAddress");
    assert_eq!(probe(&mut health, 1), [0, 1]);
    assert_eq!((health.rank(), health.problem(), health.is_probe_due()), (Rank::Usable, None, false));
    assert!(!health.on_failure(0, failure(Cause::NoConnection)), "a late failure of another URL");
    assert_eq!((health.rank(), probe(&mut health, 1)), (Rank::Usable, vec![1]));
    assert_eq!(probe(&mut health, 0), [1, 2, 0]);
}

#[test]
fn a_wrong_address_is_not_reported_while_another_url_may_work() {
    let mut health = ReplicaHealth::new(2, Instant::now());
    assert!(health.on_failure(0, failure(Cause::WrongAddress)));
    assert!(!health.on_failure(0, failure(Cause::WrongAddress)));
    assert!(!health.on_failure(0, failure(Cause::FailedCheck)));
    assert_eq!((health.wrong_address(), health.problem().unwrap().as_str()), (None, "WrongAddress"));
}

#[test]
fn a_refusal_ends_only_when_the_replica_says_that_it_serves() {
    for (refusal, rank) in [(Refusal::Unready, Rank::Unusable), (Refusal::AuditFails, Rank::LastResort)] {
        let mut health = usable();
        health.on_refusal(refusal);
        health.on_refusal(Refusal::AuditFails);
        health.on_reached(false);
        assert_eq!((health.rank(), health.is_probe_due()), (rank, true));
        health.on_reached(true);
        assert_eq!(health.rank(), Rank::Usable);
    }
}

#[test]
fn a_probe_makes_up_for_a_lost_call_but_not_for_a_timeout() {
    let mut health = usable();
    health.on_lost_call();
    assert_eq!(health.rank(), Rank::LastResort);
    probe(&mut health, 0);
    assert_eq!(health.rank(), Rank::Usable);
    assert!(health.on_timeout() && !health.on_timeout());
    probe(&mut health, 0);
    assert_eq!(health.rank(), Rank::LastResort);
    wait(&mut health, SUSPECT_FOR);
    assert_eq!(health.rank(), Rank::Usable);
}

#[test]
fn a_replica_without_answers_is_probed_and_only_once_at_a_time() {
    let mut health = usable();
    wait(&mut health, UNUSED_MAX / 2);
    health.on_answer();
    wait(&mut health, UNUSED_MAX / 2);
    assert!(!health.is_probe_due());
    wait(&mut health, UNUSED_MAX / 2);
    assert!(health.is_probe_due());
    assert_eq!([health.begin_probe(), health.begin_probe()], [Some(Try { url: 0, connects: false }), None]);
}

#[test]
fn a_replica_is_silent_after_three_steps_without_a_byte_if_another_can_take_its_calls() {
    let mut health = usable();
    let heard_at = Some(health.now);
    wait(&mut health, CHECK_STEP);
    assert_eq!(health.time_until_check(Some(Traffic { heard_at })), Some(QUIET_MAX - CHECK_STEP));
    wait(&mut health, QUIET_MAX);
    assert_eq!(health.time_until_check(None), Some(QUIET_MAX));
    assert_eq!(health.time_until_check(Some(Traffic { heard_at })), None);
    let ranks = [true, true, false, true].map(|has_substitute| {
        assert_eq!(health.on_check_step(heard_at, has_substitute), Some(health.rank() == Rank::Silent));
        health.rank()
    });
    assert_eq!(ranks, [Rank::Usable, Rank::Usable, Rank::Usable, Rank::Silent]);
    assert_eq!(health.on_check_step(Some(health.now), true), None);
    health.on_check_end();
    assert_eq!(health.rank(), Rank::Usable);
}

proptest! {
    #[test]
    fn a_replica_that_works_again_is_taken_back_after_anything(inputs in prop::collection::vec(0..10, 0..30), working in 0..3_usize) {
        let mut health = ReplicaHealth::new(3, Instant::now());
        for input in inputs {
            match input {
                0 => health.on_discovery(false),
                1 => health.on_restart(),
                2 => health.on_refusal(Refusal::Unready),
                3 => health.on_refusal(Refusal::AuditFails),
                4 => health.on_lost_call(),
                5 => health.on_unsent_call(),
                6 => _ = health.on_timeout(),
                7 => _ = health.on_failure(health.url(), failure(Cause::FailedCheck)),
                8 => _ = probe(&mut health, 9),
                _ => _ = probe(&mut health, 2),
            }
        }
        health.on_discovery(true);
        if health.is_probe_due() {
            probe(&mut health, working);
        }
        prop_assert!(health.rank() <= Rank::LastResort && health.may_connect());
        wait(&mut health, SUSPECT_FOR);
        prop_assert_eq!(health.rank(), Rank::Usable);
    }
}

#[test]
fn a_replica_without_a_route_is_a_last_resort_and_is_probed_until_it_has_one() {
    let mut health = ReplicaHealth::new(1, Instant::now());
    health.on_discovery(true);
    health.begin_probe();
    health.on_reached(true);
    assert!(health.on_route(true) && !health.on_route(true));
    health.on_answer();
    assert_eq!((health.rank(), health.is_probe_due()), (Rank::LastResort, true));
    assert!(!health.on_route(false));
    assert_eq!((health.rank(), health.is_probe_due()), (Rank::Usable, false));
}
