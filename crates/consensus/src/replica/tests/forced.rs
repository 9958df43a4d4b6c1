//! Tests a member that is forced to continue alone.

use super::cluster::{Cluster, member};
use super::members::{add, all};
use super::*;

#[test]
fn one_member_of_a_lost_cell_continues_alone_with_its_data() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    cluster.ticks(2);
    let history = cluster.node(leader).tail().end().history;
    let survivor = leader % 3 + 1;
    let initial = all(3);
    // Here and below, members are killed without a flush.
    (1..=3).for_each(|id| cluster.stop(id));
    cluster.start(survivor, &initial, |config| config.force_new_cluster = true);
    let forced = cluster.node(survivor).tail().end();
    assert_eq!(forced.revision, Revision(2 + FORCED_RAISE));
    assert_ne!(forced.history, history);
    cluster.start(survivor, &initial, |_| {});
    assert_eq!(cluster.node(survivor).tail().end().history, forced.history, "from the first moment on");
    assert_eq!(cluster.leader(), survivor);
    cluster.put(survivor, "b");
    assert_eq!(*cluster.node(survivor).told.lock(), [member(survivor)]);
    cluster.start(survivor, &initial, |_| {});
    assert_eq!(cluster.leader(), survivor);
    cluster.put(survivor, "c");
    let end = cluster.node(survivor).tail().end();
    assert_eq!((end.history, end.revision), (forced.history, Revision(4 + FORCED_RAISE)));
    let mut empty = Cluster::empty();
    let refused = empty.try_start(1, &initial, |config| config.force_new_cluster = true);
    assert!(refused.unwrap_err().to_string().contains("no cluster data"));
}

#[test]
fn members_that_were_left_behind_are_not_told_that_they_were_removed() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    let (forced, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.stop(forced);
    cluster.put(leader, "b");
    let refused = cluster.try_start(forced, &all(3), |config| config.force_new_cluster = true).unwrap_err();
    assert!(refused.to_string().contains("has a leader, "), "{refused}");
    // With the other members stopped, the check for a live leader finds none.
    for id in [leader, other].into_iter() {
        cluster.stop(id);
    }
    cluster.start(forced, &all(3), |config| config.force_new_cluster = true);
    cluster.ticks(12);
    cluster.start(other, &all(3), |_| {});
    cluster.ticks(30);
    // The other members still count as left behind after a restart.
    cluster.start(forced, &all(3), |_| {});
    cluster.ticks(30);
    assert_eq!(cluster.node(other).reason, None, "nobody removed it");
    cluster.stop(forced);
    cluster.start(leader, &all(3), |_| {});
    let leader = cluster.leader();
    cluster.put(leader, "c");
    assert_eq!(cluster.node(leader).tail().end().revision, Revision(4));
}

#[test]
fn force_new_cluster_keeps_entries_not_known_to_be_committed() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    let survivor = leader % 3 + 1;
    // The survivor hasn't been told yet that this entry is committed.
    (1..=3).for_each(|id| cluster.stop(id));
    cluster.start(survivor, &all(3), |config| config.force_new_cluster = true);
    assert_eq!(cluster.node(survivor).tail().end().revision, Revision(2 + FORCED_RAISE));
}

/// 0.6.0 would replay the entry without raising its revision.
#[test]
fn a_member_that_joins_a_forced_cluster_copies_the_state() {
    let mut cluster = Cluster::new(1);
    cluster.leader();
    cluster.put(1, "a");
    cluster.start(1, &all(1), |config| config.force_new_cluster = true);
    cluster.leader();
    cluster.ask(1, add(2, true)).unwrap();
    cluster.start(2, &all(2), |config| config.founding = false);
    cluster.ticks(30);
    assert_eq!(cluster.node(1).consensus.status().format_level, tailwater_state::machine::CELLS_LEVEL);
    assert!(cluster.node(2).consensus.catch_up_wanted().borrow().is_some());
}

/// Lets `from` compare histories with the forced member, as it does every second, and runs a few ticks.
fn meet(cluster: &mut Cluster, from: u64, forced: u64) {
    let (asking, asked) = (cluster.node(from).consensus.clone(), cluster.node(forced).consensus.clone());
    assert!(!asked.compare(MemberId(from), &asking.log_history(), false));
    assert!(!asking.compare(MemberId(forced), &asked.log_history(), true));
    cluster.ticks(3);
}

fn is_quarantined(cluster: &mut Cluster, id: u64) -> bool {
    cluster.node(id).consensus.rival().is_some()
}

