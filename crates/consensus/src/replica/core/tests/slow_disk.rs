//! Tests members whose disks sync slowly.

use super::*;

/// Three members and their pending writes, each with its completion tick and the messages to send afterwards.
struct Slow {
    cell: Cell,
    /// Ticks that each member's syncs take.
    delays: [u64; 3],
    /// The append at which the first member's disk hangs.
    hangs_at: fn(&Append) -> bool,
    writing: [VecDeque<(u64, u64, Vec<Message>)>; 3],
    now: u64,
}

impl Slow {
    fn new() -> Self {
        Self { cell: Cell::new(), delays: [0; 3], hangs_at: |_| false, writing: Default::default(), now: 0 }
    }

    /// Advances one tick, and processes all resulting work.
    fn tick(&mut self) {
        self.now += 1;
        self.cell.nodes.iter_mut().for_each(|node| node.core.tick());
        self.settle();
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            let messages: Vec<_> = (0..3).flat_map(|at| self.work(at)).collect();
            if messages.is_empty() {
                return;
            }
            for message in messages.into_iter() {
                self.cell.node(message.to).core.step(message);
            }
        }
        panic!("never quiet");
    }

    fn work(&mut self, at: usize) -> Vec<Message> {
        let (node, writing) = (&mut self.cell.nodes[at], &mut self.writing[at]);
        let mut messages = Vec::new();
        while let Some((_, number, held)) = writing.pop_front_if(|(until, _, _)| *until <= self.now) {
            messages.extend(held);
            node.core.on_persisted(number);
        }
        while let Some(outputs) = node.core.take_ready() {
            messages.extend(outputs.messages);
            if let Some(append) = outputs.append {
                node.log.append(&append.entries, append.hard_state.as_ref()).unwrap();
                // One sync at a time.
                let begin = writing.back().map_or(self.now, |(until, _, _)| *until);
                let until = match append.sync {
                    _ if at == 0 && (self.hangs_at)(&append) => begin + 10_000,
                    true => begin + self.delays[at],
                    false => begin,
                };
                writing.push_back((until, append.number, append.messages));
            }
            node.committed.extend(outputs.committed);
            if node.applies {
                node.apply();
            }
        }
        messages
    }

    fn ticks(&mut self, ticks: usize) {
        (0..ticks).for_each(|_| self.tick());
    }

    /// Proposes a command, and waits up to `ticks` for the leader to apply it.
    fn write(&mut self, ticks: usize) -> bool {
        let Some(leader) = self.cell.leader() else { return false };
        let before = self.cell.nodes[leader].applied.len();
        self.cell.nodes[leader].propose(b"x");
        for _ in 0..ticks {
            self.tick();
            if self.cell.nodes[leader].applied.len() > before {
                return true;
            }
        }
        false
    }
}

#[test]
fn a_leader_stays_and_writes_when_all_disks_are_slow() {
    for delays in [[12, 12, 12], [12, 14, 13], [15, 12, 14], [30, 30, 30]] {
        let mut slow = Slow::new();
        slow.delays = delays;
        for _ in 0..20 {
            assert!(slow.write(80), "{delays:?}");
            assert_eq!(slow.cell.leader(), Some(0), "{delays:?}");
        }
    }
}

#[test]
fn a_leader_is_elected_when_all_disks_are_slow() {
    for seed in 0..10 {
        let mut slow = Slow::new();
        slow.delays = [12, 14, 13];
        slow.cell.nodes.iter_mut().for_each(|node| node.core.config.seed += 10 * seed);
        slow.cell.nodes[0].core.quarantine(true);
        slow.ticks(150);
        assert!(slow.cell.leader().is_some() && slow.write(80), "seed {seed}");
    }
}

#[test]
fn a_leader_with_a_slow_disk_hands_over_to_a_healthy_member() {
    for delay in [15, 20, 200] {
        let mut slow = Slow::new();
        slow.delays[0] = delay;
        slow.write(1);
        slow.ticks(14);
        assert!(slow.cell.leader().is_some_and(|leader| leader != 0), "syncs of {delay} ticks");
        for _ in 0..20 {
            assert!(slow.write(2), "syncs of {delay} ticks");
        }
        assert_ne!(slow.cell.leader(), Some(0), "it doesn't take the leadership back");
    }
}

/// A membership change waits until its commit index is durable, and so do later commands. So no follower has more
/// entries than the leader.
#[test]
fn a_leader_whose_disk_hangs_on_a_membership_change_hands_over() {
    let mut slow = Slow::new();
    slow.hangs_at = |append| append.sync && append.entries.is_empty();
    let mut change = raft::eraftpb::ConfChange { node_id: 4, ..Default::default() };
    change.set_change_type(raft::eraftpb::ConfChangeType::AddLearnerNode);
    slow.cell.nodes[0].core.node.propose_conf_change(b"change".to_vec(), change).unwrap();
    slow.tick();
    assert!(!slow.write(5), "the leader can't apply it");
    slow.ticks(12);
    assert!(slow.cell.leader().is_some_and(|leader| leader != 0));
    assert!(slow.write(2));
}

/// The followers acknowledge the entry first. So the leader's next write has only the commit index, and no follower has
/// more entries than the leader.
#[test]
fn a_leader_whose_disk_hangs_after_a_write_hands_over() {
    let mut slow = Slow::new();
    slow.delays[0] = 1;
    slow.hangs_at = |append| append.entries.is_empty();
    assert!(slow.write(2), "its entry was synced");
    slow.ticks(3);
    slow.write(1);
    slow.ticks(13);
    assert!(slow.cell.leader().is_some_and(|leader| leader != 0));
    assert!(slow.write(2));
}

