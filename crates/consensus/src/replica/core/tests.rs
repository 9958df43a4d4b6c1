//! Tests a cell of three cores. Each test controls when messages are delivered, appends are persisted and entries are
//! applied.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::EntryType;
use tailwater_raft_log::{FoundLog, RaftLog, RaftLogConfig, RealDisk};
use tailwater_state::machine::conf_state_of;

use super::proposals::entry_data;
use super::*;

mod grace;
mod handover;
mod log_history;
mod reads;
mod rivals;
mod slow_disk;
mod steady;
mod suspicion;
mod terms;

struct Node {
    core: ReplicaCore,
    log: RaftLog,
    dir: tempfile::TempDir,
    /// Entries that are committed but not yet applied.
    committed: VecDeque<Entry>,
    /// Commands of applied entries.
    applied: Vec<Vec<u8>>,
    applies: bool,
    connected: bool,
    /// The commit index that has been synced to the log.
    noted: u64,
    changes: usize,
    syncs: usize,
}

struct Cell {
    nodes: Vec<Node>,
}

impl Cell {
    /// Three members; the first leads.
    fn new() -> Self {
        let mut cell = Self { nodes: (1..=3).map(node).collect() };
        cell.nodes[0].core.node.campaign().unwrap();
        cell.settle();
        assert!(cell.nodes[0].core.serves());
        cell
    }

    /// Processes outputs and delivers messages until no messages are left.
    fn settle(&mut self) {
        for _ in 0..200 {
            let messages: Vec<_> = self.nodes.iter_mut().flat_map(Node::work).collect();
            if messages.is_empty() {
                return;
            }
            for message in messages {
                let (from, to) = (message.from, message.to);
                if self.node(from).connected && self.node(to).connected {
                    self.node(to).core.step(message);
                }
            }
        }
        panic!("never quiet");
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[usize::try_from(id).unwrap() - 1]
    }

    fn ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.nodes.iter_mut().for_each(|node| node.core.tick());
            self.settle();
        }
    }

    fn leader(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.connected && node.core.standing().is_leader)
    }
}

fn node(id: u64) -> Node {
    node_with(id, false)
}

fn node_with(id: u64, is_recovering: bool) -> Node {
    node_at(id, tempfile::tempdir().unwrap(), is_recovering)
}

fn node_at(id: u64, dir: tempfile::TempDir, is_recovering: bool) -> Node {
    let disk = RealDisk::new(dir.path().join("raft")).unwrap();
    let found = FoundLog::read(Arc::new(disk), RaftLogConfig::default()).unwrap();
    let lost_commit = found.lost().map_or(0, |lost| lost.commit);
    let (log, recovered) = found.open().unwrap();
    let config = CoreConfig {
        member_id: MemberId(id),
        election_ticks: 10,
        batch_bytes_max: 1 << 20,
        barrier_retry_ticks: 5,
        applied: Position(0),
        seed: id,
        now: 0,
        bootstrapped: true,
        strict_reconfig_check: true,
        expects_rollbacks: false,
        run_id: id,
        is_recovering: is_recovering || recovered.is_recovering,
        is_quarantined: false,
        lost_commit,
        initial_voters: Vec::new(),
    };
    let members: Vec<_> = (1..=3).map(|id| Member { id: MemberId(id), ..Default::default() }).collect();
    let cell = tailwater_state::machine::Cell {
        successors: Vec::new(),
        conf_state: conf_state_of(&members),
        members,
        removed: Vec::new(),
    };
    let core = ReplicaCore::new(config, log.view(), recovered.hard_state, cell).unwrap();
    let (committed, applied) = (VecDeque::new(), Vec::new());
    Node { core, log, dir, committed, applied, applies: true, connected: true, noted: 0, changes: 0, syncs: 0 }
}

