use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn delete(summary: &mut DeleteSummary, revision: i64, key: impl AsRef<[u8]>) {
    summary.note(&[Event::delete(Revision(revision), 0, key.as_ref(), None)]);
}

fn last_below(summary: &DeleteSummary, prefix: &str) -> i64 {
    summary.last_in(&KeyRange::prefixed(prefix.to_owned().into())).0
}

#[test]
fn a_delete_concerns_only_the_ranges_that_hold_its_key() {
    let mut summary = DeleteSummary::default();
    delete(&mut summary, 7, "/b/1");
    delete(&mut summary, 5, "/b/2");
    let found = ["/a/", "/b/", "/b/1", "/b/10", "/b/2", "/c/"].map(|prefix| last_below(&summary, prefix));
    assert_eq!(found, [0, 7, 7, 0, 5, 0]);
    assert_eq!(summary.last_in(&KeyRange::Span("/a".into(), "/b/1".into())), Revision(0));
    assert_eq!(summary.last_in(&KeyRange::Key("/b/1".into())), Revision(7));
}

#[test]
fn a_busy_folder_spares_the_quiet_ones_beside_it() {
    let mut summary = DeleteSummary::default();
    delete(&mut summary, 2, "/app/leases/old");
    delete(&mut summary, 3, "/app/routes/old");
    for revision in 4..100_000 {
        delete(&mut summary, revision, format!("/app/pods/{:x}", revision * 2_654_435_761 % (1 << 32)));
    }
    assert!(summary.intervals.len() <= INTERVALS_MAX);
    let found = ["/app/leases/", "/app/nodes/", "/app/pods/", "/app/routes/"].map(|it| last_below(&summary, it));
    assert_eq!(found, [2, 0, 99_999, 3]);
}

#[test]
fn a_large_record_is_one_interval_that_later_deletes_do_not_renew() {
    let mut summary = DeleteSummary::default();
    let key = |sub| format!("/{}/{sub}", ["z", "b"][sub as usize % 2]);
    let record: Vec<_> = (0..5000).map(|sub| Event::delete(Revision(5), sub, key(sub).as_bytes(), None)).collect();
    summary.note(&record);
    assert_eq!(summary.intervals.len(), 2);
    delete(&mut summary, 9, "/m/1");
    assert_eq!(["/a/", "/b/", "/m/", "/z/"].map(|prefix| last_below(&summary, prefix)), [0, 5, 9, 5]);
}

#[test]
fn no_delete_is_missed_whatever_is_merged_or_cut() {
    let mut random = StdRng::seed_from_u64(1);
    let mut key = || -> Bytes {
        let stem = vec![[b'a', 0xff][random.random_range(0..2)]; [0, 3, 124, 128][random.random_range(0..4)]];
        let rest = (0..random.random_range(1..9)).map(|_| [0, 1, b'a', b'b', 0xfe, 0xff][random.random_range(0..6)]);
        stem.into_iter().chain(rest.collect::<Vec<_>>()).collect()
    };
    let (mut summary, mut deleted) = (DeleteSummary::default(), BTreeMap::new());
    for revision in 2..60_000 {
        let key = key();
        delete(&mut summary, revision, &key);
        deleted.insert(key, Revision(revision));
    }
    let summary = DeleteSummary::from(wire::DeleteSummary::from(&summary));
    assert!(summary.intervals.keys().all(|start| start.len() <= KEY_BYTES_MAX + 1));
    for (key, revision) in &deleted {
        assert!(summary.last_in(&KeyRange::Key(key.clone())) >= *revision, "{key:?}");
    }
    for _ in 0..200 {
        let (one, other) = (key(), key());
        let (start, end) = (one.clone().min(other.clone()), one.max(other));
        let last = deleted.range(start.clone()..end.clone()).map(|(_, revision)| *revision).max();
        assert!(Some(summary.last_in(&KeyRange::Span(start, end))) >= last);
    }
}

#[test]
fn the_floor_follows_compactions_for_a_day_after_revisions_are_reused() {
    let hours = |hours: u64| UNIX_EPOCH + Duration::from_secs(hours * 3600);
    let mut summary = DeleteSummary::above(Revision(3));
    summary.note_compaction(Revision(10), hours(1));
    assert_eq!(summary.floor(), Revision(3));
    summary.note_reuse(Revision(10), hours(2));
    assert_eq!(summary.floor(), Revision(10));
    let mut summary = DeleteSummary::from(wire::DeleteSummary::from(&summary));
    summary.note_compaction(Revision(20), hours(25));
    summary.note_compaction(Revision(30), hours(26));
    assert_eq!(summary.floor(), Revision(20));
}

/// With a retention of several days, no compaction of the first day reaches a reused revision.
#[test]
fn the_floor_passes_all_revisions_of_that_day_also_without_a_compaction() {
    let hours = |hours: u64| move || UNIX_EPOCH + Duration::from_secs(hours * 3600);
    let mut summary = DeleteSummary::default();
    summary.note_reuse(Revision(10), hours(2)());
    let mut summary = DeleteSummary::from(wire::DeleteSummary::from(&summary));
    assert!(!summary.end_reuse(Revision(40), hours(25)));
    assert!(summary.end_reuse(Revision(50), hours(26)));
    assert!(!summary.end_reuse(Revision(60), hours(27)));
    assert_eq!(summary.floor(), Revision(50));
}
