//! Tests cells with several members: elections, replication, membership changes, failures and possibly lost entries.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_api::write;
use tailwater_plane::Proposal;
use tailwater_raft_log::Disk;
use tailwater_state::ApplyError;
use tailwater_state::machine::member_message;
use tailwater_testkit::PATIENCE;

use super::cluster::{self, Cluster, Direct, member};
use super::*;
use crate::error::REMOVED;

pub(super) fn add(id: u64, is_learner: bool) -> Command {
    let member = Member { name: String::new(), is_learner, ..member(id) };
    Command::MemberAdd(write::MemberAdd { member: Some(member_message(&member)), ..Default::default() })
}

fn remove(id: u64) -> Command {
    Command::MemberRemove(write::MemberRemove { id })
}

fn promote(id: u64) -> Command {
    Command::MemberPromote(write::MemberPromote { id })
}

fn publish(id: u64) -> Command {
    Command::PublishMember(write::PublishMember { member: Some(member_message(&member(id))) })
}

fn joining(config: &mut ConsensusConfig) {
    config.founding = false;
}

fn ids(answer: Result<Answer, ProposeError>) -> Vec<u64> {
    match answer {
        Ok(Answer::Members(members)) => members.iter().map(|member| member.id.0).collect(),
        other => panic!("{other:?}"),
    }
}

pub(super) fn all(members: u64) -> Vec<Member> {
    (1..=members).map(member).collect()
}

#[test]
fn three_members_found_one_history_and_apply_the_same() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    for key in ["a", "b", "c"] {
        cluster.put(leader, key);
    }
    cluster.assert_same();
    assert_eq!(cluster.node(leader).tail().end().revision, Revision(4));
    for node in cluster.nodes.values() {
        assert_eq!(*node.told.lock(), all(3));
    }
}

#[test]
fn a_follower_rejects_proposals_and_barriers() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    assert!(matches!(cluster.ask(follower, put("a", 0)), Err(ProposeError::NoLeader)));
    let barrier = cluster.barrier(follower);
    assert!(matches!(cluster.wait(barrier), Err(ProposeError::NoLeader)));
}

#[test]
fn acknowledged_writes_survive_the_loss_of_a_leader() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    cluster.put(old, "a");
    cluster.cut_off(old, true);
    let mut stale = cluster.propose(old, put("stale", 0));
    cluster.settle();
    let new = loop {
        let leader = cluster.leader();
        if leader != old {
            break leader;
        }
    };
    // The old leader notices within two election timeouts that it has lost its quorum.
    cluster.ticks(20);
    let stale = stale.poll();
    assert!(matches!(stale, Some(Err(ProposeError::LeaderChanged))), "the outcome is unknown: {stale:?}");
    cluster.put(new, "b");
    cluster.cut_off(old, false);
    cluster.ticks(30);
    cluster.assert_same();
    assert_eq!(cluster.node(old).tail().end().revision, Revision(3), "a and b");
}

#[test]
fn commands_waiting_for_a_leader_are_rejected_once_another_member_leads() {
    let mut cluster = Cluster::new(3);
    let mut held = cluster.propose(1, put("held", 0));
    // There is no leader yet, and member 1 must not win.
    cluster.broken.extend([(1, 2), (1, 3)]);
    let leader = cluster.leader();
    assert_ne!(leader, 1);
    assert!(matches!(held.poll(), Some(Err(ProposeError::NoLeader))), "it may be sent to the leader");
    cluster.broken.clear();
    cluster.put(leader, "a");
    cluster.assert_same();
    assert_eq!(cluster.node(1).tail().end().revision, Revision(2));
}

#[test]
fn a_leader_that_can_send_but_not_receive_steps_down() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    for other in &others {
        cluster.broken.insert((*other, old));
    }
    let new = (0..200).find_map(|_| {
        cluster.ticks(1);
        cluster.leading().filter(|leader| *leader != old)
    });
    let new = new.expect("another leads");
    cluster.put(new, "a");
    cluster.broken.clear();
    cluster.ticks(30);
    cluster.assert_same();
}

