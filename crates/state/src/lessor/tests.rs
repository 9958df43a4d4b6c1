#![allow(clippy::unwrap_used)]

use super::*;

const RETRY: u64 = 3;
/// The keepalive timeout in ticks.
const PATIENCE: u64 = 70;
const A: LeaseId = LeaseId(1);

/// Returns a leader's lessor with 100 ms ticks and lease A.
fn leading(ttl: i64) -> Lessor {
    let mut lessor = Lessor::new(100);
    lessor.promote(10, &BTreeMap::new());
    lessor.apply(LeaseChange::Granted(A, ttl));
    lessor
}

fn pass(lessor: &mut Lessor, ticks: u64) {
    (0..ticks).for_each(|_| lessor.tick());
}

#[test]
fn a_lease_expires_after_its_ttl_and_not_before() {
    let mut lessor = leading(2);
    assert_eq!(lessor.time_to_live(A), Some((2, 1)), "as etcd, which has always spent some of it");
    pass(&mut lessor, 12);
    assert_eq!(lessor.time_to_live(A), Some((2, 0)), "0.8 s are left, rounded down");
    pass(&mut lessor, 9);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    lessor.tick();
    assert_eq!(lessor.take_expired(RETRY), [1]);
    pass(&mut lessor, 100);
    assert_eq!(lessor.time_to_live(A), Some((2, 0)), "never negative");
}

#[test]
fn an_expiry_that_was_lost_is_proposed_again() {
    let mut lessor = leading(1);
    pass(&mut lessor, 12);
    assert_eq!(lessor.take_expired(RETRY), [1]);
    pass(&mut lessor, RETRY - 1);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    lessor.tick();
    assert_eq!(lessor.take_expired(RETRY), [1]);
    lessor.apply(LeaseChange::Gone(A));
    pass(&mut lessor, 100);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
}

#[test]
fn a_pending_keepalive_blocks_expiry_even_for_a_new_lease() {
    let mut lessor = Lessor::new(100);
    lessor.promote(10, &BTreeMap::new());
    // The lease is granted between two keepalives. When the first ends, the second must still protect the lease.
    lessor.announce(A, PATIENCE);
    lessor.apply(LeaseChange::Granted(A, 1));
    lessor.announce(A, PATIENCE);
    pass(&mut lessor, 12);
    lessor.give_up(A);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    assert!(matches!(lessor.renew(A), Renewal::Renewed { ttl: 1, checkpointed: false }));
    lessor.give_up(A);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    pass(&mut lessor, 12);
    assert_eq!(lessor.take_expired(RETRY), [1]);
    assert!(lessor.announced.is_empty());
}

#[test]
fn a_keepalive_of_an_expiring_lease_learns_the_outcome_or_that_there_is_none() {
    let mut lessor = leading(1);
    pass(&mut lessor, 12);
    lessor.take_expired(RETRY);
    let Renewal::Expiring(mut gone) = lessor.renew(A) else { panic!("expired") };
    lessor.apply(LeaseChange::Gone(A));
    assert_eq!(gone.try_recv(), Ok(()));
    assert!(matches!(lessor.renew(A), Renewal::Unknown));

    lessor.apply(LeaseChange::Granted(A, 1));
    pass(&mut lessor, 12);
    lessor.take_expired(RETRY);
    let Renewal::Expiring(mut gone) = lessor.renew(A) else { panic!("expired") };
    lessor.demote();
    assert_eq!(gone.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    assert!(matches!(lessor.renew(A), Renewal::NotLeader));
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0], "only a leader's clock counts");
    // The next term resets the lease's timer.
    lessor.promote(10, &BTreeMap::new());
    assert!(matches!(lessor.renew(A), Renewal::Renewed { .. }));
}

#[test]
fn a_new_leader_adds_an_election_timeout() {
    let mut lessor = leading(1);
    pass(&mut lessor, 9);
    lessor.promote(10, &BTreeMap::new());
    pass(&mut lessor, 21);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    lessor.tick();
    assert_eq!(lessor.take_expired(RETRY), [1]);
}

#[test]
fn long_leases_are_checkpointed_every_five_minutes_and_a_new_leader_starts_from_there() {
    let mut lessor = leading(1000);
    lessor.apply(LeaseChange::Granted(LeaseId(2), 300));
    pass(&mut lessor, 2999);
    assert_eq!(lessor.take_checkpoints(), []);
    lessor.tick();
    assert_eq!(lessor.take_checkpoints(), [(A, 700)], "a lease of five minutes needs none");
    assert_eq!(lessor.take_checkpoints(), []);
    pass(&mut lessor, 3000);
    assert_eq!(lessor.take_checkpoints(), [(A, 400)]);

    let mut next = Lessor::new(100);
    next.apply(LeaseChange::Granted(A, 1000));
    next.apply(LeaseChange::Checkpointed(A, 400));
    pass(&mut next, 5000);
    assert_eq!(next.take_checkpoints(), [], "only a leader makes them");
    next.promote(10, &BTreeMap::new());
    assert_eq!(next.time_to_live(A), Some((1000, 400)));
}

