#![allow(clippy::unwrap_used)]

use std::path::Path;

use tailwater_model::{EventKind, HistoryId, LeaseId, Revision};

use super::super::tests::Writer;
use super::*;
use crate::{Founder, MergeProgress, RestoredPut};

fn all(backup: &Backup) -> Vec<Event> {
    let mut events = backup.events().unwrap();
    let mut found = Vec::new();
    while let Some(event) = events.next().unwrap() {
        found.push(event);
    }
    found
}

/// Builds a store with a folded part and a log above it. Both parts include deletes.
fn filled(directory: &Path) -> Writer {
    let mut writer = Writer::open(directory);
    for at in 0..300 {
        let key = format!("key {}", at * 7 % 50);
        let change = (key.as_str(), (at % 11 != 3).then_some("a value of some length"));
        writer.record(&[change], None);
    }
    writer.record(&[("last", Some("x"))], Some(200));
    while writer.log.merge_step(16).unwrap() != MergeProgress::Done {}
    writer
}

#[test]
fn backup_holds_live_base_rows_and_later_events_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = filled(&directory.path().join("state"));
    check(&writer, Revision(199));
    // Between two fold steps, base lacks the versions that later steps supersede.
    writer.record(&[("later", Some("y"))], Some(290));
    assert_eq!(writer.log.merge_step(10).unwrap(), MergeProgress::More);
    check(&writer, Revision(289));
}

fn check(writer: &Writer, merge_point: Revision) {
    let backup = writer.log.backup(&BackupConfig::default()).unwrap();
    let found = all(&backup);
    assert_eq!(*backup.numbers(), writer.log.state());
    assert!(found.is_sorted_by_key(|event| (event.revision(), event.sub())));
    assert_eq!(writer.log.state().merge_point, merge_point);
    let mut live = std::collections::BTreeMap::new();
    for event in writer.events.iter().filter(|event| event.revision() <= merge_point) {
        match event.kind() {
            EventKind::Put => live.insert(event.key().to_vec(), Event::clone(event)),
            EventKind::Delete => live.remove(event.key()),
        };
    }
    // Versions superseded by the record at the compacted revision are unreadable.
    let compacted = writer.log.state().compacted;
    writer.events.iter().filter(|event| event.revision() == compacted).for_each(|event| drop(live.remove(event.key())));
    let mut wanted: Vec<Event> = live.into_values().collect();
    wanted.extend(writer.events.iter().filter(|event| event.revision() > merge_point).map(|event| Event::clone(event)));
    wanted.sort_by_key(|event| (event.revision(), event.sub()));
    assert_eq!(found, wanted);
    // A second read gives the same result. So does a backup that spills to a file every few rows.
    assert_eq!(all(&backup), wanted);
    let small = BackupConfig { memory_bytes_max: 700, spare_bytes_min: 0 };
    assert_eq!(all(&writer.log.backup(&small).unwrap()), wanted);
}

#[test]
fn backup_is_a_stable_snapshot_and_pauses_merging() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = filled(&directory.path().join("state"));
    let backup = writer.log.backup(&BackupConfig::default()).unwrap();
    let before = all(&backup);
    writer.record(&[("later", Some("y"))], Some(290));
    assert_eq!(writer.log.merge_step(1000).unwrap(), MergeProgress::Held);
    assert_eq!(all(&backup), before);
    drop(backup);
    assert_ne!(writer.log.merge_step(1000).unwrap(), MergeProgress::Held);
}

/// A backup used to fail if its pause on folding expired while the `base` rows were being sent.
#[test]
fn reading_any_event_renews_the_hold() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = filled(&directory.path().join("state"));
    let backup = writer.log.backup(&BackupConfig::default()).unwrap();
    writer.record(&[("later", Some("y"))], Some(290));
    let mut events = backup.events().unwrap();
    for event in all(&backup) {
        backup.hold.renew(Duration::ZERO);
        assert_eq!(events.next().unwrap(), Some(event));
        assert_eq!(writer.log.merge_step(1000).unwrap(), MergeProgress::Held);
    }
}

#[test]
fn a_sort_that_would_fill_the_disk_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let writer = filled(&directory.path().join("state"));
    let greedy = BackupConfig { memory_bytes_max: 700, spare_bytes_min: u64::MAX };
    let Err(refused) = writer.log.backup(&greedy) else { panic!("it must not fit") };
    assert!(refused.to_string().contains("not enough disk space to sort a backup"), "{refused}");
}