#[test]
fn a_leader_that_is_cut_off_or_paused_answers_no_barrier() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    cluster.put(old, "a");
    cluster.cut_off(old, true);
    let mut barrier = cluster.barrier(old);
    cluster.ticks(3);
    assert!(barrier.poll().is_none());
    // Pause the old leader while a new one is elected and writes. It then gets all messages at once.
    let paused = cluster.nodes.remove(&old).unwrap();
    let new = cluster.leader();
    cluster.put(new, "b");
    cluster.nodes.insert(old, paused);
    let mut late = cluster.barrier(old);
    cluster.cut_off(old, false);
    cluster.ticks(30);
    for barrier in [&mut barrier, &mut late] {
        assert!(matches!(barrier.poll(), Some(Err(ProposeError::LeaderChanged | ProposeError::NoLeader))));
    }
    let barrier = cluster.barrier(new);
    assert!(cluster.wait(barrier).unwrap() >= cluster.node(new).applied());
}

#[test]
fn leadership_moves_to_the_member_that_was_named() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    let to = old % 3 + 1;
    cluster.put(old, "a");
    let consensus = cluster.node(old).consensus.clone();
    let peer = consensus.clone();
    let mut refused = cluster::Call::new(async move { peer.move_leader(MemberId(8)).await });
    assert!(matches!(refused.poll(), Some(Err(ProposeError::BadTransferee))));
    drop(cluster.call(async move { consensus.move_leader(MemberId(to)).await }));
    cluster.ticks(2);
    assert_eq!(cluster.leading(), Some(to));
    cluster.put(to, "b");
    cluster.assert_same();
}

#[test]
fn a_learner_joins_from_the_log_is_promoted_and_votes() {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.leader(), 1);
    for n in 0..20 {
        cluster.put(1, &format!("k{n}"));
    }
    assert_eq!(ids(cluster.ask(1, add(2, true))), [1, 2]);
    assert!(matches!(cluster.ask(1, promote(2)), Err(ProposeError::LearnerNotReady)));
    assert!(matches!(cluster.ask(1, promote(1)), Err(ProposeError::Refused(ApplyError::NotLearner))));
    cluster.start(2, &all(2), joining);
    cluster.ticks(5);
    cluster.assert_same();
    assert!(cluster.node(2).consensus.status().is_learner);
    assert_eq!(cluster.node(2).told.lock().len(), 2);
    cluster.ask(1, publish(2)).unwrap();
    assert_eq!(ids(cluster.ask(1, promote(2))), [1, 2]);
    cluster.ticks(2);
    assert!(!cluster.node(2).consensus.status().is_learner);
    // Two votes are needed now.
    cluster.cut_off(2, true);
    let mut alone = cluster.propose(1, put("alone", 0));
    cluster.ticks(30);
    assert!(matches!(alone.poll(), Some(Err(ProposeError::LeaderChanged))));
    cluster.cut_off(2, false);
    let leader = cluster.leader();
    cluster.put(leader, "both");
    // A restart takes the membership from the state, not from the flags.
    cluster.start(2, &all(1), joining);
    cluster.ticks(30);
    cluster.assert_same();
}

#[test]
fn a_lone_member_answers_barriers_immediately() {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.leader(), 1);
    cluster.put(1, "a");
    let at_once = |cluster: &mut Cluster| {
        let applied = cluster.node(1).applied();
        // Poll the barrier before any thread has run.
        cluster.barrier(1).poll().map(|barrier| barrier.unwrap() == applied)
    };
    assert_eq!(at_once(&mut cluster), Some(true));
    cluster.ask(1, add(2, true)).unwrap();
    cluster.start(2, &all(2), joining);
    cluster.ticks(5);
    assert_eq!(at_once(&mut cluster), None, "a learner may show first what is committed");
    cluster.ask(1, publish(2)).unwrap();
    cluster.ask(1, promote(2)).unwrap();
    assert_eq!(at_once(&mut cluster), None, "another may lead");
    cluster.ticks(2);
    cluster.cut_off(2, true);
    let barrier = cluster.barrier(1);
    assert!(cluster.wait(barrier).is_err());
    cluster.cut_off(2, false);
    let leader = cluster.leader();
    cluster.put(leader, "both");
    assert_eq!(at_once(&mut cluster), None);
    cluster.ask(leader, remove(2)).unwrap();
    cluster.ticks(30);
    assert_eq!(cluster.leader(), 1);
    assert_eq!(at_once(&mut cluster), Some(true), "alone again");
    // A restarted member must apply all acknowledged writes before it answers.
    cluster.start(1, &all(1), |_| ());
    assert_eq!(at_once(&mut cluster), None);
    assert_eq!(cluster.leader(), 1);
    cluster.ticks(2);
    assert_eq!(at_once(&mut cluster), Some(true));
}

