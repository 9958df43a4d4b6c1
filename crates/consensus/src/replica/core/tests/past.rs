//! Members whose disks were rolled back, and the state that survives a restart.

use raft::eraftpb::MessageType;

use super::*;

#[test]
fn a_rolled_back_member_catches_up_before_it_votes() {
    let mut group = Group::new();
    group.node(1).propose(b"a");
    group.settle();
    group.ticks(2);
    let disk = group.nodes[2].saved_disk();
    for command in [b"b", b"c"] {
        group.node(1).propose(command);
        group.settle();
    }
    group.ticks(2);
    group.nodes[2] = node_at(3, disk, false);
    let node = group.node(1);
    node.core.tick();
    let heartbeat = node.work().into_iter().find(|message| message.to == 3).unwrap();
    group.node(3).core.step(heartbeat);
    assert!(group.nodes[2].core.doubt.is_some(), "it doesn't vote");
    assert!(group.nodes[2].core.missing() >= Some(Position(3)), "{:?}", group.nodes[2].core.missing());
    assert!(group.nodes[2].core.failure.is_none(), "it doesn't stop");
    // The member catches up without any new writes.
    group.ticks(12);
    assert_eq!(group.nodes[2].applied, group.nodes[0].applied);
    assert!(group.nodes[2].core.doubt.is_none() && group.nodes[2].core.missing().is_none());
}

#[test]
fn a_member_never_commits_an_entry_that_its_leader_replaced() {
    let mut group = Group::new();
    group.node(1).core.move_leader(MemberId(3));
    group.settle();
    assert_eq!(group.leader(), Some(2));
    // No other member receives this entry.
    group.node(3).propose(b"never committed");
    group.node(3).work();
    let disk = group.nodes[2].saved_disk();
    group.node(3).connected = false;
    group.ticks(60);
    group.node(3).connected = true;
    group.ticks(20);
    let leader = group.leader().unwrap();
    let ends = |group: &Group| group.nodes.iter().map(|node| node.log.view().last_index()).collect::<Vec<_>>();
    let before = ends(&group);
    // Roll member 3's disk back. Its log ends at the same index, but with a different entry.
    group.nodes[2] = node_at(3, disk, false);
    assert_eq!(ends(&group), before);
    for _ in 0..30 {
        group.ticks(1);
        assert!(group.nodes[2].applied.is_empty(), "{:?}", group.nodes[2].applied);
    }
    assert_eq!(group.nodes[2].core.committed(), group.nodes[leader].core.committed());
    group.nodes[leader].propose(b"a");
    group.settle();
    group.ticks(2);
    assert_eq!(group.nodes[2].applied, [data(b"a")]);
}

#[test]
fn a_member_that_restarts_in_doubt_still_knows_what_is_committed() {
    let mut group = Group::new();
    group.node(1).propose(b"a");
    group.settle();
    group.ticks(2);
    let old: Vec<_> = group.nodes.iter().map(Node::saved_disk).collect();
    for command in [b"b", b"c"] {
        group.node(1).propose(command);
        group.settle();
    }
    group.ticks(2);
    for (id, disk) in (1..).zip(old).skip(1) {
        group.nodes[id - 1] = node_at(id as u64, disk, false);
    }
    let node = group.node(1);
    node.core.tick();
    let heartbeat = node.work().into_iter().find(|message| message.to == 3).unwrap();
    group.node(3).core.step(heartbeat);
    group.node(3).work();
    let disk = group.nodes[2].saved_disk();
    group.nodes[2] = node_at(3, disk, false);
    // The leader's disk is rolled back too, and it reports its log end before it is disconnected.
    let disk = group.nodes[1].saved_disk();
    group.nodes[0] = node_at(1, disk, false);
    group.ticks(1);
    group.node(1).connected = false;
    group.ticks(60);
    assert_eq!(group.leader(), None, "acknowledged entries would be lost without a word");
}

/// Raft would count the response as acknowledging the leader's own entries up to that index.
#[test]
fn a_leader_ignores_responses_from_a_member_that_has_committed_more() {
    let mut group = Group::new();
    let term = group.nodes[0].core.standing().term.0;
    let answer = |kind, index, commit| {
        let mut answer = Message { from: 3, to: 1, term, index, commit, ..Default::default() };
        answer.set_msg_type(kind);
        answer
    };
    let (append, heartbeat) = (MessageType::MsgAppendResponse, MessageType::MsgHeartbeatResponse);
    group.node(2).connected = false;
    group.node(3).connected = false;
    group.node(1).core.step(answer(append, 5, 5));
    for command in [b"a", b"b", b"c", b"d", b"e", b"f"] {
        group.node(1).propose(command);
        let sent = group.node(1).work();
        assert!(
            sent.iter().all(|message| message.to == 2),
            "it might take them for a continuation of its own: {sent:?}"
        );
    }
    // The leader now has an entry at that index, but member 3 has a different one.
    group.node(1).core.step(answer(append, 5, 5));
    group.node(1).core.step(answer(heartbeat, 0, 5));
    assert_eq!(group.nodes[0].core.committed(), 1);
    assert_eq!(group.nodes[0].core.strays(), [(MemberId(3), Position(5))]);
    // Member 3 returns with a different disk.
    group.node(1).core.step(answer(heartbeat, 0, 1));
    group.node(1).core.step(answer(append, 7, 1));
    assert_eq!(group.nodes[0].core.committed(), 7);
    assert!(group.nodes[0].core.strays().is_empty());
}

