#![allow(clippy::unwrap_used)]

use bytes::Bytes;

use super::*;
use crate::log::tests::{Writer, check, config, crash_copy};

/// The keys whose values take up space in the `base` column family.
fn based(log: &EventLog) -> Vec<Bytes> {
    let current = log.current();
    let mut rows = current.engine.rows(Family::Base, &[], None);
    std::iter::from_fn(|| rows.next_row().unwrap().map(|(key, _)| key)).collect()
}

/// Operators do this when the quota is reached: delete keys, and compact at the newest revision.
#[test]
fn a_compaction_at_the_revision_of_a_deletion_frees_the_deleted_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(dir.path());
    writer.record(&[("folded", Some("1")), ("changed", Some("1")), ("kept", Some("1"))], None);
    writer.record(&[("other", Some("1"))], Some(3));
    assert_eq!(writer.log.merge_step(1000).unwrap(), MergeProgress::Done);
    assert_eq!(based(&writer.log), ["changed", "folded", "kept"]);
    writer.record(&[("new", Some("1"))], None);
    writer.record(&[("folded", None), ("new", None), ("other", None), ("changed", Some("2"))], None);
    writer.record(&[], Some(5));
    while writer.log.merge_step(1).unwrap() == MergeProgress::More {
        check(&writer.log, &writer.index, &writer);
    }
    assert_eq!(based(&writer.log), ["kept"]);
    check(&writer.log, &writer.index, &writer);
    writer.log.flush().unwrap();
    let copy = crash_copy(dir.path());
    let (log, index) = EventLog::open(&config(copy.path())).unwrap();
    check(&log, &index, &writer);
}

/// Earlier releases left deleted values in the `base` column family. If those values fill the quota, the cluster can't
/// make the write that would free them.
#[test]
fn restart_frees_values_that_an_earlier_release_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(dir.path());
    writer.record(&[("gone", Some("1")), ("kept", Some("1"))], None);
    writer.record(&[("gone", None)], Some(3));
    assert_eq!(writer.log.merge_step(1000).unwrap(), MergeProgress::Done);
    let mut back = WriteBatch::default();
    let current = writer.log.current();
    base::put_all(&current.engine, &mut back, &[writer.events[0].as_ref()]);
    current.engine.write(back).unwrap();
    drop(current);
    writer.log.flush().unwrap();
    let copy = crash_copy(dir.path());
    let (log, index) = EventLog::open(&config(copy.path())).unwrap();
    assert_eq!(based(&log), ["gone", "kept"]);
    check(&log, &index, &writer);
    assert_eq!(log.merge_step(1000).unwrap(), MergeProgress::Done);
    assert_eq!(based(&log), ["kept"]);
    check(&log, &index, &writer);
}

#[test]
fn defragmentation_removes_all_unreadable_data() {
    const VALUE_BYTES: usize = 100_000;
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(dir.path());
    let keys: Vec<_> = (0..60).map(|number| format!("key/{number}")).collect();
    for key in &keys {
        let value: String = (0..VALUE_BYTES).map(|_| rand::random_range('a'..='z')).collect();
        writer.record(&[(key, Some(&value))], None);
    }
    writer.log.flush().unwrap();
    let all = writer.log.state().revision.0;
    // Fold some of the keys into base, and leave the others in the log.
    writer.record(&[], Some(all - 20));
    while writer.log.merge_step(10).unwrap() == MergeProgress::More {}
    let deletes: Vec<_> = keys[1..].iter().map(|key| (key.as_str(), None)).collect();
    writer.record(&deletes, None);
    writer.record(&[], Some(all + 1));
    writer.log.defragment().unwrap();
    let (bytes, in_use) = (writer.log.space().on_disk, writer.log.disk_bytes().1);
    let one_value = VALUE_BYTES as u64;
    assert!(bytes < 2 * one_value && in_use < 2 * one_value, "{bytes} bytes, {in_use} in use");
    check(&writer.log, &writer.index, &writer);
}

#[test]
fn a_crash_between_removals_and_the_new_merge_point_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(dir.path());
    writer.record(&[("gone", Some("1")), ("changed", Some("1")), ("kept", Some("1"))], None);
    writer.record(&[("changed", Some("2"))], Some(3));
    assert_eq!(writer.log.merge_step(1000).unwrap(), MergeProgress::Done);
    writer.record(&[("gone", None)], None);
    writer.record(&[("changed", Some("3"))], Some(5));
    let current = writer.log.current();
    let mut removals = Removals { log: &current, compacted: Revision(5), batch: WriteBatch::default() };
    removals.add(b"never in base").unwrap();
    assert!(removals.batch.is_empty());
    merge(&current, &current.state(), 1000, &mut WriteBatch::default(), &mut removals).unwrap();
    removals.write().unwrap();
    writer.log.flush().unwrap();
    let copy = crash_copy(dir.path());
    let (log, index) = EventLog::open(&config(copy.path())).unwrap();
    assert_eq!((based(&log), log.state().merge_point), (vec!["kept".into()], Revision(2)));
    check(&log, &index, &writer);
    assert_eq!(log.merge_step(1000).unwrap(), MergeProgress::Done);
    check(&log, &index, &writer);
}

#[test]
fn a_step_writes_the_last_version_of_each_key_in_key_order() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = Writer::open(dir.path());
    writer.record(&[("c", Some("value 3")), ("a", Some("value 0")), ("d", Some("value 4"))], None);
    writer.record(&[("b", Some("value 2")), ("d", None), ("a", Some("value 1"))], None);
    writer.record(&[("last", Some("value 5"))], Some(4));
    let current = writer.log.current();
    let mut removals = Removals { log: &current, compacted: Revision(4), batch: WriteBatch::default() };
    let mut batch = WriteBatch::default();
    let merged = merge(&current, &current.state(), 1000, &mut batch, &mut removals).expect("merged");
    assert_eq!(merged, (6, Revision(3)));
    let values: Vec<_> = batch.data().windows(7).filter(|bytes| bytes.starts_with(b"value ")).collect();
    assert_eq!(values, [b"value 1", b"value 2", b"value 3"]);
}

#[test]
fn a_record_that_is_too_large_to_sort_at_once_is_merged_whole() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = Writer::open(dir.path());
    let keys: Vec<_> = (0..SORTED_EVENTS_MAX + 10).rev().map(|number| format!("key/{number:05}")).collect();
    let puts: Vec<_> = keys.iter().map(|key| (key.as_str(), Some("1"))).collect();
    // The first two keys change again in the part that is sorted second.
    let again = [(keys[0].as_str(), Some("2")), (keys[1].as_str(), None)];
    let deletes: Vec<_> = keys[2..].iter().map(|key| (key.as_str(), None)).collect();
    for (record, rows) in [([&puts[..], &again[..]].concat(), keys.len() - 1), (deletes, 1)] {
        writer.record(&record, None);
        writer.record(&[("last", Some("1"))], Some(writer.log.state().revision.0 + 1));
        while writer.log.merge_step(10).expect("merged") == MergeProgress::More {}
        assert_eq!(based(&writer.log).len(), rows);
        check(&writer.log, &writer.index, &writer);
    }
}