#[test]
fn invalid_membership_changes_are_rejected_and_the_cell_keeps_working() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let refusal = |answer: Result<Answer, ProposeError>| match answer {
        Err(ProposeError::Refused(refused)) => refused,
        other => panic!("{other:?}"),
    };
    assert_eq!(refusal(cluster.ask(leader, add(2, false))), ApplyError::MemberExists);
    let same_url = Member { id: MemberId(5), ..member(2) };
    let same_url =
        Command::MemberAdd(write::MemberAdd { member: Some(member_message(&same_url)), ..Default::default() });
    assert_eq!(refusal(cluster.ask(leader, same_url)), ApplyError::PeerUrlExists);
    assert_eq!(refusal(cluster.ask(leader, remove(9))), ApplyError::MemberNotFound);
    assert_eq!(refusal(cluster.ask(leader, promote(9))), ApplyError::MemberNotFound);
    let update = |id, url: &str| Command::MemberUpdate(write::MemberUpdate { id, peer_urls: vec![url.to_owned()] });
    assert_eq!(refusal(cluster.ask(leader, update(9, "http://x:1"))), ApplyError::MemberNotFound);
    assert_eq!(refusal(cluster.ask(leader, update(1, "http://peer-2:2380"))), ApplyError::PeerUrlExists);
    assert_eq!(ids(cluster.ask(leader, update(1, "http://new:2380"))), [1, 2, 3]);
    assert_eq!(cluster.node(leader).told.lock()[0].peer_urls, ["http://new:2380"]);
    assert_eq!(ids(cluster.ask(leader, add(4, true))), [1, 2, 3, 4]);
    assert_eq!(refusal(cluster.ask(leader, add(5, true))), ApplyError::TooManyLearners);
    assert_eq!(ids(cluster.ask(leader, remove(4))), [1, 2, 3]);
    assert_eq!(refusal(cluster.ask(leader, add(4, true))), ApplyError::MemberNotFound, "an id never returns");
    cluster.put(leader, "a");
    cluster.assert_same();
}

#[test]
fn the_leader_sets_the_learner_limit() {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        cluster.start(id, &all(3), |config| config.learners_max = 2);
    }
    let leader = cluster.leader();
    // Earlier releases reject a second learner, so wait until the format level has risen.
    cluster.ticks(100);
    assert_eq!(cluster.node(leader).consensus.status().format_level, 2);
    for id in [4, 5] {
        cluster.ask(leader, add(id, true)).unwrap();
    }
    let refused = cluster.ask(leader, add(6, true)).unwrap_err();
    assert!(matches!(refused, ProposeError::Refused(ApplyError::TooManyLearners)), "{refused:?}");
    cluster.assert_same();
}

#[test]
fn a_change_that_could_cost_the_quorum_is_refused_unless_it_is_allowed() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let (down, up) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.cut_off(down, true);
    cluster.ticks(12);
    assert!(matches!(cluster.ask(leader, add(4, true)), Err(ProposeError::UnhealthyCluster)));
    assert!(matches!(cluster.ask(leader, remove(up)), Err(ProposeError::UnhealthyCluster)));
    assert_eq!(ids(cluster.ask(leader, remove(down))).len(), 2, "who is down is no part of the quorum");
    assert_eq!(ids(cluster.ask(leader, add(5, false))).len(), 3);
    assert!(matches!(cluster.ask(leader, add(6, false)), Err(ProposeError::NotEnoughStarted)));
    let mut alone = Cluster::new(1);
    assert_eq!(alone.leader(), 1);
    assert!(matches!(alone.ask(1, remove(1)), Err(ProposeError::NotEnoughStarted)));
    alone.put(1, "a");
}

