//! Followers whose streams from the leader have ended.

use super::*;

fn suspect(cell: &mut Cell, followers: &[u64], leader: u64) {
    for id in followers {
        cell.node(*id).core.report_disconnected(MemberId(leader));
        cell.settle();
    }
}

#[test]
fn a_successor_serves_without_a_tick_whoever_notices_first() {
    for (order, behind) in [[2, 3], [3, 2]].into_iter().flat_map(|order| [(order, false), (order, true)]) {
        let mut cell = Cell::new();
        cell.node(2).connected = !behind;
        cell.node(1).propose(b"last");
        cell.settle();
        cell.node(2).connected = true;
        cell.node(1).connected = false;
        suspect(&mut cell, &order, 1);
        assert!(cell.nodes[cell.leader().unwrap()].core.serves());
        assert_eq!(cell.node(2).applied, [data(b"last")]);
    }
}

#[test]
fn one_follower_deposes_nobody_and_suspects_seldom() {
    let mut cell = Cell::new();
    let before = cell.node(2).core.standing();
    suspect(&mut cell, &[2], 1);
    cell.ticks(50);
    suspect(&mut cell, &[2, 3], 1);
    assert_eq!(cell.node(2).core.standing(), before);
    cell.ticks(50);
    assert_eq!(cell.node(3).core.standing(), before);
}

#[test]
fn the_end_of_a_follower_changes_nothing() {
    let mut cell = Cell::new();
    suspect(&mut cell, &[1, 2], 3);
    assert_eq!([1, 2].map(|id| cell.node(id).core.standing().leader), [MemberId(1); 2]);
}

#[test]
fn a_recovering_member_does_not_campaign() {
    let mut cell = Cell::new();
    cell.node(2).core.begin_recovery(100);
    suspect(&mut cell, &[2], 1);
    assert_eq!(cell.node(2).core.node.raft.state, StateRole::Follower);
}

/// Returns a cell in which these members have ten times the election timeout of the others.
fn with_slow(slow: &[u64]) -> Cell {
    let mut cell = Cell::new();
    for node in &mut cell.nodes {
        node.core.set_election_timeouts(|id| Duration::from_secs(if slow.contains(&id.0) { 10 } else { 1 }));
    }
    cell
}

#[test]
fn a_slower_member_leads_only_if_its_log_is_longer_and_nobody_waits_for_a_tick() {
    for (order, behind) in [[2, 3], [3, 2]].into_iter().flat_map(|order| [(order, false), (order, true)]) {
        let mut cell = with_slow(&[3]);
        cell.node(2).connected = !behind;
        cell.node(1).propose(b"last");
        cell.settle();
        cell.node(2).connected = true;
        cell.node(1).connected = false;
        suspect(&mut cell, &order, 1);
        assert!(cell.node(if behind { 3 } else { 2 }).core.serves(), "{order:?}, {behind}");
    }
}

#[test]
fn slower_members_do_not_wait_for_the_leader_that_they_have_lost() {
    let mut cell = with_slow(&[2, 3]);
    cell.node(1).connected = false;
    suspect(&mut cell, &[2, 3], 1);
    assert!(cell.leader().is_some());
}

#[test]
fn a_slower_member_returns_to_a_leader_that_lives() {
    let mut cell = with_slow(&[3]);
    let before = cell.node(3).core.standing();
    suspect(&mut cell, &[3], 1);
    cell.ticks(1);
    assert_eq!(cell.node(3).core.standing(), before);
}

#[test]
fn a_leader_hands_over_to_the_faster_member() {
    for (slow, fast) in [(2, 3), (3, 2)] {
        let mut cell = with_slow(&[slow]);
        cell.node(1).core.hand_over(vec![MemberId(2), MemberId(3)]);
        cell.settle();
        assert!(cell.node(fast).core.serves());
    }
}
