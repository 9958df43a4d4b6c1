//! Golden tests: read a file that etcd wrote, and check our own output byte for byte.

use sha2::{Digest, Sha256};
use tailwater_api::leasepb::Lease;
use tailwater_snapshot::{
    Change, Facts, Limits, RowRevision, SnapshotError, SnapshotPlanner, SnapshotReader, SnapshotStatus, SnapshotWriter,
};

/// A file from `etcdctl snapshot save` with etcd 3.6.16. Seven keys were put in turn, `k3` was deleted, and the history
/// was compacted at revision 20. The file also has a key with a lease, users and roles with auth enabled, and a learner
/// that never started.
const ETCD: &[u8] = include_bytes!("../testdata/etcd-3.6.16.db");

#[test]
fn reads_the_history_of_an_etcd_snapshot() -> Result<(), SnapshotError> {
    let reader = SnapshotReader::open(ETCD, Limits::default())?;
    reader.verify_trailer()?;
    let mut changes = Vec::new();
    let mut history = reader.history()?;
    while let Some((at, change)) = history.next()? {
        changes.push(match change {
            Change::Put { key_value: kv, .. } => {
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                let (key, value) = (text(&kv.key), text(&kv.value));
                format!("{at} {key}={value} {} {} {:x}", kv.create_revision, kv.version, kv.lease)
            }
            Change::Delete { key } => format!("{at} {} deleted", String::from_utf8_lossy(&key)),
            Change::Bump => format!("{at} bump"),
        });
    }
    assert_eq!(changes.len(), 20);
    assert_eq!(changes[0], "14/0 k6=v13 7 2 0");
    assert_eq!(changes[18], "32/0 k3 deleted");
    assert_eq!(changes[19], "33/0 leased=x 33 1 12c8a1fddf15ba23");
    let mut leases = reader.leases()?;
    assert_eq!(leases.next()?, Some(Lease { id: 0x12c8_a1fd_df15_ba23, ttl: 600, remaining_ttl: 0 }));
    assert_eq!(leases.next()?, None);
    Ok(())
}

#[test]
fn reads_the_facts_of_an_etcd_snapshot() -> Result<(), SnapshotError> {
    let facts = SnapshotReader::open(ETCD, Limits::default())?.facts()?;
    assert_eq!((facts.scheduled_compaction, facts.finished_compaction), (Some(20), Some(20)));
    assert_eq!((facts.consistent_index, facts.term, facts.compacted()), (51, 2, Some(20)));
    assert!(facts.auth.is_enabled);
    assert_eq!(facts.auth.revision, 7);
    let users: Vec<_> = facts.auth.users.iter().map(|user| (user.name.as_slice(), user.roles.as_slice())).collect();
    assert_eq!(users, [(b"root".as_slice(), ["root".to_owned()].as_slice()), (b"u2", &["r1".to_owned()])]);
    assert_eq!(facts.auth.roles[0].key_permission[0].key, b"a");
    let names: Vec<_> = facts.members.iter().map(|member| (member.name.as_str(), member.is_learner)).collect();
    assert_eq!(names, [("", true), ("default", false)]);
    let state = facts.conf_state.expect("etcd 3.6 writes one");
    assert_eq!((state.voters, state.learners), (vec![facts.members[1].id], vec![facts.members[0].id]));
    assert_eq!(facts.cluster_version.as_deref(), Some("3.6.0"));
    assert_eq!(facts.storage_version.as_deref(), Some("3.6.0"));
    Ok(())
}

#[test]
fn the_status_of_an_etcd_snapshot_matches_etcdutl() -> Result<(), SnapshotError> {
    let expected = SnapshotStatus {
        hash: HASH,
        revision: 33,
        keys: 7,
        database_bytes: 24_576,
        storage_version: Some("3.6.0".to_owned()),
    };
    assert_eq!(SnapshotReader::open(ETCD, Limits::default())?.status()?, expected);
    Ok(())
}

#[test]
fn a_flipped_byte_causes_no_panic() {
    for at in (0..ETCD.len()).step_by(3) {
        let mut flipped = ETCD.to_vec();
        flipped[at] ^= 0xff;
        let Ok(reader) = SnapshotReader::open(flipped.as_slice(), Limits::default()) else { continue };
        // Only verify some offsets, because the checksum is slow in a debug build.
        if at % 300 == 0 {
            assert!(matches!(reader.verify_trailer(), Err(SnapshotError::Checksum)), "byte {at}");
        }
        // These may succeed or fail, but must not hang or panic.
        let _ = reader.status();
        let _ = reader.facts();
    }
}

#[test]
fn output_is_stable_byte_for_byte() -> Result<(), Box<dyn std::error::Error>> {
    let facts = Facts { term: 3, consistent_index: 77, finished_compaction: Some(2), ..Facts::default() };
    let row =
        |main: i64| (RowRevision { main, sub: main % 3 }, vec![0x2a; usize::try_from(main % 900).expect("small")]);
    let lease = Lease { id: 5, ttl: 60, remaining_ttl: 7 };
    let mut planner = SnapshotPlanner::new(&facts)?;
    for main in 2..5000 {
        let (at, row) = row(main);
        planner.put(at, row.len())?;
    }
    planner.delete(RowRevision { main: 5000, sub: 0 }, 3)?;
    planner.end_history(5000)?;
    planner.lease(&lease)?;
    let plan = planner.finish()?;
    let mut writer = SnapshotWriter::new(Vec::new(), plan, &facts)?;
    for main in 2..5000 {
        let (at, row) = row(main);
        writer.put(at, &row)?;
    }
    writer.delete(RowRevision { main: 5000, sub: 0 }, b"key")?;
    writer.end_history(5000)?;
    writer.lease(&lease)?;
    let digest: String = Sha256::digest(writer.finish()?).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(digest, DIGEST);
    Ok(())
}

/// The snapshot's hash, as etcdutl prints it.
const HASH: u32 = 3_355_203_762;
/// The digest of our own output, which changes when the page layout does. Validate a new layout against etcd
/// (`tests/install/etcd`) before updating this value.
const DIGEST: &str = "772df23fb5740445c97815375d7f8009f64df64340fb64c264aa19dd14ee2a05";
