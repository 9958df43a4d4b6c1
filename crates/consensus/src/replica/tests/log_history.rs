//! Tests tail readers and members whose data has diverged from the cell's committed log.

use tailwater_model::{Position, TailError};
use tailwater_raft_log::SimDisk;

use super::cluster::{Cluster, member};
use super::*;
use crate::{LogHistory, Rank};

fn follow(cluster: &mut Cluster, member: u64, cursor: Cursor) -> Result<usize, TailError> {
    cluster.node(member).source().clone().follow(cursor, 1 << 20, Duration::ZERO).map(|frames| frames.len())
}

#[test]
fn a_reader_is_refused_after_all_disks_were_rolled_back() {
    // Cover members that end up behind the reader as well as ahead of it.
    for writes in [0, 5, 30] {
        let all: Vec<_> = (1..=3).map(member).collect();
        let mut cluster = Cluster::new(3);
        let leader = cluster.leader();
        (0..5).for_each(|n| cluster.put(leader, &format!("both{n}")));
        cluster.ticks(2);
        let shared = cluster.node(leader).tail().end();
        let disks: Vec<_> = (1..=3).map(|id| cluster.disks[&id].kill()).collect();
        (0..10).for_each(|n| cluster.put(leader, &format!("undone{n}")));
        let (undone, log_history) = (cluster.node(leader).tail().end(), cluster.node(leader).consensus.log_history());
        (1..=3).for_each(|id| cluster.stop(id));
        for (id, disk) in (1..=3).zip(disks) {
            cluster.disks.insert(id, disk);
            cluster.start(id, &all, |_| {});
        }
        let leader = cluster.leader();
        (0..writes).for_each(|n| cluster.put(leader, &format!("after{n}")));
        cluster.ticks(2);
        for id in 1..=3 {
            assert_eq!(follow(&mut cluster, id, undone), Err(TailError::OtherHistory), "{writes} writes, member {id}");
            assert!(follow(&mut cluster, id, shared).is_ok_and(|frames| frames > 0), "{writes} writes, member {id}");
            let other = &cluster.node(id).consensus;
            assert!(!other.compare(MemberId(9), &log_history, false) && other.diverged_peers().len() == 1);
            // A reader may not know its term.
            assert!(follow(&mut cluster, id, Cursor { term: Term(0), ..undone }).is_ok());
        }
    }
}

#[test]
fn a_healthy_cell_accepts_every_reader() {
    let all: Vec<_> = (1..=3).map(member).collect();
    let mut cluster = Cluster::new(3);
    let (mut seen, mut told) = (Vec::new(), Vec::new());
    for round in 0..12 {
        let leader = cluster.leader();
        for n in 0..4 {
            cluster.put(leader, &format!("{round}/{n}"));
            seen.extend((1..=3).map(|id| cluster.node(id).tail().end()));
            told.extend((1..=3).map(|id| cluster.node(id).consensus.log_history()));
        }
        match round % 4 {
            // The old leader returns later, and receives entries from several terms at once.
            0 => cluster.cut_off(leader, true),
            1 => cluster.start(leader, &all, |_| {}),
            2 => (1..=3).for_each(|id| cluster.cut_off(id, false)),
            _ => cluster.halt(leader),
        }
        if round % 4 == 3 {
            cluster.start(leader, &all, |_| {});
        }
        cluster.ticks(30);
        for (id, cursor) in (1..=3).flat_map(|id| seen.iter().map(move |cursor| (id, *cursor))) {
            let followed = follow(&mut cluster, id, cursor);
            assert_ne!(followed, Err(TailError::OtherHistory), "round {round}, member {id}, {cursor:?}");
        }
        for (id, log_history) in (1..=3).flat_map(|id| told.iter().map(move |log_history| (id, log_history))) {
            let agrees = cluster.node(id).consensus.compare(MemberId(9), log_history, false);
            assert!(agrees, "round {round}, member {id}, {log_history:?}");
        }
    }
    let terms: std::collections::BTreeSet<_> = seen.iter().map(|cursor| cursor.term.0).collect();
    assert!(terms.len() > 4 && !terms.contains(&0), "{terms:?}");
}

