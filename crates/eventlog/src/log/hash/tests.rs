#![allow(clippy::unwrap_used)]

use super::*;
use crate::MergeProgress;
use crate::log::tests::Writer;

#[test]
fn hash_does_not_depend_on_the_merge_point() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (mut one, mut other) = (Writer::open(one.path()), Writer::open(other.path()));
    for writer in [&mut one, &mut other] {
        writer.mixed(200);
        writer.record(&[("last", Some("v"))], Some(150));
    }
    let unfolded = one.log.hash(None).unwrap();
    assert_eq!(unfolded, other.log.hash(None).unwrap());
    // Fold partly, then completely.
    other.log.merge_step(20).unwrap();
    assert_eq!(other.log.hash(None).unwrap(), unfolded);
    while other.log.merge_step(20).unwrap() == MergeProgress::More {}
    assert_eq!(other.log.hash(None).unwrap(), unfolded);
    assert_eq!(other.log.hash(Some(Revision(170))).unwrap(), one.log.hash(Some(Revision(170))).unwrap());
}

#[test]
fn hash_detects_changed_reordered_and_lost_events() {
    let hash = |changes: &[(&str, Option<&str>)]| {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path());
        writer.mixed(20);
        for change in changes {
            writer.record(&[*change], None);
        }
        writer.log.hash(None).unwrap().hash
    };
    let hashes = [
        hash(&[("a", Some("1")), ("b", Some("2"))]),
        hash(&[("a", Some("1")), ("b", Some("3"))]),
        hash(&[("b", Some("2")), ("a", Some("1"))]),
        hash(&[("a", Some("1"))]),
        hash(&[("a", Some("1")), ("b", None)]),
    ];
    for (at, one) in hashes.iter().enumerate() {
        assert!(!hashes[at + 1..].contains(one), "{hashes:?}");
    }
}

#[test]
fn compacted_and_future_revisions_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(dir.path());
    writer.mixed(20);
    writer.record(&[("last", Some("v"))], Some(10));
    assert!(matches!(writer.log.hash(Some(Revision(9))), Err(HashError::Compacted(Revision(10)))));
    assert!(matches!(writer.log.hash(Some(Revision(9999))), Err(HashError::Future(_))));
    assert_eq!(writer.log.hash(Some(Revision(10))).unwrap().compacted, Revision(10));
}

#[test]
fn an_empty_store_has_the_hash_of_an_empty_etcd() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(Writer::open(dir.path()).log.hash_kv(None).unwrap().hash, crc32c::crc32c(b"key"));
}

#[test]
fn etcd_hash_does_not_depend_on_the_merge_point() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::open(dir.path());
    writer.mixed(200);
    writer.record(&[("last", Some("v"))], Some(150));
    let unfolded = writer.log.hash_kv(None).unwrap();
    writer.log.merge_step(20).unwrap();
    assert_eq!(writer.log.hash_kv(None).unwrap(), unfolded);
    while writer.log.merge_step(20).unwrap() == MergeProgress::More {}
    assert_eq!(writer.log.hash_kv(None).unwrap(), unfolded);
    assert_ne!(writer.log.hash_kv(Some(Revision(170))).unwrap().hash, unfolded.hash);
}

/// Builds the rows of etcd's database that `HashKV` covers at `at`, and returns their CRC.
fn hash_of_etcds_rows(writer: &Writer, at: Revision) -> u32 {
    let compacted = writer.log.state().compacted;
    let (old, live) = (writer.live_at(compacted), writer.live_at(at));
    let mut bytes = b"key".to_vec();
    for event in writer.events.iter().filter(|event| event.revision() <= at) {
        let is_old = old.get(event.key()) == Some(event);
        let is_kept = is_old && (live.is_empty() || live.get(event.key()) == Some(event));
        if event.revision() <= compacted && !is_kept {
            continue;
        }
        bytes.extend(event.revision().0.to_be_bytes());
        bytes.push(b'_');
        bytes.extend(i64::from(event.sub()).to_be_bytes());
        if event.kind() == EventKind::Put {
            bytes.extend(event.key_value());
        } else {
            bytes.push(b't');
            wire::put_bytes_field(&mut bytes, 1, event.key());
        }
    }
    crc32c::crc32c(&bytes)
}

#[test]
fn etcd_hash_is_the_crc_of_etcds_rows_at_every_revision() {
    let check = |writer: &Writer| {
        let state = writer.log.state();
        for at in (state.compacted.0.max(1)..=state.revision.0).map(Revision) {
            let hash = writer.log.hash_kv(Some(at)).expect("hashed").hash;
            assert_eq!(hash, hash_of_etcds_rows(writer, at), "at {at} of {state:?}");
        }
    };
    for jumps in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = Writer { jumps, ..Writer::open(dir.path()) };
        writer.record(&[("long", Some(&"v".repeat(20_000))), ("empty", Some(""))], None);
        writer.mixed(60);
        let compacted = writer.log.state().revision.0;
        writer.mixed(10);
        // With no live key, etcd hashes other rows.
        let live = writer.live_at(writer.log.state().revision);
        let keys = live.keys().map(|key| str::from_utf8(key).expect("the keys are text"));
        writer.record(&keys.map(|key| (key, None)).collect::<Vec<_>>(), None);
        writer.mixed(5);
        check(&writer);
        writer.record(&[], Some(compacted));
        check(&writer);
        while writer.log.merge_step(30).expect("merged") == MergeProgress::More {
            check(&writer);
        }
        writer.log.flush().expect("flushed");
        check(&writer);
    }
}