#[test]
fn the_commit_index_survives_a_restart_without_extra_syncs() {
    let mut group = Group::new();
    group.node(1).propose(b"a");
    group.settle();
    group.ticks(2);
    let syncs: Vec<_> = group.nodes.iter().map(|node| node.syncs).collect();
    group.ticks(5);
    for node in &group.nodes {
        assert_eq!((node.core.committed(), node.remembered()), (2, 2), "noted with a tick");
    }
    assert_eq!(group.nodes.iter().map(|node| node.syncs).collect::<Vec<_>>(), syncs);
    for command in [b"b", b"c"] {
        group.node(1).propose(command);
        group.settle();
    }
    for (node, syncs) in group.nodes.iter().zip(syncs) {
        assert_eq!(node.remembered(), 3, "noted with the next batch");
        assert_eq!(node.syncs, syncs + 2);
    }
}

#[test]
fn a_member_refuses_leaders_that_would_replace_what_is_committed() {
    let mut group = Group::new();
    group.node(1).propose(b"a");
    group.settle();
    group.ticks(2);
    let old = [group.nodes[0].saved_disk(), group.nodes[1].saved_disk()];
    for command in [b"b", b"c", b"d"] {
        group.node(1).propose(command);
        group.settle();
    }
    group.ticks(2);
    // The other members are rolled back and continue without member 3, which then restarts.
    for (at, disk) in old.into_iter().enumerate() {
        group.nodes[at] = node_at(at as u64 + 1, disk, false);
    }
    group.node(3).connected = false;
    group.node(1).core.node.campaign().unwrap();
    group.settle();
    for command in [b"x", b"y", b"z"] {
        group.node(1).propose(command);
        group.settle();
    }
    let disk = group.nodes[2].saved_disk();
    group.nodes[2] = node_at(3, disk, false);
    group.ticks(30);
    let kept = [data(b"a"), data(b"b"), data(b"c"), data(b"d")];
    assert_eq!(group.nodes[2].applied, kept);
    assert_eq!(group.nodes[2].core.standing().leader, MemberId(0), "it doesn't take part");
    assert_eq!(group.nodes[1].applied, [data(b"a"), data(b"x"), data(b"y"), data(b"z")]);
}

/// The member has accepted the leader's entries, but its stored log still has the entries that they replace.
#[test]
fn a_leader_that_repeats_its_entries_at_once_is_not_refused() {
    let mut group = Group::new();
    group.node(1).propose(b"a");
    group.settle();
    let term = group.nodes[0].core.standing().term.0;
    group.node(1).propose(b"never committed");
    let sent = group.node(1).work();
    let node = group.node(2);
    sent.into_iter().filter(|message| message.to == 2).for_each(|message| node.core.step(message));
    node.work();
    let entries = (3..=4).map(|index| Entry { index, term: term + 1, ..Default::default() }).collect();
    let (from, to, term, log_term) = (3, 2, term + 1, term);
    let mut append = Message { from, to, term, index: 2, log_term, entries, commit: 4, ..Default::default() };
    append.set_msg_type(MessageType::MsgAppend);
    node.core.step(append.clone());
    node.core.step(append);
    assert_eq!(node.core.standing().leader, MemberId(3));
    assert_eq!(node.core.committed(), 4);
}

#[test]
fn a_candidate_that_lacks_what_is_committed_gets_no_vote() {
    let mut group = Group::new();
    for command in [b"a", b"b"] {
        group.node(1).propose(command);
        group.settle();
    }
    group.ticks(2);
    let term = group.nodes[0].core.standing().term.0;
    for kind in [MessageType::MsgRequestPreVote, MessageType::MsgRequestVote] {
        let (from, to, index) = (1, 2, 2);
        let mut request = Message { from, to, index, term: term + 2, log_term: term + 1, ..Default::default() };
        request.set_msg_type(kind);
        // Mark the request as a leadership transfer. Otherwise a member that has a leader wouldn't vote.
        request.context = b"CampaignTransfer".as_slice().into();
        group.node(2).core.step(request.clone());
        assert!(group.node(2).work().iter().all(|answer| answer.reject), "{kind:?}");
        request.index = 3;
        group.node(2).core.step(request);
        assert!(group.node(2).work().iter().any(|answer| !answer.reject), "{kind:?}");
    }
}