#[test]
fn a_second_change_waits_for_the_first() {
    let mut cluster = Cluster::new(3);
    cluster.strict = false;
    let leader = cluster.leader();
    let first = cluster.propose(leader, add(4, true));
    let second = cluster.propose(leader, remove(4));
    assert_eq!(ids(cluster.wait(first).map(|applied| applied.answer)), [1, 2, 3, 4]);
    assert_eq!(ids(cluster.wait(second).map(|applied| applied.answer)), [1, 2, 3]);
}

#[test]
fn a_removed_follower_stops_with_the_reason_and_never_returns() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let leaving = leader % 3 + 1;
    assert_eq!(ids(cluster.ask(leader, remove(leaving))).len(), 2);
    cluster.ticks(15);
    assert_eq!(cluster.node(leaving).reason.as_deref(), Some(REMOVED));
    assert!(cluster.node(leader).consensus.is_removed(MemberId(leaving)));
    cluster.halt(leaving);
    let again = cluster.try_start(leaving, &all(3), |_| {});
    assert!(again.unwrap_err().to_string().contains(REMOVED));
    cluster.put(leader, "a");
    assert_eq!(cluster.leading(), Some(leader));
}

#[test]
fn a_removed_member_runs_until_a_peer_confirms_the_removal() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let leaving = leader % 3 + 1;
    // The member learns of its removal, but its own messages are dropped.
    cluster.broken.extend((1..=3).map(|other| (leaving, other)));
    assert_eq!(ids(cluster.ask(leader, remove(leaving))).len(), 2);
    cluster.cut_off(leaving, true);
    cluster.settle();
    assert!(cluster.node(leaving).consensus.is_removed(MemberId(leaving)));
    cluster.ticks(30);
    assert_eq!(cluster.node(leaving).reason, None);
    // After a restart, its state records the removal, but no peer has confirmed it yet.
    cluster.halt(leaving);
    cluster.start(leaving, &all(3), |_| {});
    cluster.ticks(30);
    assert_eq!(cluster.node(leaving).reason, None);
    cluster.cut_off(leaving, false);
    cluster.ticks(1);
    assert_eq!(cluster.node(leaving).reason.as_deref(), Some(REMOVED));
    // Even if it is now killed without a flush, it refuses to start again.
    cluster.stop(leaving);
    let again = cluster.try_start(leaving, &all(3), |_| {});
    assert!(again.unwrap_err().to_string().contains(REMOVED));
}

#[test]
fn a_removed_leader_stays_for_the_last_voter_even_if_a_learner_knows_of_the_removal() {
    let mut cluster = Cluster::new(2);
    let old = cluster.leader();
    let last = 3 - old;
    assert_eq!(ids(cluster.ask(old, add(3, true))).len(), 3);
    cluster.start(3, &all(3), joining);
    cluster.ticks(5);
    // The last voter acknowledges the removal, but never hears that it is committed.
    let removal = cluster.propose(old, remove(old));
    cluster.exchange();
    cluster.exchange();
    cluster.cut_off(last, true);
    assert_eq!(ids(cluster.wait(removal).map(|applied| applied.answer)), [last, 3]);
    cluster.ticks(30);
    assert!(cluster.node(3).consensus.is_removed(MemberId(old)));
    assert!(!cluster.node(last).consensus.is_removed(MemberId(old)));
    assert!(!cluster.node(3).consensus.confirms_removals());
    cluster.cut_off(last, false);
    assert_eq!(cluster.leader(), last);
    cluster.put(last, "a");
    cluster.ticks(2);
    assert_eq!(cluster.node(old).reason.as_deref(), Some(REMOVED));
}

#[test]
fn a_learner_removed_while_offline_finds_out() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    assert_eq!(ids(cluster.ask(leader, add(4, true))).len(), 4);
    cluster.start(4, &all(4), joining);
    cluster.ticks(5);
    cluster.cut_off(4, true);
    assert_eq!(ids(cluster.ask(leader, remove(4))).len(), 3);
    cluster.ticks(5);
    cluster.cut_off(4, false);
    cluster.ticks(25);
    assert_eq!(cluster.node(4).reason.as_deref(), Some(REMOVED));
}

