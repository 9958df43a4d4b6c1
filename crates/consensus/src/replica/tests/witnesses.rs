//! A new leader suspends quiet watches exactly if it can't rule out a rollback.

use super::cluster::{Cluster, member};
use super::*;

fn start(cluster: &mut Cluster, members: u64, ids: impl IntoIterator<Item = u64>) {
    let all: Vec<_> = (1..=members).map(member).collect();
    for id in ids {
        cluster.start(id, &all, |config| config.expects_rollbacks = true);
    }
}

fn founded(members: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::empty();
    start(&mut cluster, members, 1..=members);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    cluster.ticks(2);
    (cluster, leader)
}

/// Returns how many members tell their readers that revisions may be reused, once a leader has had time to decide.
fn suspended(cluster: &mut Cluster) -> usize {
    cluster.ticks(60);
    assert!(cluster.leading().is_some());
    let is_reuse = |fact: &Fact| matches!(fact, Fact::Reused { .. });
    cluster.nodes.values().filter(|node| node.tail().snapshot().1.iter().any(is_reuse)).count()
}

#[test]
fn a_restart_of_all_members_suspends_quiet_watches() {
    for members in [1, 2, 3, 5] {
        let (mut cluster, _) = founded(members);
        assert_eq!(suspended(&mut cluster), 0);
        start(&mut cluster, members, 1..=members);
        assert_eq!(suspended(&mut cluster), cluster.nodes.len());
    }
}

#[test]
fn restarts_of_one_member_at_a_time_suspend_nothing() {
    for members in [2, 3, 5] {
        let (mut cluster, _) = founded(members);
        for (round, id) in (0..3).flat_map(|round| (1..=members).map(move |id| (round, id))) {
            let leader = cluster.leading().unwrap();
            if round == 0 && leader == id {
                cluster.transfer(id, id % members + 1);
            }
            cluster.stop(id);
            cluster.ticks(if round == 1 { 40 } else { 0 });
            start(&mut cluster, members, [id]);
            cluster.leader();
            cluster.ticks(3);
        }
        assert_eq!(suspended(&mut cluster), 0, "{members} members");
    }
}

#[test]
fn one_running_member_of_three_rules_out_no_rollback() {
    for returning in [1, 2] {
        let (mut cluster, leader) = founded(3);
        let stopped = [leader, leader % 3 + 1];
        for id in stopped {
            cluster.stop(id);
        }
        start(&mut cluster, 3, stopped.into_iter().take(returning));
        assert_eq!(suspended(&mut cluster), 1 + returning);
        // A member that comes late learns it from the log.
        start(&mut cluster, 3, stopped.into_iter().skip(returning));
        assert_eq!(suspended(&mut cluster), 3);
    }
}

#[test]
fn a_running_member_whose_entry_was_lost_rules_out_no_rollback() {
    let (mut cluster, leader) = founded(3);
    let (has_entry, lacks_entry) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let saved = cluster.disks[&leader].kill();
    cluster.cut_off(lacks_entry, true);
    let lost = cluster.propose(leader, put("lost", 0));
    // The follower never learns that the entry is committed.
    cluster.exchange();
    cluster.exchange();
    cluster.cut_off(has_entry, true);
    cluster.wait(lost).unwrap();
    cluster.stop(leader);
    cluster.disks.insert(leader, saved);
    start(&mut cluster, 3, [leader]);
    cluster.broken.retain(|link| link.0 == has_entry || link.1 == has_entry);
    cluster.leader();
    cluster.cut_off(has_entry, false);
    assert_eq!(suspended(&mut cluster), 3);
}
