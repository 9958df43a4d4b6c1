//! Tests raft entries that an older or newer version wrote, and that the usual decoder can't read.

use std::sync::Arc;

use raft::eraftpb::Entry;
use tailwater_api::write;
use tailwater_raft_log::{RaftLog, RaftLogConfig};
use tailwater_state::entry::{ENTRY_FORMAT, one_command};
use tailwater_state::machine::fuzzing::nested_txn;

use super::cluster::{Cluster, member};
use super::*;

/// Returns a single-member cell whose member stored the key "before" and was then killed. Its log ends with an entry
/// containing `data`, followed by a put of "after".
fn killed_with(data: Vec<u8>) -> (Cluster, u64) {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.leader(), 1);
    cluster.put(1, "before");
    cluster.stop(1);
    let (mut log, recovered) = RaftLog::open(Arc::new(cluster.disks[&1].clone()), RaftLogConfig::default()).unwrap();
    let term = recovered.hard_state.term;
    let after =
        Entry { index: recovered.last_index + 2, term, data: one_command(&command("after")), ..Default::default() };
    let entries = [Entry { index: after.index - 1, term, data, ..Default::default() }, after];
    log.view().stage(&entries);
    log.append(&entries, None).unwrap();
    log.close().unwrap();
    (cluster, recovered.last_index + 1)
}

fn command(key: &'static str) -> write::Command {
    write::Command { command: Some(put(key, 0)), ..Default::default() }
}

#[test]
fn a_txn_that_a_released_version_nested_too_deep_is_applied() {
    let txn = write::Command { command: Some(Command::Txn(nested_txn(50))), ..Default::default() };
    let (mut cluster, _) = killed_with(one_command(&txn));
    cluster.start(1, &[member(1)], |_| {});
    cluster.leader();
    assert_eq!(cluster.node(1).tail().end().revision, Revision(4), "the txn and both keys are there");
    // Proposing the same command is now rejected.
    let refused = cluster.ask(1, Command::Txn(nested_txn(50)));
    assert!(matches!(refused, Err(ProposeError::TooLarge)), "{refused:?}");
    let flag = |config: &mut ConsensusConfig| config.force_new_cluster = true;
    cluster.start(1, &[member(1)], flag);
    assert_eq!(cluster.node(1).tail().end().revision, Revision(4 + FORCED_RAISE));
}

#[test]
fn an_unreadable_entry_is_named_and_can_be_skipped() {
    // A command with a field number that no version knows.
    let (mut cluster, index) = killed_with(vec![ENTRY_FORMAT, 0x0a, 3, 0xa2, 0x3f, 0]);
    let named = format!("entry {index} of the raft log");
    cluster.start(1, &[member(1)], |_| {});
    cluster.ticks(3);
    let reason = cluster.node(1).reason.clone().unwrap();
    assert!(reason.contains(&named), "{reason}");
    let refused = cluster.try_start(1, &[member(1)], |config| config.force_new_cluster = true).unwrap_err();
    assert!(refused.to_string().contains(&named), "{refused}");

    cluster.start(1, &[member(1)], |config| {
        config.force_new_cluster = true;
        config.skip_unreadable_entries = true;
    });
    assert_eq!(cluster.node(1).tail().end().revision, Revision(3 + FORCED_RAISE), "both keys are there");
    cluster.start(1, &[member(1)], |_| {});
    cluster.leader();
    cluster.put(1, "later");
    // A new member must copy the state, because replaying the log would hit the unreadable entry.
    let added =
        tailwater_api::tail::Member { id: 2, peer_urls: vec!["http://peer-2:2380".into()], ..Default::default() };
    cluster.ask(1, Command::MemberAdd(write::MemberAdd { member: Some(added), ..Default::default() })).unwrap();
    cluster.start(2, &[member(1), member(2)], |config| config.founding = false);
    cluster.ticks(30);
    assert_eq!(cluster.node(2).reason, None);
    assert!(cluster.node(2).consensus.catch_up_wanted().borrow().is_some());
}