#[test]
fn a_member_removed_before_it_received_any_state_finds_out() {
    for is_learner in [true, false] {
        let mut cluster = Cluster::new(3);
        let leader = cluster.leader();
        cluster.ticks(60);
        assert_eq!(ids(cluster.ask(leader, add(4, is_learner))).len(), 4);
        assert_eq!(ids(cluster.ask(leader, remove(4))).len(), 3);
        cluster.start(4, &all(4), joining);
        cluster.ticks(25);
        assert_eq!(cluster.node(4).reason.as_deref(), Some(REMOVED));
    }
}

#[test]
fn a_leader_can_remove_itself() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    cluster.put(old, "a");
    assert_eq!(ids(cluster.ask(old, remove(old))).len(), 2);
    cluster.ticks(15);
    assert_eq!(cluster.node(old).reason.as_deref(), Some(REMOVED));
    let new = cluster.leader();
    assert_ne!(new, old);
    cluster.put(new, "b");
    cluster.assert_same();
}

#[test]
fn a_member_whose_disk_fails_stops_and_the_others_continue() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    cluster.put(old, "a");
    let writes = cluster.disks[&old].writes();
    cluster.disks[&old].fail_after(Some(writes));
    let mut lost = cluster.propose(old, put("b", 0));
    cluster.settle();
    let reason = cluster.node(old).reason.clone().expect("it stopped");
    assert!(reason.contains("write") && reason.contains(".log"), "{reason}");
    assert!(matches!(lost.poll(), Some(Err(ProposeError::Stopped))));
    let new = cluster.leader();
    assert_ne!(new, old);
    cluster.put(new, "c");
    cluster.assert_same();
}

#[test]
fn a_member_that_lost_its_data_stops_rather_than_vote() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    cluster.ticks(2);
    let wiped = leader % 3 + 1;
    cluster.wipe(wiped);
    cluster.start(wiped, &all(3), |_| {});
    cluster.ticks(5);
    let reason = cluster.node(wiped).reason.clone().expect("it stopped");
    assert!(reason.contains("its data was lost"), "{reason}");
    cluster.put(leader, "b");
    // The member can rejoin after it is removed and added under a new ID.
    cluster.stop(wiped);
    cluster.ticks(12);
    assert_eq!(ids(cluster.ask(leader, remove(wiped))).len(), 2);
    let url = vec!["http://again:2380".to_owned()];
    let again = Member { name: String::new(), peer_urls: url, is_learner: true, ..member(4) };
    let again = Command::MemberAdd(write::MemberAdd { member: Some(member_message(&again)), ..Default::default() });
    assert_eq!(ids(cluster.ask(leader, again)).len(), 3);
    cluster.start(4, &all(4), joining);
    cluster.ticks(10);
    cluster.assert_same();
}

#[test]
fn a_rolled_back_member_keeps_recovering_across_a_restart() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    cluster.ticks(2);
    let old = leader % 3 + 1;
    let disk = cluster.disks[&old].kill();
    cluster.put(leader, "b");
    cluster.ticks(2);
    cluster.stop(old);
    cluster.disks.insert(old, disk);
    // Drop the member's messages, so that the leader doesn't learn which entries it lacks.
    cluster.broken.insert((old, leader));
    let is_recovering = |cluster: &Cluster| cluster.disks[&old].list().unwrap().contains(&"cut".to_owned());
    cluster.start(old, &all(3), |_| {});
    assert!(!is_recovering(&cluster));
    cluster.ticks(1);
    assert!(is_recovering(&cluster));
    cluster.start(old, &all(3), |_| {});
    cluster.broken.clear();
    cluster.ticks(12);
    assert!(!is_recovering(&cluster));
    cluster.assert_same();
}

