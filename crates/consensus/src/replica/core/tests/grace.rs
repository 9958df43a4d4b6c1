//! Tests members that fall silent while they handle a huge entry.

use super::*;

/// Returns a cell whose leader has announced a command with 30 ticks of grace, but hasn't proposed it yet.
fn announced() -> Cell {
    let mut cell = Cell::new();
    cell.node(1).core.queue_internal(Pending {
        proposal_id: 1,
        command: vec![0; 48 << 20].into(),
        ..Pending::default()
    });
    let outputs = cell.node(1).core.take_ready().unwrap();
    assert!(outputs.append.is_none(), "the heartbeats leave before the entry is built");
    outputs.messages.into_iter().for_each(|message| cell.node(message.to).core.step(message));
    cell
}

#[test]
fn a_huge_entry_does_not_cost_the_leader_its_term() {
    let mut cell = announced();
    let term = cell.node(1).core.standing().term;
    cell.node(1).connected = false;
    cell.ticks(35);
    cell.node(1).connected = true;
    cell.ticks(3);
    assert_eq!((cell.leader(), cell.node(1).core.standing().term), (Some(0), term));
    assert!(cell.nodes.iter().all(|node| node.applied.len() == 1));
}

#[test]
fn a_leader_that_fails_during_the_grace_is_replaced() {
    let mut cell = announced();
    cell.node(1).core.withdraw(1);
    cell.node(1).connected = false;
    cell.ticks(70);
    assert!(cell.leader().is_some());
    assert!(!cell.node(1).core.standing().is_leader);
    assert!(cell.nodes.iter().all(|node| node.core.grace() == 0));
}

#[test]
fn the_grace_ends() {
    let mut cell = announced();
    cell.node(1).core.withdraw(1);
    cell.ticks(89);
    assert!(cell.nodes.iter().all(|node| node.core.grace() == 30));
    cell.ticks(1);
    assert!(cell.nodes.iter().all(|node| node.core.grace() == 0));
}