impl Node {
    /// Returns a copy of the member's current disk.
    fn saved_disk(&self) -> tempfile::TempDir {
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("raft")).unwrap();
        for file in std::fs::read_dir(self.dir.path().join("raft")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), copy.path().join("raft").join(file.file_name())).unwrap();
        }
        copy
    }

    /// The commit index that the member would recover after a restart.
    fn remembered(&self) -> u64 {
        let copy = self.saved_disk();
        let disk = RealDisk::new(copy.path().join("raft")).unwrap();
        RaftLog::open(Arc::new(disk), RaftLogConfig::default()).unwrap().1.hard_state.commit
    }

    /// Carries out the core's outputs, and returns the outgoing messages.
    fn work(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(outputs) = self.core.take_ready() {
            messages.extend(outputs.messages);
            outputs.lost_commit.into_iter().for_each(|committed| self.log.mark_as_recovering(committed).unwrap());
            if let Some(append) = outputs.append {
                self.log.append(&append.entries, append.hard_state.as_ref()).unwrap();
                messages.extend(append.messages);
                self.syncs += usize::from(append.sync);
                let noted = append.hard_state.filter(|_| append.sync).map_or(0, |state| state.commit);
                self.noted = self.noted.max(noted);
                self.core.on_persisted(append.number);
            }
            let is_change = |entry: &&Entry| entry.entry_type() != EntryType::EntryNormal;
            if let Some(change) = outputs.committed.iter().rfind(is_change) {
                assert!(self.noted >= change.index, "whose commit can be forgotten");
                self.changes += 1;
            }
            self.committed.extend(outputs.committed);
            assert_eq!(outputs.refused.len(), 0);
            if self.applies {
                self.apply();
            }
        }
        messages
    }

    fn apply(&mut self) {
        let Some(last) = self.committed.back().map(|entry| entry.index) else { return };
        self.applied.extend(self.committed.drain(..).map(|entry| entry.data).filter(|data| !data.is_empty()));
        self.core.on_applied(Position(last), true);
    }

    fn propose(&mut self, command: &'static [u8]) {
        self.core.queue_internal(Pending { proposal_id: 1, command: command.into(), ..Pending::default() });
    }

    fn barrier(&mut self) -> oneshot::Receiver<Result<Position, ProposeError>> {
        let (waiter, answer) = oneshot::channel();
        self.core.barrier(waiter);
        answer
    }
}

fn data(command: &'static [u8]) -> Vec<u8> {
    entry_data(&[Pending { proposal_id: 1, command: command.into(), ..Pending::default() }])
}

#[test]
fn a_membership_change_takes_effect_once_its_commit_is_durable() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"before");
    cell.settle();
    let mut change = raft::eraftpb::ConfChange { node_id: 4, ..Default::default() };
    change.set_change_type(raft::eraftpb::ConfChangeType::AddLearnerNode);
    cell.node(1).core.node.propose_conf_change(b"change".to_vec(), change).unwrap();
    cell.node(1).propose(b"behind");
    cell.settle();
    cell.ticks(2);
    for node in &cell.nodes {
        assert_eq!(node.changes, 1);
        assert_eq!(node.applied.first(), Some(&data(b"before")));
        assert_eq!(node.applied.last(), Some(&data(b"behind")));
    }
}

#[test]
fn the_only_voter_that_is_left_leads_and_commits_what_is_synced() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"a");
    let appends = cell.node(1).work();
    let node = cell.node(2);
    appends.into_iter().filter(|append| append.to == 2).for_each(|append| node.core.step(append));
    let syncing = node.core.take_ready().unwrap().append.unwrap();
    let members = vec![Member { id: MemberId(2), ..Default::default() }];
    let removed = vec![MemberId(1), MemberId(3)];
    let conf_state = conf_state_of(&members);
    node.core.reconfigure(
        node.core.applied().0,
        tailwater_state::machine::Cell { successors: Vec::new(), conf_state, members, removed },
    );
    let mut campaign = Message { from: 1, to: 2, term: 1, ..Default::default() };
    campaign.set_msg_type(raft::eraftpb::MessageType::MsgTimeoutNow);
    node.core.step(campaign);
    (0..40).for_each(|_| node.core.tick());
    assert!(node.core.take_ready().is_none_or(|outputs| outputs.committed.is_empty()));
    assert!(!node.core.standing().is_leader);
    node.log.append(&syncing.entries, syncing.hard_state.as_ref()).unwrap();
    node.core.on_persisted(syncing.number);
    node.work();
    assert!(node.core.standing().is_leader, "at once");
    node.propose(b"b");
    let outputs = node.core.take_ready().unwrap();
    assert!(outputs.append.is_some_and(|append| append.sync) && outputs.committed.is_empty());
    assert!(node.core.take_ready().is_none_or(|outputs| outputs.committed.is_empty()), "not synced yet");
    assert_eq!(node.applied, [data(b"a")]);
}