#[test]
fn all_members_are_replaced_one_by_one_while_messages_are_shuffled() {
    for seed in 0..3 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(3);
        for new in 4..=6 {
            let leader = cluster.leader();
            assert!(ids(cluster.ask(leader, add(new, true))).contains(&new), "seed {seed}");
            cluster.start(new, &all(new), joining);
            cluster.put(leader, &format!("before-{new}"));
            cluster.shuffle(&mut rng, 100);
            cluster.ticks(15);
            let leader = cluster.leader();
            cluster.ask(leader, publish(new)).unwrap();
            cluster.ask(leader, promote(new)).unwrap();
            // Sometimes kill and restart the new member.
            if rng.random() {
                cluster.start(new, &all(new), joining);
                cluster.ticks(25);
            }
            let leader = cluster.leader();
            let old = if rng.random() && leader <= 3 { leader } else { new - 3 };
            let old = if cluster.nodes.contains_key(&old) { old } else { *cluster.nodes.keys().next().unwrap() };
            let call = cluster.propose(leader, remove(old));
            cluster.shuffle(&mut rng, 60);
            assert!(!ids(cluster.wait(call).map(|applied| applied.answer)).contains(&old), "seed {seed}");
            cluster.ticks(30);
            if let Some(reason) = &cluster.node(old).reason {
                assert_eq!(reason, REMOVED);
            }
            cluster.stop(old);
            let leader = cluster.leader();
            cluster.put(leader, &format!("after-{new}"));
        }
        cluster.assert_same();
        assert_eq!(cluster.nodes.keys().copied().collect::<Vec<_>>(), [4, 5, 6]);
        let leader = cluster.leader();
        assert_eq!(cluster.node(leader).tail().end().revision, Revision(7));
    }
}

#[test]
fn a_member_rejoins_after_all_others_were_replaced() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    let away = leader % 3 + 1;
    cluster.put(leader, "a");
    cluster.ticks(2);
    cluster.stop(away);
    cluster.strict = false;
    for id in (1..=3).filter(|id| *id != away) {
        cluster.start(id, &all(3), |_| {});
    }
    for (old, new) in (1..=3).filter(|id| *id != away).zip([4, 5]) {
        let leader = cluster.leader();
        cluster.ask(leader, add(new, true)).unwrap();
        cluster.start(new, &all(new), joining);
        cluster.ticks(5);
        cluster.ask(leader, promote(new)).unwrap();
        // Two of four voters aren't a quorum, so the remaining voters must be up to date.
        cluster.ticks(5);
        cluster.ask(leader, remove(old)).unwrap();
        cluster.ticks(15);
        cluster.stop(old);
    }
    let leader = cluster.leader();
    cluster.put(leader, "b");
    cluster.start(away, &all(3), |_| {});
    cluster.ticks(20);
    cluster.assert_same();
    assert_eq!(cluster.node(away).told.lock().len(), 3);
}

#[test]
fn a_member_with_a_torn_log_does_not_vote_until_a_leader_updates_it() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    let (cut, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.stop(cut);
    cluster.tear_log(cut);
    cluster.stop(leader);
    cluster.start(cut, &all(3), |_| {});
    // The doubt survives a second start, even though that start cuts nothing.
    cluster.start(cut, &all(3), |_| {});
    cluster.ticks(100);
    assert_eq!(cluster.leading(), None, "the vote of {cut} would elect {other}");
    cluster.start(leader, &all(3), |_| {});
    let leader = cluster.leader();
    cluster.put(leader, "b");
    cluster.ticks(30);
    cluster.assert_same();
    // The member votes again, so two members are enough.
    let third = (1..=3).find(|id| *id != leader && *id != cut).unwrap_or(other);
    cluster.stop(third);
    cluster.ticks(30);
    let leader = cluster.leader();
    cluster.put(leader, "c");
    // And a restart does not bring the doubt back.
    cluster.start(cut, &all(3), |_| {});
    let leader = cluster.leader();
    cluster.put(leader, "d");
}

#[test]
fn a_cell_with_all_logs_torn_elects_a_leader_once_all_members_are_up() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.put(leader, "a");
    for id in 1..=3 {
        cluster.stop(id);
        cluster.tear_log(id);
    }
    cluster.start(1, &all(3), |_| {});
    cluster.start(2, &all(3), |_| {});
    cluster.ticks(100);
    assert_eq!(cluster.leading(), None, "what the third holds is not known");
    cluster.start(3, &all(3), |_| {});
    let leader = cluster.leader();
    cluster.put(leader, "b");
    cluster.ticks(30);
    cluster.assert_same();
    assert_eq!(cluster.node(leader).tail().end().revision, Revision(3));
}