#[test]
fn restored_store_keeps_its_data_and_accepts_writes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    let mut founder = Founder::new(&path, Revision(10)).unwrap();
    let put = |key, create_revision| RestoredPut {
        key,
        value: b"v",
        create_revision: Revision(create_revision),
        version: 1,
        lease: LeaseId(0),
    };
    founder.put(Revision(3), 0, &put(b"a", 3)).unwrap();
    founder.put(Revision(7), 0, &put(b"b", 7)).unwrap();
    founder.delete(Revision(9), 4, b"a").unwrap();
    founder.put(Revision(11), 0, &put(b"b", 7)).unwrap();
    founder.delete(Revision(12), 0, b"b").unwrap();
    let state = [(b"own".to_vec(), b"row".to_vec())];
    let numbers = founder.finish(Revision(12), Revision(10), &state).unwrap();
    let mut writer = Writer::open(&path);
    assert_eq!(writer.log.state(), numbers);
    assert_eq!(numbers.history, HistoryId(0));
    assert!(writer.log.installed().is_some());
    assert_eq!(writer.log.state_get(b"own").unwrap().as_deref(), Some(&b"row"[..]));
    let backup = writer.log.backup(&BackupConfig::default()).unwrap();
    let found = all(&backup);
    let places: Vec<_> = found.iter().map(|event| (event.revision().0, event.prev().map(|prev| prev.0.0))).collect();
    assert_eq!(places, [(7, None), (11, Some(7)), (12, Some(11))]);
    drop(backup);
    // The next write leaves no gap, even after a compaction and a restart.
    writer.record(&[("c", Some("w"))], Some(12));
    while writer.log.merge_step(16).unwrap() != MergeProgress::Done {}
    writer.log.flush().unwrap();
    drop(writer);
    assert_eq!(Writer::open(&path).log.state().revision, Revision(13));
}

#[test]
fn a_store_whose_merge_point_is_its_revision_takes_writes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    let founder = Founder::new(&path, Revision(1000)).unwrap();
    founder.finish(Revision(1000), Revision(1000), &[]).unwrap();
    let mut writer = Writer::open(&path);
    writer.record(&[("a", Some("1"))], None);
    writer.record(&[("a", Some("2"))], Some(1001));
    writer.log.flush().unwrap();
    drop(writer);
    let writer = Writer::open(&path);
    assert_eq!((writer.log.state().revision, writer.log.state().merge_point), (Revision(1002), Revision(1000)));
    while writer.log.merge_step(16).unwrap() != MergeProgress::Done {}
    assert_eq!(writer.log.state().merge_point, Revision(1000));
}

#[test]
fn restore_rejects_gaps_and_out_of_order_events() {
    let directory = tempfile::tempdir().unwrap();
    let put = RestoredPut { key: b"a", value: b"v", create_revision: Revision(2), version: 1, lease: LeaseId(0) };
    let founded = |name: &str, merge_point, places: &[(i64, u32)]| {
        let mut founder = Founder::new(&directory.path().join(name), Revision(merge_point)).unwrap();
        places.iter().try_for_each(|&(revision, sub)| founder.put(Revision(revision), sub, &put))
    };
    founded("whole", 0, &[(2, 0), (2, 1), (3, 0)]).unwrap();
    for (name, merge_point, places) in [
        ("first", 0, &[(3, 0)][..]),
        ("hole", 0, &[(2, 0), (4, 0)]),
        ("sub", 0, &[(2, 1)]),
        ("back", 9, &[(4, 0), (3, 0)]),
        ("twice", 9, &[(4, 0), (4, 0)]),
        ("above", 9, &[(4, 0), (11, 0)]),
    ] {
        founded(name, merge_point, places).expect_err(name);
    }
    assert!(Founder::new(&directory.path().join("whole"), Revision(0)).is_err());
}

#[test]
fn a_sort_of_many_megabytes_keeps_every_row() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(&directory.path().join("state"));
    for at in 0..40 {
        writer.record(&[(&format!("key {}", at * 7 % 40), Some(&"v".repeat(300_000)))], None);
    }
    writer.record(&[("last", Some("x"))], Some(41));
    while writer.log.merge_step(16).unwrap() != MergeProgress::Done {}
    let backup = writer.log.backup(&BackupConfig { memory_bytes_max: 3 << 20, spare_bytes_min: 0 }).unwrap();
    assert!(all(&backup).iter().eq(writer.events.iter().map(|event| &**event)));
}
