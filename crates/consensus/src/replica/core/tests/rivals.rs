//! How members' knowledge of each other's pasts affects elections.

use super::*;

impl Group {
    /// Returns the committed entry that a member would report.
    fn known(&self, id: usize) -> Known {
        let core = &self.nodes[id - 1].core;
        let (index, log) = (core.committed(), &core.node.raft.raft_log);
        Known { from: id as u64, index, term: log.term(index).unwrap() }
    }
}

#[test]
fn committed_entries_on_one_member_cannot_be_outvoted() {
    for seed in 0..10 {
        let mut group = Group::new();
        group.node(1).propose(b"a");
        group.settle();
        group.ticks(2);
        let disks = [0, 1].map(|at| group.nodes[at].saved_disk());
        for command in [b"b", b"c"] {
            group.node(1).propose(command);
            group.settle();
        }
        group.ticks(2);
        for (at, disk) in disks.into_iter().enumerate() {
            group.nodes[at] = node_at(at as u64 + 1, disk, false);
            group.nodes[at].core.config.seed += 100 * seed;
        }
        let known = group.known(3);
        (1..=2).for_each(|id| group.node(id).core.learn_committed(known));
        group.ticks(60);
        assert_eq!(group.leader(), Some(2), "seed {seed}");
        for node in &group.nodes {
            assert_eq!(node.applied, [data(b"a"), data(b"b"), data(b"c")], "seed {seed}");
        }
    }
}

#[test]
fn reported_commit_indexes_never_block_an_election_in_a_healthy_cell() {
    let mut group = Group::new();
    for round in 0..20 {
        let leader = group.leader().unwrap();
        // One follower lags, and the leader dies.
        let behind = (leader + 1 + round % 2) % 3;
        group.nodes[behind].connected = false;
        group.nodes[leader].propose(b"x");
        group.settle();
        group.nodes[behind].connected = true;
        for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            let known = group.known(from);
            group.node(to).core.learn_committed(known);
        }
        group.nodes[leader].connected = false;
        group.ticks(60);
        assert!(group.leader().is_some(), "round {round}");
        group.nodes[leader].connected = true;
        group.ticks(5);
    }
}

#[test]
fn a_member_that_stands_aside_neither_leads_nor_votes() {
    let mut group = Group::new();
    group.node(1).core.stand_aside(true);
    assert!(!group.nodes[0].core.standing().is_leader);
    group.node(2).connected = false;
    group.ticks(60);
    assert_eq!(group.leader(), None, "the third member gets no vote");
    group.node(1).core.stand_aside(false);
    group.ticks(60);
    assert!(group.leader().is_some());
}