#[test]
fn a_renewal_clears_the_checkpoint() {
    let mut lessor = leading(1000);
    pass(&mut lessor, 3000);
    assert_eq!(lessor.take_checkpoints(), [(A, 700)]);
    // This holds even if the checkpoint hasn't been applied yet.
    assert!(matches!(lessor.renew(A), Renewal::Renewed { ttl: 1000, checkpointed: true }));
    lessor.apply(LeaseChange::Checkpointed(A, 700));
    assert!(matches!(lessor.renew(A), Renewal::Renewed { checkpointed: true, .. }));
    lessor.apply(LeaseChange::Checkpointed(A, 0));
    assert!(matches!(lessor.renew(A), Renewal::Renewed { checkpointed: false, .. }));
    lessor.promote(10, &BTreeMap::new());
    assert_eq!(lessor.time_to_live(A), Some((1000, 1000)));
}

#[test]
fn expiries_and_checkpoints_are_proposed_in_bounded_batches() {
    let mut lessor = leading(1);
    for id in 2..=1200 {
        lessor.apply(LeaseChange::Granted(LeaseId(id), 1));
    }
    pass(&mut lessor, 12);
    let counts: Vec<_> = (0..4).map(|_| lessor.take_expired(RETRY).len()).collect();
    assert_eq!(counts, [500, 500, 200, 0]);

    let mut lessor = leading(1000);
    for id in 2..=1200 {
        lessor.apply(LeaseChange::Granted(LeaseId(id), 1000));
    }
    pass(&mut lessor, 3000);
    let counts: Vec<_> = (0..3).map(|_| lessor.take_checkpoints().len()).collect();
    assert_eq!(counts, [1000, 200, 0]);
}

#[test]
fn a_stalled_keepalive_protects_its_lease_only_until_it_times_out() {
    let mut lessor = leading(1);
    lessor.announce(A, PATIENCE);
    pass(&mut lessor, PATIENCE - 1);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    lessor.tick();
    assert_eq!(lessor.take_expired(RETRY), [1]);
    lessor.give_up(A);
    assert!(lessor.announced.is_empty());
}

#[test]
fn leases_are_listed_by_expiry_then_by_grant_or_renewal_order() {
    let mut lessor = Lessor::new(100);
    let ids = |lessor: &Lessor| lessor.ids().iter().map(|id| id.0).collect::<Vec<_>>();
    for (id, ttl) in [(7, 60), (3, 60), (9, 5), (5, 60), (1, 60)] {
        lessor.apply(LeaseChange::Granted(LeaseId(id), ttl));
    }
    assert_eq!(ids(&lessor), [9, 7, 3, 5, 1]);
    lessor.promote(10, &BTreeMap::new());
    assert_eq!(ids(&lessor), [9, 7, 3, 5, 1], "a new leader keeps the order");
    // The election timeout that a new leader adds is over.
    pass(&mut lessor, 10);
    for id in [3, 7] {
        assert!(matches!(lessor.renew(LeaseId(id)), Renewal::Renewed { .. }));
    }
    assert_eq!(ids(&lessor), [9, 5, 1, 3, 7], "a renewed lease comes after all that expire in the same tick");
    lessor.apply(LeaseChange::Gone(LeaseId(1)));
    assert_eq!(ids(&lessor), [9, 5, 3, 7]);
}

#[test]
fn handed_over_times_hold_at_a_member_with_other_ticks() {
    let mut old = leading(10);
    pass(&mut old, 70);
    let times = old.hand_over().unwrap().into_iter().collect();
    let mut next = Lessor::new(1000);
    next.apply(LeaseChange::Granted(A, 10));
    next.promote(10, &times);
    // 3 s and the old leader's spare ticks make four ticks. The new leader has its own spare ticks.
    pass(&mut next, 5);
    assert_eq!(next.take_expired(RETRY), [0i64; 0]);
    next.tick();
    assert_eq!(next.take_expired(RETRY), [1]);
}

#[test]
fn timers_that_were_handed_over_stand_still_and_renew_nothing() {
    let mut lessor = leading(1);
    assert_eq!(lessor.hand_over(), Some(vec![(A, 1200)]));
    pass(&mut lessor, 100);
    assert_eq!(lessor.take_expired(RETRY), [0i64; 0]);
    assert!(matches!(lessor.renew(A), Renewal::NotLeader));
    lessor.take_back();
    assert!(matches!(lessor.renew(A), Renewal::Renewed { .. }));
}

#[test]
fn no_time_is_handed_over_for_a_pending_keepalive_or_by_a_mirror() {
    let mut lessor = leading(1);
    lessor.announce(A, PATIENCE);
    assert_eq!(lessor.hand_over(), Some(Vec::new()));
    lessor.set_resting(true, 10);
    assert_eq!(lessor.hand_over(), None);
}
