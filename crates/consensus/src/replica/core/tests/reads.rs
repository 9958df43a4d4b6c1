//! Tests reads that a follower confirms.

use raft::eraftpb::MessageType;
use tailwater_plane::reads::Witness;

use super::*;

impl Node {
    pub(super) fn witnessed(&mut self, member: u64, term: Term) -> oneshot::Receiver<Result<Position, ProposeError>> {
        let (waiter, answer) = oneshot::channel();
        self.core.witnessed_barrier(Witness { member: MemberId(member), term }, waiter);
        answer
    }

    /// Whether a question is answered without a message.
    fn confirms_at_once(&mut self, member: u64, term: Term) -> bool {
        let mut read = self.witnessed(member, term);
        matches!(read.try_recv(), Ok(Ok(position)) if position.0 == self.core.committed()) && self.work().is_empty()
    }

    fn set_members(&mut self, voters: &[u64], learners: &[u64]) {
        let member = |id: &u64| Member { id: MemberId(*id), is_learner: learners.contains(id), ..Default::default() };
        let members: Vec<_> = voters.iter().chain(learners).map(member).collect();
        let conf_state = conf_state_of(&members);
        let cell = tailwater_state::machine::Cell { successors: Vec::new(), conf_state, members, removed: Vec::new() };
        self.core.reconfigure(self.core.applied().0, cell);
        self.work();
    }
}

#[test]
fn a_follower_in_the_leaders_term_spares_it_a_round() {
    let mut cell = Cell::new();
    let term = cell.node(1).core.standing().term;
    assert!(cell.node(1).confirms_at_once(2, term));
    for (member, term) in [(2, Term(term.0 - 1)), (2, Term(term.0 + 1)), (1, term), (0, term), (9, term)] {
        let mut read = cell.node(1).witnessed(member, term);
        assert!(read.try_recv().is_err(), "{member} in {term}");
        cell.settle();
        assert!(matches!(read.try_recv(), Ok(Ok(_))), "a round confirms it");
    }
}

#[test]
fn only_a_quorum_of_the_present_voters_counts() {
    let cells: [(&[u64], &[u64], bool); 5] = [
        (&[1, 2], &[3], true),
        (&[1, 3], &[2], false),
        (&[1, 3], &[], false),
        (&[1, 2, 3, 4], &[], false),
        (&[1, 2, 3, 4, 5], &[], false),
    ];
    for (voters, learners, counts) in cells {
        let mut cell = Cell::new();
        let leader = cell.node(1);
        leader.set_members(voters, learners);
        assert_eq!(leader.confirms_at_once(2, leader.core.standing().term), counts, "{voters:?}");
    }
}

#[test]
fn a_member_that_raft_does_not_hear_or_ignores_does_not_count() {
    let mut cell = Cell::new();
    let term = cell.node(1).core.standing().term;
    cell.node(2).connected = false;
    cell.ticks(12);
    assert!(!cell.node(1).confirms_at_once(2, term));

    let mut cell = Cell::new();
    let term = cell.node(1).core.standing().term;
    let mut diverged = Message { from: 2, to: 1, term: term.0, commit: 100, ..Default::default() };
    diverged.set_msg_type(MessageType::MsgHeartbeatResponse);
    cell.node(1).core.step(diverged);
    assert!(!cell.node(1).confirms_at_once(2, term));
}

#[test]
fn a_question_waits_until_the_leader_has_applied_its_term_and_its_commits() {
    let mut cell = Cell::new();
    cell.node(2).applies = false;
    cell.node(1).core.move_leader(MemberId(2));
    cell.settle();
    let term = cell.node(2).core.standing().term;
    assert!(!cell.node(1).confirms_at_once(3, term) && !cell.node(2).confirms_at_once(3, term));
    cell.node(2).apply();
    cell.node(2).propose(b"a");
    cell.settle();
    let mut read = cell.node(2).witnessed(3, term);
    assert!(read.try_recv().is_err());
    cell.node(2).apply();
    assert_eq!(read.try_recv().unwrap().unwrap().0, cell.node(2).core.last_index());
}

#[test]
fn a_follower_commits_the_named_entry_once_it_has_it_and_no_other() {
    let mut cell = Cell::new();
    let (term, before) = (cell.node(1).core.standing().term, cell.node(1).core.committed());
    cell.node(1).propose(b"a");
    for append in cell.node(1).work() {
        let named = Term(if append.to == 2 { term.0 } else { term.0 + 1 });
        let follower = cell.node(append.to);
        follower.core.learn_commit(Commit { position: Position(before + 1), term: named });
        follower.work();
        assert_eq!(follower.core.committed(), before);
        follower.core.step(append);
        follower.work();
    }
    assert_eq!([2, 3].map(|id| cell.node(id).core.committed()), [before + 1, before]);
}
