//! The messages of a cell whose followers keep up.

use raft::eraftpb::MessageType::{self, MsgAppend, MsgAppendResponse};

use super::*;

/// Delivers messages until none are left. Returns their types and numbers of entries.
fn exchange(cell: &mut Cell, is_lost: impl Fn(&Message) -> bool) -> Vec<(MessageType, usize)> {
    let mut seen = Vec::new();
    loop {
        let messages: Vec<_> = cell.nodes.iter_mut().flat_map(Node::work).collect();
        if messages.is_empty() {
            return seen;
        }
        for message in messages.into_iter().filter(|message| !is_lost(message)) {
            seen.push((message.msg_type(), message.entries.len()));
            let core = &mut cell.node(message.to).core;
            assert!(core.is_steady(core.applied().0) && core.is_routine(&message), "{message:?}");
            core.step(message);
        }
    }
}

#[test]
fn a_lone_write_takes_three_messages_for_each_follower() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"lone");
    let (entry, answer, commit) = ((MsgAppend, 1), (MsgAppendResponse, 0), (MsgAppend, 0));
    assert_eq!(exchange(&mut cell, |_| false), [entry, entry, answer, answer, commit, commit]);
    for node in &cell.nodes {
        assert_eq!(node.applied, [data(b"lone")]);
    }
}

#[test]
fn a_lost_acknowledgement_is_repeated_after_a_heartbeat() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"lone");
    exchange(&mut cell, |message| message.from == 3);
    let last = cell.node(1).core.last_index();
    assert_eq!(cell.node(1).core.replicated(), last - 1);
    cell.ticks(1);
    assert_eq!(cell.node(1).core.replicated(), last);
}

#[test]
fn work_that_may_read_the_disk_is_left_to_the_replica_thread() {
    let mut cell = Cell::new();
    let applied = cell.node(2).core.applied().0;
    cell.node(1).propose(b"lone");
    cell.settle();
    assert!(cell.node(2).core.is_steady(applied));
    cell.node(2).log.view().release(applied + 1);
    assert!(!cell.node(2).core.is_steady(applied));

    let leader = &mut cell.node(1).core;
    let mut answer = Message { from: 2, to: 1, term: leader.standing().term.0, ..Message::default() };
    answer.set_msg_type(MsgAppendResponse);
    assert!(leader.is_routine(&answer));
    assert!(!leader.is_routine(&Message { reject: true, ..answer.clone() }));
    leader.report_unreachable(MemberId(2));
    assert!(!leader.is_routine(&answer));
}