#[test]
fn a_recovering_member_votes_for_a_new_member_after_all_known_voters_left() {
    let loose = |config: &mut ConsensusConfig| config.strict_reconfig_check = false;
    let mut cluster = Cluster::empty();
    (1..=3).for_each(|id| cluster.start(id, &all(3), loose));
    let leader = cluster.leader();
    cluster.put(leader, "a");
    cluster.ticks(3);
    let (cut, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.stop(cut);
    cluster.tear_log(cut);
    assert_eq!(ids(cluster.ask(leader, add(4, true))).len(), 4);
    cluster.start(4, &all(4), |config| (config.founding, config.strict_reconfig_check) = (false, false));
    cluster.ticks(5);
    cluster.ask(leader, promote(4)).unwrap();
    assert_eq!(ids(cluster.ask(leader, remove(other))).len(), 3);
    assert_eq!(ids(cluster.ask(leader, remove(leader))), [cut, 4]);
    cluster.ticks(3);
    for id in [leader, other].into_iter() {
        cluster.stop(id);
    }
    cluster.start(cut, &all(3), loose);
    cluster.ticks(60);
    assert_eq!(cluster.leading(), Some(4));
    cluster.put(4, "b");
    cluster.ticks(30);
    cluster.assert_same();
}

#[test]
fn a_lease_outlives_the_leader_and_expires_by_the_clock_of_the_next() {
    let mut cluster = Cluster::new(3);
    let old = cluster.leader();
    cluster.ask(old, Command::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 1 })).unwrap();
    cluster.ask(old, put("leased", 7)).unwrap();
    cluster.ticks(2);
    for node in cluster.nodes.values() {
        assert_eq!(node.consensus.leases(), [LeaseId(7)]);
    }
    // The lease has almost expired when the leader stops. The next leader starts from the full TTL (50 ticks) plus an
    // election timeout.
    cluster.ticks(40);
    cluster.stop(old);
    let new = cluster.leader();
    let consensus = cluster.node(new).consensus.clone();
    let renewed = cluster.call(async move { consensus.lease_keep_alive(LeaseId(7)).await });
    assert_eq!(cluster.wait(renewed).unwrap(), Some(1));
    cluster.ticks(40);
    assert_eq!(cluster.node(new).consensus.leases(), [LeaseId(7)]);
    cluster.ticks(30);
    assert_eq!(cluster.node(new).consensus.leases(), []);
    let follower = (1..=3).find(|id| *id != old && *id != new).unwrap();
    let keep_alive = cluster.node(follower).consensus.clone();
    let elsewhere = cluster.call(async move { keep_alive.lease_keep_alive(LeaseId(7)).await });
    assert!(matches!(cluster.wait(elsewhere), Err(ProposeError::NoLeader)));
    assert_eq!(cluster.node(follower).consensus.leases(), []);
    cluster.assert_same();
}

#[test]
fn members_with_threads_write_through_the_loss_of_a_leader() {
    let wire = Direct::default();
    let dirs: Vec<_> = (1..=3).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut sources = Vec::new();
    for (id, dir) in (1..).zip(&dirs) {
        let config = ConsensusConfig { member_id: MemberId(id), initial_members: all(3), ..config(dir.path()) };
        let (consensus, source) = Consensus::start(config, std::sync::Arc::new(wire.clone())).unwrap();
        wire.0.lock().insert(id, consensus);
        sources.push(source);
    }
    let sources: Vec<_> = sources.into_iter().map(|source| source.wait().unwrap()).collect();
    let members = wire.0.lock().clone();
    let runtime = runtime();
    let mut written = 0;
    for round in 0..2 {
        let (id, consensus) = wire.leader();
        runtime.block_on(async {
            for n in 0..50 {
                consensus.execute(Proposal::internal(put(format!("{round}-{n}"), 0))).await.unwrap();
                written += 1;
            }
            consensus.barrier().await.unwrap();
        });
        if round == 0 {
            wire.0.lock().remove(&id);
            consensus.stop();
        }
    }
    let began = Instant::now();
    let ends =
        || wire.0.lock().keys().map(|id| sources[usize::try_from(*id).unwrap() - 1].tail.end()).collect::<Vec<_>>();
    while !ends().iter().all(|end| end.revision == Revision(1 + written) && *end == ends()[0]) {
        assert!(began.elapsed() < PATIENCE, "{:?}", ends());
        std::thread::sleep(Duration::from_millis(5));
    }
    wire.0.lock().clear();
    members.values().for_each(Consensus::stop);
}
