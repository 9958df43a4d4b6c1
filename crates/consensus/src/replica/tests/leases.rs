//! Tests lease operations through a member's handle.

use tailwater_api::write::Caller;
use tailwater_state::Right;

use super::cluster::{Call, Cluster};
use super::*;

/// The apply thread's queue holds only a few hundred jobs, and entries need that space.
#[test]
fn a_thousand_questions_at_once_are_all_answered() {
    let mut cluster = Cluster::new(1);
    let id = cluster.leader();
    cluster.put(id, "a");
    let mut calls: Vec<Call<_>> = (0..1000)
        .map(|_| {
            let consensus = cluster.node(id).consensus.clone();
            cluster.call(async move { consensus.check_lease(Caller::default(), Right::Read, None).await })
        })
        .collect();
    assert!(calls.iter_mut().all(|call| call.poll().is_none()), "that thread had no turn yet");
    cluster.settle();
    assert!(calls.iter_mut().all(|call| matches!(call.poll(), Some(Ok(())))));
}

#[test]
fn leases_that_are_renewed_together_are_answered_in_order() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    for id in [5, 3] {
        let grant = pb::LeaseGrantRequest { id, ttl: 10 * id };
        cluster.ask(leader, Command::LeaseGrant(grant)).unwrap();
    }
    let consensus = cluster.node(leader).consensus.clone();
    let ids = [3, 4, 5, 3].map(LeaseId).to_vec();
    let call = cluster.call(async move { consensus.lease_keep_alive_all(ids).await });
    assert_eq!(cluster.wait(call).unwrap(), [Some(30), None, Some(50), Some(30)]);
    let follower = leader % 3 + 1;
    let consensus = cluster.node(follower).consensus.clone();
    let call = cluster.call(async move { consensus.lease_keep_alive_all(vec![LeaseId(3)]).await });
    assert!(matches!(cluster.wait(call), Err(ProposeError::NoLeader)));
}

/// Steps all threads except the leader's apply thread.
fn run_without_apply(cluster: &mut Cluster, leader: u64) {
    for _ in 0..20 {
        for id in 1..=3 {
            for thread in [0, 1, 2].into_iter().filter(|thread| (id, *thread) != (leader, 2)) {
                cluster.node(id).turn(thread);
            }
        }
        cluster.deliver_mail();
    }
}

#[test]
fn a_renewal_waits_for_the_apply_thread_only_if_its_lease_is_being_revoked() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    for id in [1, 2] {
        cluster.ask(leader, Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })).unwrap();
    }
    let mut revoke = cluster.propose(leader, Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 2 }));
    run_without_apply(&mut cluster, leader);
    let [mut kept, mut revoked] = [1, 2].map(LeaseId).map(|id| {
        let consensus = cluster.node(leader).consensus.clone();
        cluster.call(async move {
            consensus.check_lease(Caller::default(), Right::Write, Some(id)).await?;
            consensus.lease_keep_alive(id).await
        })
    });
    run_without_apply(&mut cluster, leader);
    assert!(matches!(kept.poll(), Some(Ok(Some(60)))));
    assert!(revoke.poll().is_none() && revoked.poll().is_none());
    assert_eq!(cluster.wait(revoked).unwrap(), None);
}