/// Returns a cell in which member 1 was forced while all were down. The others are still down.
fn forced_in_an_outage(members: u64) -> Cluster {
    let mut cluster = Cluster::new(members);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    cluster.ticks(2);
    (1..=members).for_each(|id| cluster.stop(id));
    cluster.start(1, &all(members), |config| config.force_new_cluster = true);
    assert_eq!(cluster.leader(), 1);
    cluster
}

/// Regression test: they took over with their old data once the forced member had been down for five seconds.
#[test]
fn members_that_learn_that_they_were_left_behind_stay_out_until_one_is_forced() {
    let mut cluster = forced_in_an_outage(3);
    for id in 2..=3 {
        cluster.start(id, &all(3), |_| {});
        meet(&mut cluster, id, 1);
    }
    assert!(!is_quarantined(&mut cluster, 1));
    cluster.stop(1);
    cluster.ticks(510);
    assert_eq!(cluster.leading(), None);
    (2..=3).for_each(|id| cluster.start(id, &all(3), |_| {}));
    assert!(is_quarantined(&mut cluster, 2), "from the first moment on");
    cluster.ticks(60);
    assert_eq!(cluster.leading(), None);
    let [own] = &cluster.node(3).consensus.rejected_members()[..] else { panic!("it reports only itself") };
    assert_eq!((own.member, own.other, own.other_goes_on), (MemberId(3), MemberId(1), true));

    cluster.start(2, &all(3), |config| config.force_new_cluster = true);
    cluster.start(2, &all(3), |_| {});
    assert_eq!(cluster.leader(), 2);
    cluster.put(2, "b");
    assert!(!is_quarantined(&mut cluster, 2) && is_quarantined(&mut cluster, 3));
}

#[test]
fn a_member_that_was_forced_beside_a_running_majority_stays_out() {
    let mut cluster = forced_in_an_outage(3);
    cluster.stop(1);
    (2..=3).for_each(|id| cluster.start(id, &all(3), |_| {}));
    let leader = cluster.leader();
    cluster.start(1, &all(3), |_| {});
    for _ in 0..20 {
        meet(&mut cluster, leader, 1);
        assert!(is_quarantined(&mut cluster, 1) && !is_quarantined(&mut cluster, leader));
    }
    cluster.put(leader, "b");
    // After a power cut, the forced member is back first, and the others meet it before they have a leader.
    (1..=3).for_each(|id| cluster.stop(id));
    cluster.start(1, &all(3), |_| {});
    cluster.ticks(60);
    assert_eq!(cluster.leading(), None);
    for id in 2..=3 {
        cluster.start(id, &all(3), |_| {});
        meet(&mut cluster, id, 1);
    }
    assert_ne!(cluster.leader(), 1);
}

#[test]
fn a_former_leader_that_was_only_paused_does_not_end_the_forced_cluster() {
    let mut cluster = Cluster::new(3);
    let paused = cluster.leader();
    cluster.put(paused, "a");
    let forced = paused % 3 + 1;
    let stale = cluster.node(paused).consensus.log_history();
    (1..=3).for_each(|id| cluster.stop(id));
    cluster.start(forced, &all(3), |config| config.force_new_cluster = true);
    cluster.leader();
    assert!(!cluster.node(forced).consensus.compare(MemberId(paused), &stale, false));
    cluster.ticks(510);
    assert_eq!(cluster.leader(), forced);
}

#[test]
fn a_member_that_has_yielded_follows_a_leader_that_was_elected_without_it() {
    let mut cluster = forced_in_an_outage(5);
    cluster.start(2, &all(5), |_| {});
    meet(&mut cluster, 2, 1);
    cluster.stop(1);
    cluster.start(2, &all(5), |_| {});
    assert!(is_quarantined(&mut cluster, 2));
    (3..=5).for_each(|id| cluster.start(id, &all(5), |_| {}));
    cluster.leader();
    cluster.ticks(3);
    cluster.start(2, &all(5), |_| {});
    assert!(!is_quarantined(&mut cluster, 2));
}

/// A learner never campaigns, so raft never makes it forget its leader.
#[test]
fn a_learner_whose_leader_is_gone_has_no_rank() {
    let mut cluster = Cluster::new(1);
    cluster.leader();
    cluster.ask(1, add(2, true)).unwrap();
    cluster.start(2, &all(2), |config| config.founding = false);
    cluster.ticks(30);
    assert_eq!(cluster.node(2).consensus.log_history().rank.voters, 1);
    cluster.stop(1);
    cluster.ticks(60);
    assert_eq!(cluster.node(2).consensus.log_history().rank, crate::Rank::default());
}
