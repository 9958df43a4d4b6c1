//! Tests that each election has a unique term, even if members forget earlier terms.

use super::*;

/// A moment in 2026, in seconds since 1970.
const NOW: u64 = 1_790_000_000;

impl Cell {
    /// Lets time pass until a member leads. Returns its term.
    fn elect(&mut self) -> u64 {
        for _ in 0..100 {
            if let Some(leader) = self.leader() {
                return self.nodes[leader].core.standing().term.0;
            }
            self.ticks(1);
        }
        panic!("nobody leads");
    }

    /// Restarts all members from saved copies of their disks.
    fn put_back(&mut self, disks: Vec<tempfile::TempDir>) {
        for (at, disk) in disks.into_iter().enumerate() {
            self.nodes[at] = node_at(at as u64 + 1, disk, false);
            // Each run has a different seed.
            self.nodes[at].core.config.seed += 100;
        }
    }
}

#[test]
fn a_rolled_back_cell_never_reuses_a_term() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"a");
    cell.settle();
    let saved: Vec<_> = cell.nodes.iter().map(Node::saved_disk).collect();
    cell.node(1).connected = false;
    let used = cell.elect();
    cell.put_back(saved);
    // The members' clocks don't advance.
    let again = cell.elect();
    assert_ne!(used, again);
    for member in &cell.nodes[..3] {
        let log = &member.core.node.raft.raft_log;
        assert_eq!(log.last_term(), again, "whoever stands for election tells its own term");
    }
}

#[test]
fn a_term_says_when_its_leader_was_elected() {
    let mut cell = Cell::new();
    cell.nodes.iter_mut().for_each(|node| node.core.set_now(NOW));
    cell.node(1).connected = false;
    let term = cell.elect();
    assert!(Term(term).elected_at().is_some_and(|at| (NOW..NOW + 2).contains(&at)), "{term}");
}

#[test]
fn a_leadership_transfer_uses_a_unique_term() {
    let mut cell = Cell::new();
    let before = cell.nodes[0].core.standing().term.0;
    cell.nodes.iter_mut().for_each(|node| node.core.set_now(NOW));
    cell.node(1).core.move_leader(MemberId(2));
    cell.ticks(2);
    assert_eq!(cell.leader(), Some(1));
    let term = cell.nodes[1].core.standing().term.0;
    assert!(term > before && term >> 20 >= NOW, "{term}");
}

/// A sole voter wins without requesting votes.
#[test]
fn the_only_voter_takes_a_new_term_too() {
    let members = vec![Member { id: MemberId(1), ..Default::default() }];
    let alone = tailwater_state::machine::Cell {
        successors: Vec::new(),
        conf_state: conf_state_of(&members),
        members,
        removed: Vec::new(),
    };
    let terms = [7, 8].map(|seed| {
        let mut node = node(1);
        node.core.config.seed = seed;
        node.core.set_now(NOW);
        node.core.reconfigure(0, alone.clone());
        (0..30).for_each(|_| node.core.tick());
        node.work();
        assert!(node.core.standing().is_leader);
        assert_eq!(node.core.node.raft.raft_log.last_term(), node.core.standing().term.0);
        node.core.standing().term.0
    });
    assert!(terms[0] != terms[1] && terms.iter().all(|term| term >> 20 >= NOW), "{terms:?}");
}

#[test]
fn a_wrong_clock_does_not_block_elections() {
    // The clock was once set to the year 2100.
    let late = next_term(5, 4_102_444_800, 1);
    assert!(late >> 20 >= 4_102_444_800 && late < 1 << 53, "{late}");
    let after = next_term(late, NOW, 2);
    assert!((late + 1..=late + (1 << 20)).contains(&after), "{after} follows {late}");
    // The clock reports an impossible time.
    for now in [0, 1 << 33, u64::MAX] {
        assert!((6..=5 + (1 << 20)).contains(&next_term(5, now, 3)), "{now}");
    }
    assert_eq!(next_term(u64::MAX - 1, NOW, 4), u64::MAX);
}