/// Returns a three-member cell, and older copies of the first two members' disks. The copies lack the newest writes.
fn with_older_disks() -> (Cluster, Vec<Member>, Vec<SimDisk>) {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    (0..5).for_each(|n| cluster.put(leader, &format!("both{n}")));
    cluster.ticks(2);
    let disks = (1..=2).map(|id| cluster.disks[&id].kill()).collect();
    (0..10).for_each(|n| cluster.put(leader, &format!("newest{n}")));
    cluster.ticks(2);
    (cluster, (1..=3).map(member).collect(), disks)
}

/// Two members' disks are rolled back. Before its first step, each of the two gets a report from the third member,
/// which has the newest writes, and then a report from the other rolled-back member.
#[test]
fn a_member_uses_all_reports_that_arrive_before_its_next_step() {
    let (mut cluster, all, disks) = with_older_disks();
    let kept = cluster.node(3).tail().end().revision;
    (1..=3).for_each(|id| cluster.stop(id));
    for (id, disk) in (1..=2).zip(disks) {
        cluster.disks.insert(id, disk);
    }
    (1..=3).for_each(|id| cluster.start(id, &all, |_| {}));
    for (id, heard) in [(1, [3, 2]), (2, [3, 1])] {
        for from in heard {
            let log_history = cluster.node(from).consensus.log_history();
            assert!(cluster.node(id).consensus.compare(MemberId(from), &log_history, false));
        }
    }
    assert_eq!(cluster.leader(), 3);
    cluster.ticks(5);
    assert!((1..=3).all(|id| cluster.node(id).tail().end().revision == kept));
}

/// The other members have advanced so far that this member mistakes their diverged logs for a continuation of its own.
/// Only the other members can detect the difference.
#[test]
fn a_member_is_quarantined_if_others_have_gone_further() {
    let (mut cluster, all, disks) = with_older_disks();
    cluster.cut_off(3, true);
    for (id, disk) in (1..=2).zip(disks) {
        cluster.stop(id);
        cluster.disks.insert(id, disk);
        cluster.start(id, &all, |_| {});
    }
    cluster.ticks(30);
    let leader = (1..=2).find(|id| cluster.node(*id).consensus.status().leader == MemberId(*id)).unwrap();
    (0..30).for_each(|n| cluster.put(leader, &format!("after{n}")));
    for (from, to) in [(3, leader), (leader, 3)] {
        let (question, answer) = (cluster.node(from).consensus.log_history(), cluster.node(to).consensus.log_history());
        let agrees = cluster.node(to).consensus.compare(MemberId(from), &question, false);
        assert!(!cluster.node(from).consensus.compare(MemberId(to), &answer, !agrees));
        assert!(cluster.node(3).consensus.rival().is_some(), "{from} asked {to}");
    }
    let electing = LogHistory { rank: Rank::default(), ..cluster.node(leader).consensus.log_history() };
    assert!(!cluster.node(3).consensus.compare(MemberId(leader), &electing, true));
    assert!(cluster.node(3).consensus.rival().is_some(), "it goes on standing aside while the others elect a leader");
    // The others are gone, and no report arrives for more than five seconds.
    cluster.ticks(510);
    assert!(cluster.node(3).consensus.rival().is_none());
}

/// Regression test: a diverged member asked first and seemed to be merely ahead. The others then waited for its entries
/// forever, although its next answer said that the logs differ.
#[test]
fn a_member_that_only_seemed_to_be_ahead_does_not_block_elections() {
    for steps_between in [false, true] {
        let all: Vec<_> = (1..=3).map(member).collect();
        let mut cluster = Cluster::new(3);
        let leader = cluster.leader();
        cluster.put(leader, "old");
        cluster.ticks(2);
        let own = cluster.node(leader).consensus.log_history();
        let other = LogHistory {
            committed: Position(own.committed.0 + 1),
            term: Term(own.term.0 + 1),
            ..LogHistory::default()
        };
        cluster.stop(3);
        for id in 1..=2 {
            cluster.start(id, &all, |_| {});
        }
        cluster.settle();
        assert!((1..=2).all(|id| cluster.node(id).consensus.compare(MemberId(3), &other, false)));
        if steps_between {
            cluster.ticks(60);
            assert_eq!(cluster.leading(), None, "they lack an entry that is reported as committed");
        }
        assert!((1..=2).all(|id| !cluster.node(id).consensus.compare(MemberId(3), &other, true)));
        let leader = cluster.leader();
        cluster.put(leader, "new");
    }
}
