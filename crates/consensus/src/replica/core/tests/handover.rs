//! A leader finishes what it has proposed before it hands over.

use super::*;

/// The leader hasn't applied one command, which member 2 lacks, and has another one queued.
fn handing_over() -> Cell {
    let mut cell = Cell::new();
    cell.node(1).applies = false;
    cell.node(2).connected = false;
    cell.node(1).propose(b"proposed");
    cell.settle();
    cell.node(1).core.hand_over(vec![MemberId(2), MemberId(3)]);
    cell.node(1).propose(b"queued");
    cell.ticks(4);
    assert_eq!(cell.leader(), Some(0));
    cell
}

#[test]
fn the_member_with_most_entries_takes_over_once_all_are_applied() {
    let mut cell = handing_over();
    cell.node(1).apply();
    cell.settle();
    assert_eq!(cell.leader(), Some(2));
    assert_eq!(cell.node(3).applied, [data(b"proposed")]);
    assert_eq!(cell.node(1).core.abandon(), [1]);
}

#[test]
fn a_leader_that_applies_nothing_hands_over_after_half_an_election_timeout() {
    let mut cell = handing_over();
    cell.ticks(1);
    assert_eq!(cell.leader(), Some(2));
}
