//! An orderly change of the leader renews no lease, and ends none early.

use raft::eraftpb::Message;
use raft_prost::Message as _;

use super::cluster::Cluster;
use super::*;

const LEASE: LeaseId = LeaseId(1);
const TICKS_PER_SECOND: usize = 50;

fn grant(id: i64) -> Command {
    Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 4 })
}

/// Returns a cluster whose lease has one of its four seconds left, its leader, and a follower.
fn aged() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.ask(leader, grant(LEASE.0)).unwrap();
    cluster.ticks(3 * TICKS_PER_SECOND);
    (cluster, leader, leader % 3 + 1)
}

fn renew(cluster: &mut Cluster, leader: u64) -> Result<Option<i64>, ProposeError> {
    let consensus = cluster.node(leader).consensus.clone();
    let call = cluster.call(async move { consensus.lease_keep_alive(LEASE).await });
    cluster.wait(call)
}

/// Asserts that the lease lasts for this many more seconds, and ends within the next.
fn assert_lasts(cluster: &mut Cluster, leader: u64, seconds: usize) {
    cluster.ticks(seconds * TICKS_PER_SECOND);
    assert_eq!(cluster.node(leader).consensus.leases(), [LEASE]);
    cluster.ticks(TICKS_PER_SECOND);
    assert_eq!(cluster.node(leader).consensus.leases(), []);
}

#[test]
fn a_lease_keeps_its_time_through_several_transfers() {
    let (mut cluster, leader, next) = aged();
    cluster.transfer(leader, next);
    cluster.transfer(next, leader);
    cluster.transfer(leader, next);
    assert_lasts(&mut cluster, next, 1);
}

#[test]
fn the_last_renewal_counts_and_none_is_acknowledged_after_the_times_have_left() {
    let (mut cluster, leader, next) = aged();
    assert_eq!(renew(&mut cluster, leader).unwrap(), Some(4));
    cluster.ticks(TICKS_PER_SECOND);
    let request = cluster.begin_transfer(leader, next);
    assert!(matches!(renew(&mut cluster, leader), Err(ProposeError::LeaderChanged)));
    cluster.node(next).consensus.receive(&request);
    assert_lasts(&mut cluster, next, 3);
}

#[test]
fn times_that_arrive_after_a_failed_transfer_are_not_used() {
    let (mut cluster, leader, next) = aged();
    let late = cluster.begin_transfer(leader, next);
    cluster.ticks(15);
    assert_eq!(renew(&mut cluster, leader).unwrap(), Some(4));
    cluster.node(next).consensus.receive(&late);
    cluster.settle();
    assert_eq!(cluster.leading(), Some(next));
    assert_lasts(&mut cluster, next, 4);
}

#[test]
fn times_that_arrive_again_in_a_later_term_are_not_used() {
    let (mut cluster, leader, next) = aged();
    let repeated = cluster.begin_transfer(leader, next);
    cluster.node(next).consensus.receive(&repeated);
    cluster.settle();
    assert_eq!(renew(&mut cluster, next).unwrap(), Some(4));
    cluster.transfer(next, leader);
    cluster.node(next).consensus.receive(&repeated);
    // Releases up to 0.6.0 send no times.
    let request = Message::decode(cluster.begin_transfer(leader, next)).unwrap();
    cluster.node(next).consensus.receive(&Message { context: Vec::new(), ..request }.encode_to_vec());
    cluster.settle();
    assert_eq!(cluster.leading(), Some(next));
    assert_lasts(&mut cluster, next, 4);
}

#[test]
fn a_lease_that_is_granted_again_does_not_get_the_time_of_the_old_one() {
    let (mut cluster, leader, next) = aged();
    let _revoke = cluster.propose(leader, Command::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE.0 }));
    let _grant = cluster.propose(leader, grant(LEASE.0));
    cluster.node(leader).turn(0);
    cluster.node(leader).consensus.shared.inbox.lock().move_leader = Some(vec![MemberId(next)]);
    // The leader applies nothing, so it hands over after half an election timeout.
    for _ in 0..9 {
        cluster.node(leader).tick_replica();
        cluster.node(leader).turn(1);
        cluster.deliver_mail();
        for follower in (1..=3).filter(|id| *id != leader) {
            (0..3).for_each(|thread| cluster.node(follower).turn(thread));
        }
        cluster.deliver_mail();
    }
    cluster.settle();
    assert_eq!(cluster.leading(), Some(next));
    assert_lasts(&mut cluster, next, 4);
}

#[test]
fn the_times_of_many_leases_are_handed_over() {
    let (mut cluster, leader, next) = aged();
    let thousands: i64 = tailwater_testkit::scaled(2, 100);
    for thousand in 1..=thousands {
        let _grants: Vec<_> = (0..1000).map(|id| cluster.propose(leader, grant(thousand * 1000 + id))).collect();
        cluster.settle();
    }
    cluster.ticks(2 * TICKS_PER_SECOND);
    cluster.transfer(leader, next);
    let lessor = cluster.node(next).consensus.shared.lessor.lock();
    let left: Vec<_> = lessor.ids().into_iter().map(|id| lessor.time_to_live(id).unwrap().1).collect();
    assert_eq!(left, vec![2; usize::try_from(thousands).unwrap() * 1000]);
}