#[test]
fn a_leader_with_a_learner_must_confirm_reads() {
    let mut cell = Cell::new();
    let core = &mut cell.node(1).core;
    let mut reconfigure = |learners: &[u64]| {
        let learner = |id: &u64| Member { id: MemberId(*id), is_learner: true, ..Default::default() };
        let mut members = vec![Member { id: MemberId(1), ..Default::default() }];
        members.extend(learners.iter().map(learner));
        let conf_state = conf_state_of(&members);
        core.reconfigure(
            core.applied().0,
            tailwater_state::machine::Cell { successors: Vec::new(), conf_state, members, removed: Vec::new() },
        );
        core.serves_alone()
    };
    assert!(!reconfigure(&[2]), "the learner may show what is committed first");
    assert!(reconfigure(&[]));
}

/// A campaign's vote requests were lost, so the old leader doesn't know the new term.
#[test]
fn a_vote_rejection_from_an_earlier_term_still_advances_the_commit_index() {
    let mut cell = Cell::new();
    let own_term = cell.nodes[0].core.standing().term.0;
    cell.node(1).propose(b"a");
    let appends = cell.node(1).work();
    let node = cell.node(2);
    appends.into_iter().filter(|append| append.to == 2).for_each(|append| node.core.step(append));
    node.work();
    let index = node.core.node.raft.raft_log.last_index();
    assert!(node.core.committed() < index);
    let refusal = |from, kind, term, commit| {
        let mut refusal = Message { from, to: 2, term, commit, reject: true, ..Default::default() };
        refusal.set_msg_type(kind);
        refusal.commit_term = if commit > 0 { own_term } else { 0 };
        refusal
    };
    node.core.step(refusal(3, raft::eraftpb::MessageType::MsgRequestVoteResponse, own_term + 4, 0));
    while node.core.node.raft.state != StateRole::PreCandidate {
        node.core.tick();
        node.work();
    }
    node.core.step(refusal(1, raft::eraftpb::MessageType::MsgRequestPreVoteResponse, own_term, index));
    node.work();
    assert_eq!(node.applied, [data(b"a")]);
}

/// Raft sends an append without the term of the preceding entry if that entry is trimmed during the read.
#[test]
fn an_append_without_the_term_of_the_entry_before_is_ignored() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"a");
    cell.settle();
    let entry = Entry { index: 51, term: 1, ..Default::default() };
    let mut append =
        Message { from: 1, to: 2, term: 1, index: 50, entries: vec![entry], commit: 51, ..Default::default() };
    append.set_msg_type(raft::eraftpb::MessageType::MsgAppend);
    cell.node(2).core.step(append);
    cell.node(1).propose(b"b");
    cell.settle();
    cell.ticks(1);
    assert_eq!(cell.nodes[1].applied, [data(b"a"), data(b"b")]);
}

#[test]
fn entries_above_the_applied_index_are_not_trimmed() {
    let mut cell = Cell::new();
    cell.node(2).applies = false;
    cell.node(1).propose(b"a");
    cell.settle();
    cell.ticks(1);
    let term = cell.nodes[0].core.standing().term.0;
    let node = cell.node(2);
    // The leader's first entry was applied before.
    assert_eq!((node.committed.len(), node.core.trim(u64::MAX)), (1, Some(LogPoint { index: 1, term })));
    node.apply();
    assert_eq!(node.core.trim(u64::MAX), Some(LogPoint { index: 2, term }));
}

