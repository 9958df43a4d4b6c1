#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::command::Command;
use tailwater_eventlog::LocalSource;
use tailwater_model::{Cursor, Fact, LeaseId, Member, MemberId, Revision, Source, Term};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::{AUTH_BYTES_MAX, Answer, Applied, ApplyError};
use tailwater_testkit::PATIENCE;

use super::apply::ApplyJob;
use crate::{Consensus, ConsensusConfig, NoPeers};

/// How far `force_new_cluster` raises the revision of a member without a clock.
const FORCED_RAISE: i64 = 1_000_000_000;

fn config(dir: &Path) -> ConsensusConfig {
    let members = vec![Member { id: MemberId(7), ..Default::default() }];
    ConsensusConfig {
        heartbeat_interval: Duration::from_millis(20),
        request_timeout: Duration::from_secs(10),
        lease_ttl_min: 1,
        ..ConsensusConfig::new(dir.to_owned(), MemberId(7), 9, members)
    }
}

fn start(config: ConsensusConfig) -> (Consensus, LocalSource) {
    let (consensus, source) = Consensus::start(config, std::sync::Arc::new(NoPeers)).unwrap();
    (consensus, source.wait().unwrap())
}

fn put(key: impl Into<Bytes>, lease: i64) -> Command {
    Command::Put(pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() })
}

fn revision(applied: &Applied) -> i64 {
    match &applied.answer {
        Answer::Put(response) => response.header.as_ref().unwrap().revision,
        other => panic!("{other:?}"),
    }
}

fn frames(source: &LocalSource, from: Cursor) -> Vec<std::sync::Arc<tailwater_model::Frame>> {
    source.follow(from, 1 << 20, Duration::from_millis(100)).unwrap()
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Stops the replica, and drops everything that keeps its files open.
fn stop(consensus: Consensus, source: LocalSource) {
    consensus.stop();
    drop((consensus, source));
}

#[test]
fn a_proposal_is_answered_and_its_frame_is_in_the_tail() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(config(dir.path()));
    let begin = source.tail.end();
    assert_eq!(begin.revision, Revision(1));
    runtime().block_on(async {
        let applied = consensus.execute(Proposal::internal(put("a", 0))).await.unwrap();
        assert_eq!(revision(&applied), 2);
        assert!(source.tail.end().position >= applied.position);
        assert!(consensus.barrier().await.unwrap() >= applied.position);
        let huge =
            Command::Put(pb::PutRequest { key: "a".into(), value: vec![0; 2 << 20].into(), ..Default::default() });
        assert!(matches!(consensus.execute(Proposal::internal(huge)).await, Err(ProposeError::TooLarge)));
    });
    let events: Vec<_> = frames(&source, begin).iter().flat_map(|frame| frame.events.clone()).collect();
    assert_eq!(events.len(), 1);
    assert_eq!(events[0].key(), b"a");
    let (_, facts) = source.tail.snapshot();
    assert!(facts.iter().any(|fact| matches!(fact, Fact::Leader(Some(MemberId(7)), _))), "{facts:?}");
    assert_eq!(consensus.status().leader, MemberId(7));
    consensus.stop();
    assert_eq!(runtime().block_on(consensus.stopped()), None);
    assert!(matches!(
        runtime().block_on(consensus.execute(Proposal::internal(put("b", 0)))),
        Err(ProposeError::Stopped)
    ));
}

/// Copies a data directory as a crash would leave it: what was written so far, nothing flushed.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn a_crash_before_any_flush_replays_the_same_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let crashed = tempfile::tempdir().unwrap();
    let runtime = runtime();
    let (consensus, source) = start(config(dir.path()));
    runtime.block_on(async {
        for n in 0..20 {
            consensus.execute(Proposal::internal(put(format!("k{n}"), 0))).await.unwrap();
        }
    });
    copy(&dir.path().join("raft"), &crashed.path().join("raft"));
    let before = source.tail.end();
    stop(consensus, source);

    let (consensus, source) = start(config(crashed.path()));
    let applied = runtime.block_on(consensus.execute(Proposal::internal(put("k20", 0)))).unwrap();
    assert_eq!(revision(&applied), before.revision.0 + 1);
    let after = source.tail.end();
    assert_eq!(after.history, before.history, "the founding entry was replayed, not proposed anew");
    stop(consensus, source);

    // And after a clean stop everything is flushed.
    let (consensus, source) = start(config(dir.path()));
    assert_eq!(source.log.state().revision, before.revision);
    assert_eq!(source.tail.end().history, before.history);
    consensus.stop();
}

#[test]
fn timed_a_thousand_concurrent_writes_share_few_syncs() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, _source) = start(ConsensusConfig { sync_delay: Duration::from_millis(20), ..config(dir.path()) });
    let before = consensus.shared.syncs.load(Ordering::Relaxed);
    let rounds = 4u64;
    runtime().block_on(async {
        let clients: Vec<_> = (0..1000)
            .map(|client| {
                let consensus = consensus.clone();
                tokio::spawn(async move {
                    for _ in 0..rounds {
                        consensus.execute(Proposal::internal(put(format!("c{client}"), 0))).await.unwrap();
                    }
                })
            })
            .collect();
        for client in clients {
            client.await.unwrap();
        }
    });
    let syncs = consensus.shared.syncs.load(Ordering::Relaxed) - before;
    // A slow machine proposes fewer writes during one sync.
    assert!(syncs * tailwater_testkit::scaled(10, 400) <= rounds * 1000, "{syncs} syncs for {} writes", rounds * 1000);
    consensus.stop();
}