/// The leader's state is temporarily unreadable, but its log still works.
#[test]
fn a_leader_that_applies_nothing_hands_over_to_a_follower_that_does() {
    let mut slow = Slow::new();
    slow.cell.nodes[0].applies = false;
    assert!(!slow.write(2));
    slow.ticks(14);
    assert!(slow.cell.leader().is_some_and(|leader| leader != 0));
    assert!(slow.write(2));
}

/// A command is slow to apply. A new leader would have to apply it too.
#[test]
fn a_leader_stays_while_nobody_applies_anything() {
    let mut slow = Slow::new();
    slow.cell.nodes.iter_mut().for_each(|node| node.applies = false);
    assert!(!slow.write(50));
    assert_eq!(slow.cell.leader(), Some(0));
}

/// The log thread's queue is bounded, and the replica thread waits when it is full.
#[test]
fn responses_do_not_pile_up_while_a_disk_hangs() {
    let mut slow = Slow::new();
    slow.delays[1] = 10_000;
    assert!(slow.write(5));
    slow.ticks(400);
    assert_eq!(slow.cell.leader(), Some(0));
    assert!(slow.writing[1].len() < 150, "{} appends wait", slow.writing[1].len());
}

/// A recovering member ignores a handover, and the leader takes no write while it tries one.
#[test]
fn a_member_that_hears_of_a_commit_only_by_heartbeats_ends_its_recovery() {
    let mut slow = Slow::new();
    slow.cell.nodes[0].propose(b"x");
    let appends = slow.work(0);
    for message in appends.into_iter() {
        slow.cell.node(message.to).core.step(message);
    }
    slow.cell.nodes[2].core.begin_recovery(0);
    for _ in 0..30 {
        slow.cell.nodes.iter_mut().for_each(|node| node.core.tick());
        for at in [1, 2, 0, 1, 2, 0] {
            let messages =
                slow.work(at).into_iter().filter(|it| it.msg_type() != raft::eraftpb::MessageType::MsgAppend);
            messages.for_each(|message| slow.cell.node(message.to).core.step(message));
        }
    }
    assert_eq!(slow.cell.nodes[2].core.missing(), None);
    assert_eq!(slow.cell.nodes[2].applied, slow.cell.nodes[0].applied);
}

#[test]
fn a_former_leader_whose_disk_hangs_lets_its_confirmed_reads_go() {
    let mut slow = Slow::new();
    slow.hangs_at = |append| !append.entries.is_empty();
    slow.cell.node(1).propose(b"committed by the others");
    slow.ticks(2);
    let mut read = slow.cell.node(1).barrier();
    slow.ticks(40);
    assert!(matches!(read.try_recv(), Ok(Err(ProposeError::LeaderChanged))));
}

/// Returns how much each slow follower has in its log and in its log's queue, after many puts.
fn backlog_beside(confirm: impl Fn(&mut Slow)) -> [(u64, usize); 2] {
    let mut slow = Slow::new();
    slow.delays = [0, 1000, 1000];
    for _tick in 0..5 {
        slow.tick();
        for _ in 0..40 {
            slow.cell.node(1).propose(b"x");
            slow.settle();
            confirm(&mut slow);
        }
    }
    [1, 2].map(|at| (slow.cell.nodes[at].core.last_index(), slow.writing[at].len()))
}

#[test]
fn reads_and_renewals_do_not_change_what_is_replicated() {
    let alone = backlog_beside(|_| {});
    let with_reads = backlog_beside(|slow| {
        let mut read = slow.cell.node(1).barrier();
        slow.settle();
        assert!(matches!(read.try_recv(), Ok(Ok(_))));
    });
    let with_renewals = backlog_beside(|slow| {
        let (waiter, mut renewal) = oneshot::channel();
        slow.cell.node(1).core.confirm_renewal(waiter);
        slow.settle();
        assert!(matches!(renewal.try_recv(), Ok(Ok(_))));
    });
    let with_questions = backlog_beside(|slow| {
        let term = slow.cell.node(1).core.standing().term;
        assert!(matches!(slow.cell.node(1).witnessed(2, term).try_recv(), Ok(Ok(_))));
        slow.settle();
    });
    assert_eq!([with_reads, with_renewals, with_questions], [alone; 3]);
}

#[test]
fn a_read_at_a_follower_does_not_wait_for_the_leaders_next_sync() {
    let mut slow = Slow::new();
    slow.delays = [0, 1, 1];
    slow.cell.node(1).propose(b"a");
    slow.settle();
    slow.delays[0] = 1000;
    slow.cell.node(1).propose(b"b");
    slow.settle();
    slow.cell.node(1).propose(b"queued");
    slow.cell.node(1).core.spare_commit_messages();
    // The followers' syncs end without a tick, whose heartbeat would carry the commit index.
    slow.now += 1;
    slow.settle();
    let term = slow.cell.node(1).core.standing().term;
    let position = slow.cell.node(1).witnessed(2, term).try_recv().unwrap().unwrap();
    slow.settle();
    assert!(slow.cell.node(2).applied.is_empty());
    slow.cell.node(2).core.learn_commit(Commit { position, term });
    slow.settle();
    assert_eq!(slow.cell.node(2).applied, [data(b"a")]);
}

#[test]
fn a_follower_with_a_hung_disk_never_fills_its_queue_and_catches_up() {
    let mut slow = Slow::new();
    slow.delays[2] = 1000;
    for _ in 0..300 {
        assert!(slow.write(2));
    }
    assert!(slow.writing[2].len() <= super::super::slow_disk::WAITING_MAX + 1, "{}", slow.writing[2].len());
    slow.delays[2] = 0;
    slow.writing[2].iter_mut().for_each(|(until, ..)| *until = 0);
    slow.ticks(5);
    assert_eq!(slow.cell.nodes[2].applied.len(), 300);
}
