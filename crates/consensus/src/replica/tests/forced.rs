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
fn members_that_were_left_behind_continue_on_their_own() {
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

/// An older release would replay the entry without raising its revision.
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
    assert_eq!(cluster.node(1).consensus.status().format_level, crate::CELLS_LEVEL);
    assert!(cluster.node(2).consensus.catch_up_wanted().borrow().is_some());
}
