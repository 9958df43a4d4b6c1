//! Tests lease operations through a member's handle.

use tailwater_api::write::Caller;

use super::cluster::{Call, Cluster};
use super::*;
use crate::Right;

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