#[test]
fn all_members_apply_proposals_in_order() {
    let mut cell = Cell::new();
    for command in [b"a", b"b", b"c"] {
        cell.node(1).propose(command);
        cell.settle();
    }
    cell.ticks(1);
    for node in &cell.nodes {
        assert_eq!(node.applied, [data(b"a"), data(b"b"), data(b"c")]);
    }
}

#[test]
fn with_queued_commands_the_next_append_carries_the_commit_index() {
    for (waiting, empty_appends) in [(None, 2), (Some(b"b"), 0)] {
        let mut cell = Cell::new();
        cell.node(1).propose(b"a");
        let mut answers = Vec::new();
        for append in cell.node(1).work() {
            let follower = cell.node(append.to);
            follower.core.step(append);
            answers.extend(follower.work());
        }
        if let Some(command) = waiting {
            cell.node(1).propose(command);
        }
        let leader = cell.node(1);
        leader.core.spare_commit_messages();
        for answer in answers.into_iter() {
            leader.core.step(answer);
        }
        assert_eq!(leader.core.committed(), 2, "the leader's first entry and the command");
        let sent = leader.work();
        assert!(sent.iter().all(|append| append.commit == 2));
        assert_eq!(sent.len(), 2);
        assert_eq!(sent.iter().filter(|append| append.entries.is_empty()).count(), empty_appends);
    }
}

#[test]
fn a_confirmed_read_is_answered_once_applied_even_when_leadership_is_lost_meanwhile() {
    let mut cell = Cell::new();
    cell.node(1).applies = false;
    cell.node(1).propose(b"a");
    cell.settle();
    let mut confirmed = cell.node(1).barrier();
    cell.settle();
    assert!(confirmed.try_recv().is_err(), "not applied yet");
    // Cut off: the next read can't be confirmed.
    cell.node(1).connected = false;
    let mut open = cell.node(1).barrier();
    cell.settle();
    cell.ticks(40);
    assert!(!cell.nodes[0].core.standing().is_leader, "a leader without a quorum steps down");
    let node = cell.node(1);
    node.core.abandon();
    assert!(matches!(open.try_recv(), Ok(Err(ProposeError::LeaderChanged | ProposeError::NoLeader))));
    node.apply();
    let index = node.applied.len() as u64 + 1;
    assert!(matches!(confirmed.try_recv(), Ok(Ok(Position(at))) if at == index));
}

#[test]
fn commands_queued_on_a_deposed_leader_are_never_proposed() {
    let mut cell = Cell::new();
    cell.node(1).connected = false;
    cell.ticks(40);
    let leader = cell.leader().expect("the others elect one");
    cell.node(1).propose(b"stale");
    cell.nodes[leader].propose(b"new");
    cell.settle();
    cell.node(1).core.abandon();
    cell.node(1).connected = true;
    cell.ticks(40);
    for node in &cell.nodes {
        assert_eq!(node.applied, [data(b"new")]);
    }
}

#[test]
fn a_withdrawn_command_is_not_proposed_and_later_ones_are() {
    let mut cell = Cell::new();
    cell.nodes.iter_mut().for_each(|node| node.core.hold_back(true));
    for (proposal_id, command) in [(1, b"a"), (2, b"b"), (0, b"o"), (3, b"c")] {
        cell.node(1).core.queue_internal(Pending {
            proposal_id,
            command: Bytes::from_static(command),
            ..Pending::default()
        });
    }
    cell.settle();
    cell.node(1).core.withdraw(2);
    cell.nodes.iter_mut().for_each(|node| node.core.hold_back(false));
    cell.settle();
    let pending = |command: &'static [u8]| Pending { proposal_id: 1, command: command.into(), ..Pending::default() };
    assert_eq!(cell.nodes[0].applied, [entry_data(&[pending(b"o"), pending(b"c")])]);
}