#[test]
fn a_lease_expires_with_its_keys_unless_it_is_kept_alive() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(config(dir.path()));
    runtime().block_on(async {
        let began = Instant::now();
        for (id, key) in [(1, "kept"), (2, "lost")] {
            consensus
                .execute(Proposal::internal(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 4 })))
                .await
                .unwrap();
            consensus.execute(Proposal::internal(put(key, id))).await.unwrap();
        }
        let info = consensus.lease_time_to_live(LeaseId(1), true).await.unwrap().unwrap();
        assert_eq!((info.granted_ttl, info.keys), (4, vec![Bytes::from("kept")]));
        while consensus.leases().len() == 2 {
            assert!(began.elapsed() < PATIENCE, "nothing expired");
            assert_eq!(consensus.lease_keep_alive(LeaseId(1)).await.unwrap(), Some(4));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(began.elapsed() >= Duration::from_millis(3800), "expired after {:?}", began.elapsed());
        assert_eq!(consensus.leases(), [LeaseId(1)]);
        assert_eq!(consensus.lease_keep_alive(LeaseId(2)).await.unwrap(), None);
        assert!(consensus.lease_time_to_live(LeaseId(2), false).await.unwrap().is_none());
    });
    assert_eq!(source.tail.end().revision, Revision(4));
    consensus.stop();
}

#[test]
fn compaction_is_merged_even_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = runtime();
    let compact = |revision, physical| Command::Compact(pb::CompactionRequest { revision, physical });
    let (consensus, source) = start(config(dir.path()));
    runtime.block_on(async {
        for n in 0..50 {
            consensus.execute(Proposal::internal(put(format!("k{}", n % 5), 0))).await.unwrap();
        }
        consensus.execute(Proposal::internal(compact(20, true))).await.unwrap();
    });
    assert_eq!(consensus.events.state().merge_point, Revision(19), "a physical compaction waits for folding");
    runtime.block_on(consensus.execute(Proposal::internal(compact(40, false)))).unwrap();
    stop(consensus, source);
    let (consensus, source) = start(config(dir.path()));
    let began = Instant::now();
    while source.log.state().merge_point < Revision(39) {
        assert!(began.elapsed() < PATIENCE, "not folded");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(source.log.state().compacted, Revision(40));
    consensus.stop();
}

#[test]
fn a_compaction_at_an_invalid_revision_is_safely_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, _source) = start(config(dir.path()));
    runtime().block_on(async {
        for revision in [i64::MIN, i64::MIN + 1, -1, i64::MAX] {
            let compact = Command::Compact(pb::CompactionRequest { revision, physical: true });
            let refused = consensus.execute(Proposal::internal(compact)).await;
            assert!(matches!(refused, Err(ProposeError::Refused(_))), "{revision}: {refused:?}");
        }
        consensus.execute(Proposal::internal(put("k", 0))).await.unwrap();
    });
    consensus.stop();
}

#[test]
fn each_physical_compaction_waits_for_its_own_merge() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, _source) = start(config(dir.path()));
    let compact = |revision| Command::Compact(pb::CompactionRequest { revision, physical: true });
    runtime().block_on(async {
        for revision in [0, 1] {
            consensus.execute(Proposal::internal(compact(revision))).await.unwrap();
        }
        for n in 0..200 {
            consensus.execute(Proposal::internal(put(format!("k{}", n % 5), 0))).await.unwrap();
        }
        let mut waiting = Vec::new();
        for revision in (10..200).step_by(10) {
            let clone = consensus.clone();
            waiting.push(tokio::spawn(async move {
                match clone.execute(Proposal::internal(compact(revision))).await {
                    Ok(_) => assert!(clone.events.state().merge_point >= Revision(revision - 1)),
                    // A later compaction was applied first.
                    Err(error) => {
                        assert!(matches!(error, ProposeError::Refused(ApplyError::Compacted)))
                    }
                }
            }));
        }
        for waiting in waiting {
            tokio::time::timeout(PATIENCE, waiting).await.unwrap().unwrap();
        }
    });
    assert_eq!(consensus.events.state().merge_point, Revision(189));
    consensus.stop();
}

