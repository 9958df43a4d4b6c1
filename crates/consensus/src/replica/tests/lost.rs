//! Tests logs that have lost acknowledged entries, for example through a file system repair or an incomplete copy.

use tailwater_api::write;
use tailwater_raft_log::{Disk, SimDisk};
use tailwater_state::machine::member_message;

use super::cluster::{Cluster, member};
use super::*;

fn all(members: u64) -> Vec<Member> {
    (1..=members).map(member).collect()
}

fn fill(cluster: &mut Cluster, to: u64) {
    (0..40).for_each(|n| cluster.put(to, &format!("k{n}")));
}

fn files(disk: &SimDisk) -> Vec<(String, Option<Vec<u8>>)> {
    disk.list().unwrap().into_iter().map(|name| (name.clone(), disk.read(&name))).collect()
}

#[test]
fn a_lone_member_refuses_a_truncated_log_until_the_loss_is_accepted() {
    let mut cluster = Cluster::new(1);
    cluster.leader();
    fill(&mut cluster, 1);
    let end = cluster.node(1).tail().end();
    cluster.stop(1);
    let whole = cluster.disks[&1].kill();
    cluster.shorten_log(1);
    let shortened = files(&cluster.disks[&1]);
    for _ in 0..2 {
        let error = cluster.try_start(1, &all(1), |_| {}).unwrap_err().to_string();
        assert!(error.contains(&format!(" to {} are missing", end.position)), "{error}");
        assert_eq!(files(&cluster.disks[&1]), shortened, "nothing is changed");
    }
    // The operator restores the complete file.
    let shortened = cluster.disks.insert(1, whole).unwrap();
    cluster.start(1, &all(1), |_| {});
    cluster.leader();
    assert_eq!(cluster.node(1).tail().end().revision, end.revision);
    cluster.stop(1);
    // Alternatively, the operator accepts the loss.
    cluster.disks.insert(1, shortened);
    cluster.start(1, &all(1), |config| config.force_new_cluster = true);
    let forced = cluster.node(1).tail().end();
    let kept = Revision(forced.revision.0 - FORCED_RAISE);
    assert!(kept > Revision(20) && kept < end.revision, "{forced:?}");
    assert_ne!(forced.history, end.history, "whoever has seen the lost writes must not go on from there");
    cluster.start(1, &all(1), |_| {});
    cluster.leader();
    cluster.put(1, "after");
}

#[test]
fn a_lone_member_starts_if_its_state_covers_the_lost_entries() {
    let mut cluster = Cluster::new(1);
    cluster.leader();
    fill(&mut cluster, 1);
    let end = cluster.node(1).tail().end();
    cluster.halt(1);
    cluster.shorten_log(1);
    // Without the file `synced`, the member can't rule out that later entries were lost.
    let unknown = cluster.disks[&1].kill();
    unknown.remove("synced").unwrap();
    let known = cluster.disks.insert(1, unknown).unwrap();
    let error = cluster.try_start(1, &all(1), |_| {}).unwrap_err().to_string();
    assert!(error.contains(&format!("entries after {} may be missing", end.position)), "{error}");
    cluster.disks.insert(1, known);
    for _ in 0..2 {
        cluster.start(1, &all(1), |_| {});
        cluster.leader();
        assert_eq!(cluster.node(1).tail().end().revision, end.revision);
    }
    cluster.put(1, "after");
}

#[test]
fn a_lone_member_refuses_to_start_without_its_log() {
    let mut cluster = Cluster::new(1);
    cluster.leader();
    cluster.node(1).upkeep();
    fill(&mut cluster, 1);
    cluster.stop(1);
    let whole = cluster.disks.remove(&1).unwrap();
    let error = cluster.try_start(1, &all(1), |_| {}).unwrap_err().to_string();
    assert!(error.contains("may be missing"), "{error}");
    cluster.disks.insert(1, whole);
    cluster.start(1, &all(1), |_| {});
    cluster.leader();
    assert_eq!(cluster.node(1).tail().end().revision, Revision(41));
}

/// The member recovers the entries even if its log ends before its applied position.
#[test]
fn a_member_recovers_lost_entries_from_its_cell_before_it_votes() {
    for is_flushed in [false, true] {
        let mut cluster = Cluster::new(3);
        let leader = cluster.leader();
        fill(&mut cluster, leader);
        cluster.ticks(3);
        let (short, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        if is_flushed {
            cluster.halt(short);
        }
        cluster.stop(short);
        cluster.shorten_log(short);
        cluster.stop(leader);
        cluster.start(short, &all(3), |_| {});
        cluster.ticks(100);
        assert_eq!(cluster.leading(), None, "the vote of {short} would elect {other}, whatever that one has");
        cluster.start(leader, &all(3), |_| {});
        let leader = cluster.leader();
        cluster.put(leader, "more");
        cluster.ticks(30);
        cluster.assert_same();
        // The member votes again, so two members are enough.
        let third = (1..=3).find(|id| ![leader, short].contains(id)).unwrap_or(other);
        cluster.stop(third);
        cluster.ticks(30);
        let leader = cluster.leader();
        cluster.put(leader, "after");
    }
}

/// The member would otherwise take the old entries for committed ones, and refuse every leader.
#[test]
fn replaced_entries_that_reappear_after_a_loss_are_discarded() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    cluster.put(old, "shared");
    cluster.cut_off(old, true);
    for n in 0..20 {
        let _never_committed = cluster.propose(old, put(format!("replaced{n}"), 0));
        cluster.ticks(usize::from(n < 5));
    }
    let before_replacement = cluster.disks[&old].kill();
    let stale_end = cluster.node(old).consensus.log.last_index();
    cluster.ticks(50);
    cluster.leader();
    cluster.cut_off(old, false);
    cluster.ticks(30);
    cluster.assert_same();
    assert!(cluster.node(old).applied().0 <= stale_end, "the old entries reach beyond the state");
    cluster.halt(old);
    cluster.disks.insert(old, before_replacement);
    cluster.start(old, &all(3), |_| {});
    let leader = cluster.leader();
    cluster.put(leader, "after");
    cluster.ticks(30);
    cluster.assert_same();
}

#[test]
fn no_leader_is_elected_while_every_copy_of_a_committed_entry_is_lost() {
    let mut cluster = Cluster::empty();
    cluster.strict = false;
    (1..=3).for_each(|id| cluster.start(id, &all(3), |_| {}));
    let leader = cluster.leader();
    let (holder, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.stop(behind);
    fill(&mut cluster, leader);
    // A membership change makes members persist their commit index.
    let learner = Member { is_learner: true, ..member(4) };
    let learner = write::MemberAdd { member: Some(member_message(&learner)), ..Default::default() };
    cluster.ask(leader, Command::MemberAdd(learner)).unwrap();
    cluster.ticks(3);
    cluster.put(leader, "last");
    cluster.ticks(3);
    let end = cluster.node(leader).tail().end();
    let whole = cluster.disks[&holder].kill();
    for id in [leader, holder] {
        cluster.stop(id);
        cluster.shorten_log(id);
    }
    (1..=3).for_each(|id| cluster.start(id, &all(3), |_| {}));
    cluster.ticks(100);
    assert_eq!(cluster.leading(), None, "acknowledged entries would be lost without a word");
    cluster.stop(holder);
    cluster.disks.insert(holder, whole);
    cluster.start(holder, &all(3), |_| {});
    assert_eq!(cluster.leader(), holder);
    assert!(cluster.node(holder).tail().end().revision >= end.revision);
    cluster.ticks(30);
    cluster.assert_same();
}