#[test]
fn a_follower_that_is_behind_takes_nothing_more_and_the_leader_stays() {
    let mut cell = Cell::new();
    let term = cell.nodes[0].core.standing().term;
    cell.node(3).core.hold_back(true);
    for command in [b"a", b"b", b"c"] {
        cell.node(1).propose(command);
        cell.settle();
    }
    cell.ticks(50);
    assert_eq!(cell.nodes[2].core.standing(), Standing { leader: MemberId(1), term, is_leader: false });
    assert_eq!((cell.nodes[1].applied.len(), cell.nodes[2].applied.len()), (3, 0));
    cell.node(3).core.hold_back(false);
    cell.ticks(10);
    assert_eq!(cell.nodes[2].applied, cell.nodes[0].applied);
}

#[test]
fn a_leader_that_is_held_back_keeps_its_term_and_confirms_reads() {
    let mut cell = Cell::new();
    let term = cell.nodes[0].core.standing().term;
    cell.node(1).core.hold_back(true);
    cell.node(1).propose(b"a");
    let mut read = cell.node(1).barrier();
    cell.ticks(50);
    assert_eq!(cell.nodes[0].core.standing(), Standing { leader: MemberId(1), term, is_leader: true });
    assert!(matches!(read.try_recv(), Ok(Ok(_))));
    assert!(cell.nodes[0].applied.is_empty());
    cell.node(1).core.hold_back(false);
    cell.settle();
    assert_eq!(cell.nodes[0].applied, [data(b"a")]);
}

#[test]
fn a_recovering_member_gets_back_what_it_had_acknowledged_and_lost() {
    let mut cell = Cell::new();
    let term = cell.nodes[0].core.standing().term;
    for command in [b"a", b"b", b"c"] {
        cell.node(1).propose(command);
        cell.settle();
    }
    cell.ticks(2);
    // Member 3 loses its whole log, while the leader still counts its acknowledgements.
    cell.nodes[2] = node_with(3, true);
    cell.node(2).connected = false;
    cell.node(1).propose(b"d");
    cell.settle();
    assert!(cell.nodes[2].core.recovery.is_some());
    cell.node(3).core.node.campaign().unwrap();
    cell.ticks(30);
    assert_eq!(cell.nodes[2].applied, cell.nodes[0].applied);
    assert_eq!(cell.nodes[2].applied.len(), 4);
    assert!(cell.nodes[2].core.recovery.is_none());
    assert_eq!(cell.nodes[0].core.standing(), Standing { leader: MemberId(1), term, is_leader: true });
}

#[test]
fn a_recovering_member_does_not_vote() {
    let mut cell = Cell::new();
    cell.node(1).propose(b"a");
    cell.settle();
    cell.ticks(2);
    cell.nodes[2] = node_with(3, true);
    cell.node(1).connected = false;
    cell.ticks(100);
    assert_eq!(cell.leader(), None);
    // The leader returns and brings member 3 up to date. After that, its vote counts.
    cell.node(1).connected = true;
    cell.ticks(100);
    assert!(cell.leader().is_some() && cell.nodes[2].core.recovery.is_none());
    let leader = cell.leader().unwrap();
    cell.nodes[if leader == 2 { 0 } else { leader }].connected = false;
    cell.ticks(100);
    assert!(cell.leader().is_some());
}

#[test]
fn late_answers_to_many_heartbeats_repeat_an_append_only_once() {
    use raft::eraftpb::MessageType::{MsgAppend, MsgHeartbeatResponse};
    let mut cell = Cell::new();
    cell.node(2).connected = false;
    cell.node(1).core.report_unreachable(MemberId(2));
    cell.node(1).propose(b"missed");
    cell.settle();
    let mut answer = Message { from: 2, to: 1, term: cell.node(1).core.standing().term.0, ..Default::default() };
    answer.set_msg_type(MsgHeartbeatResponse);
    for _ in 0..500 {
        cell.node(1).core.step(answer.clone());
    }
    let appends = cell.node(1).work().iter().filter(|message| message.msg_type() == MsgAppend).count();
    assert_eq!(appends, 1);
    cell.node(2).connected = true;
    cell.ticks(2);
    assert_eq!(cell.node(2).applied, [data(b"missed")]);
}