#[test]
fn a_queued_proposal_that_timed_out_is_not_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let slow = ConsensusConfig {
        sync_delay: Duration::from_millis(800),
        request_timeout: Duration::from_millis(300),
        ..config(dir.path())
    };
    let (consensus, source) = start(slow);
    let begin = source.tail.end();
    runtime().block_on(async {
        let first = tokio::spawn({
            let consensus = consensus.clone();
            async move { consensus.execute(Proposal::internal(put("first", 0))).await }
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        // This proposal is queued while the first is synced, and times out before the sync ends.
        assert!(matches!(consensus.execute(Proposal::internal(put("queued", 0))).await, Err(ProposeError::Timeout)));
        assert!(matches!(first.await.unwrap(), Err(ProposeError::Timeout)));
        tokio::time::sleep(Duration::from_millis(2000)).await;
    });
    let events: Vec<_> = frames(&source, begin).iter().flat_map(|frame| frame.events.clone()).collect();
    assert!(events.iter().all(|event| event.key() == b"first"), "{events:?}");
    assert_eq!(consensus.shared.waiting_bytes.load(Ordering::Relaxed), 0);
    consensus.stop();
}

#[test]
fn while_apply_lags_ticks_continue_and_nothing_is_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(config(dir.path()));
    let runtime = runtime();
    runtime.block_on(consensus.execute(Proposal::internal(put("a", 0)))).unwrap();
    let shared = &consensus.shared;
    shared.applying_bytes.fetch_add(1 << 30, Ordering::Relaxed);
    let waiting = runtime.spawn({
        let consensus = consensus.clone();
        async move { consensus.execute(Proposal::internal(put("b", 0))).await }
    });
    let ticks = shared.ticks.load(Ordering::Relaxed);
    let began = Instant::now();
    while shared.ticks.load(Ordering::Relaxed) < ticks + 10 {
        assert!(began.elapsed() < PATIENCE, "no ticks");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(!waiting.is_finished());
    assert_eq!(source.tail.end().revision, Revision(2));
    shared.applying_bytes.fetch_sub(1 << 30, Ordering::Relaxed);
    assert_eq!(revision(&runtime.block_on(waiting).unwrap().unwrap()), 3);
    assert_eq!(shared.applying_bytes.load(Ordering::Relaxed), 0);
    consensus.stop();
}

#[test]
fn stopping_a_replica_releases_all_waiting_callers() {
    let dir = tempfile::tempdir().unwrap();
    let slow = ConsensusConfig { sync_delay: Duration::from_millis(300), ..config(dir.path()) };
    let (consensus, _source) = start(slow);
    let runtime = runtime();
    let waiting: Vec<_> = (0..20)
        .map(|n| {
            let consensus = consensus.clone();
            runtime.spawn(async move {
                match n % 2 {
                    0 => consensus.execute(Proposal::internal(put("a", 0))).await.map(|_| ()),
                    _ => consensus.barrier().await.map(|_| ()),
                }
            })
        })
        .collect();
    std::thread::sleep(Duration::from_millis(50));
    consensus.stop();
    for waiting in waiting {
        let answer = runtime.block_on(async { tokio::time::timeout(PATIENCE, waiting).await });
        assert!(matches!(answer.expect("answered").unwrap(), Ok(()) | Err(ProposeError::Stopped)));
    }
}

#[test]
fn leader_loss_is_published_without_an_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(config(dir.path()));
    runtime().block_on(consensus.execute(Proposal::internal(put("a", 0)))).unwrap();
    let end = source.tail.end();
    let gone = Fact::Leader(None, Term(99));
    consensus.apply.lock().as_ref().unwrap().send(ApplyJob::Leader(None, Term(99))).unwrap();
    let told = source.follow(end, 1 << 20, Duration::from_secs(10)).unwrap();
    assert_eq!(told.iter().flat_map(|frame| frame.facts.clone()).next_back(), Some(gone));
    assert_eq!(source.tail.end(), end);
    assert!(source.follow(end, 1 << 20, Duration::ZERO).unwrap().is_empty(), "once");
    runtime().block_on(consensus.execute(Proposal::internal(put("b", 0)))).unwrap();
    assert_eq!(source.follow(end, 1 << 20, Duration::from_secs(10)).unwrap().len(), 1);
    consensus.stop();
}

#[test]
fn nothing_is_added_to_users_and_roles_above_their_limit() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(config(dir.path()));
    let add = |name: &str| Command::AuthRoleAdd(pb::AuthRoleAddRequest { name: name.to_owned() });
    runtime().block_on(async {
        consensus.execute(Proposal::internal(add("one"))).await.unwrap();
        let auth_bytes = &consensus.shared.auth_bytes;
        assert!(auth_bytes.load(Ordering::Relaxed) > 0);
        auth_bytes.store(AUTH_BYTES_MAX, Ordering::Relaxed);
        let refused = consensus.execute(Proposal::internal(add("two"))).await;
        assert!(matches!(refused, Err(ProposeError::TooLarge)), "{refused:?}");
        // A command that frees space is accepted, and afterwards additions work again.
        let delete = pb::AuthRoleDeleteRequest { role: "one".to_owned() };
        consensus.execute(Proposal::internal(Command::AuthRoleDelete(delete))).await.unwrap();
        consensus.execute(Proposal::internal(add("two"))).await.unwrap();
    });
    stop(consensus, source);
}

mod alone;
mod chaos;
mod cluster;
mod crash;
mod forced;
mod install;
mod lease_times;
mod leases;
mod level;
mod log_history;
mod lost;
mod members;
mod quota;
mod rejected_members;
mod settling;
mod trim;
mod unreadable;
mod witnesses;
