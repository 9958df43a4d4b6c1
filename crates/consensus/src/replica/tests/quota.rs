//! Tests how a member exhausts its storage quota and recovers.

use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_plane::Proposal;
use tailwater_state::ApplyError;
use tailwater_testkit::PATIENCE;

use super::*;

fn is_acceptance() -> bool {
    std::env::var("ACCEPTANCE").is_ok_and(|value| value == "1")
}

fn raft_log_holds(dir: &Path, bytes: &[u8]) -> bool {
    // A segment may be removed after it is listed.
    let files = std::fs::read_dir(dir.join("raft")).unwrap();
    let mut contents = files.filter_map(|file| std::fs::read(file.unwrap().path()).ok());
    contents.any(|content| content.windows(bytes.len()).any(|window| window == bytes))
}

#[test]
fn an_exhausted_quota_raises_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(ConsensusConfig { quota_bytes: 100, ..config(dir.path()) });
    let refused = runtime().block_on(consensus.execute(Proposal::internal(put("a", 0))));
    assert!(matches!(refused, Err(ProposeError::Refused(ApplyError::NoSpace))));
    let began = Instant::now();
    while !source.tail.snapshot().1.iter().any(|fact| matches!(fact, Fact::Alarms(alarms) if alarms.len() == 1)) {
        assert!(began.elapsed() < PATIENCE, "no alarm");
        std::thread::sleep(Duration::from_millis(10));
    }
    consensus.stop();
}

/// RocksDB allocates memtables in blocks of 1 MiB. The unused part must not count.
#[test]
fn a_small_quota_holds_about_as_much_as_it_says() {
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(ConsensusConfig { quota_bytes: 100_000, ..config(dir.path()) });
    let runtime = runtime();
    let is_taken = |_: &usize| {
        source.log.measure_disk();
        let value = (0..1000).map(|_| rand::random::<u8>()).collect();
        let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
        runtime.block_on(consensus.execute(Proposal::internal(Command::Put(put)))).is_ok()
    };
    let writes = (0..200).take_while(is_taken).count();
    assert!((60..100).contains(&writes), "{writes} writes");
    consensus.stop();
}

/// The steps of the runbook: delete, compact at the newest revision, defragment, disarm.
#[test]
fn deleting_compacting_and_defragmenting_give_the_space_back() {
    let quota_bytes: u64 = if is_acceptance() { 2 << 30 } else { 24 << 20 };
    let dir = tempfile::tempdir().unwrap();
    let (consensus, source) = start(ConsensusConfig { quota_bytes, ..config(dir.path()) });
    let value: Bytes = (0..100_000).map(|_| rand::random::<u8>()).collect();
    let big = |n: usize| {
        Command::Put(pb::PutRequest { key: format!("{n}").into(), value: value.clone(), ..Default::default() })
    };
    runtime().block_on(async {
        let mut writes = 0;
        let refused = loop {
            match consensus.execute(Proposal::internal(big(writes))).await {
                Ok(_) => writes += 1,
                Err(error) => break error,
            }
            // Disk usage is otherwise only measured periodically.
            source.log.measure_disk();
        };
        assert!(matches!(refused, ProposeError::Refused(ApplyError::NoSpace)), "{refused:?}");
        assert!(writes > 10, "{writes} writes");
        let all = pb::DeleteRangeRequest { key: "0".into(), range_end: ":".into(), ..Default::default() };
        let deleted = consensus.execute(Proposal::internal(Command::DeleteRange(all))).await.unwrap();
        let Answer::DeleteRange(deleted) = deleted.answer else { panic!("{deleted:?}") };
        let compact = pb::CompactionRequest { revision: deleted.header.unwrap().revision, physical: false };
        consensus.execute(Proposal::internal(Command::Compact(compact))).await.unwrap();
        assert!(raft_log_holds(dir.path(), &value[..32]));
        source.log.defragment().unwrap();
        let began = Instant::now();
        while raft_log_holds(dir.path(), &value[..32]) {
            assert!(began.elapsed() < PATIENCE, "the raft log still holds deleted values");
            std::thread::sleep(Duration::from_millis(20));
        }
        while source.log.free_deleted_files() {}
        let (bytes, in_use) = (source.log.space().on_disk, source.log.disk_bytes().1);
        assert!(bytes < quota_bytes / 8 && in_use < quota_bytes / 8, "{bytes} bytes, {in_use} in use");
        let (action, alarm) = (AlarmAction::Deactivate as i32, pb::AlarmType::Nospace as i32);
        consensus
            .execute(Proposal::internal(Command::Alarm(pb::AlarmRequest { action, member_id: 7, alarm })))
            .await
            .unwrap();
        consensus.execute(Proposal::internal(big(0))).await.unwrap();
    });
    consensus.stop();
}
