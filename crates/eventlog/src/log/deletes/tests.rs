#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;
use std::sync::Arc;

use tailwater_model::{Event, KeyRange, Position};

use super::*;
use crate::{EventLogConfig, Founder, MergeProgress};

fn open(home: &Path) -> EventLog {
    let config = EventLogConfig { path: home.join("state"), memtable_bytes: 1 << 20, block_cache_bytes: 1 << 20 };
    EventLog::open(&config).unwrap().0
}

fn write(log: &EventLog, events: Vec<Arc<Event>>, state: LogState) {
    let log_state = LogState { history: HistoryId(7), applied: Position(state.applied.0 + 1), ..state };
    log.write(&WriteBatch { events, state: Vec::new(), log_state }).unwrap();
}

fn delete(log: &EventLog, key: &str) -> Revision {
    let revision = log.state().revision.next();
    write(log, vec![Arc::new(Event::delete(revision, 0, key.as_bytes(), None))], LogState { revision, ..log.state() });
    revision
}

/// Adds a revision, and drops all before it.
fn compact(log: &EventLog) -> Revision {
    let compacted = delete(log, "other");
    write(log, Vec::new(), LogState { compacted, ..log.state() });
    while log.merge_step(100).unwrap() != MergeProgress::Done {}
    compacted
}

fn restart(log: EventLog, home: &Path) -> EventLog {
    log.flush().unwrap();
    drop(log);
    open(home)
}

/// Puts a row back, as if a release that doesn't know it had run since.
fn put_row(log: &EventLog, stored: &wire::StoredDeletes) {
    let (current, mut batch) = (log.current(), rocksdb::WriteBatch::default());
    batch.put_cf(current.engine.family(Family::State), format::DELETES_KEY, row(stored));
    current.engine.write(batch).unwrap();
}

#[test]
fn deletes_are_known_after_a_merge_and_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let log = open(home.path());
    let merged = delete(&log, "folded");
    compact(&log);
    let logged = delete(&log, "logged");
    let summary = restart(log, home.path()).deletes();
    let last = |key: &'static str| summary.last_in(&KeyRange::Key(key.into()));
    assert_eq!([last("folded"), last("logged"), last("never")], [merged, logged, Revision(0)]);
    assert_eq!(summary.floor(), Revision(0));
}

#[test]
fn a_row_that_the_log_does_not_reach_back_to_raises_the_floor_once() {
    let home = tempfile::tempdir().unwrap();
    let log = open(home.path());
    compact(&log);
    let stale = log.copy_deletes();
    delete(&log, "forgotten");
    let compacted = compact(&log);
    put_row(&log, &stale);
    let log = restart(log, home.path());
    compact(&log);
    assert_eq!(restart(log, home.path()).deletes().floor(), compacted);
}

#[test]
fn the_floor_follows_compactions_if_an_older_release_has_begun_a_new_history() {
    let home = tempfile::tempdir().unwrap();
    let log = open(home.path());
    compact(&log);
    put_row(&log, &wire::StoredDeletes { history_id: 6, ..log.copy_deletes() });
    let log = restart(log, home.path());
    assert_eq!(compact(&log), log.deletes().floor());
}

#[test]
fn the_floor_follows_compactions_after_a_restore_unless_its_revisions_are_unused() {
    for are_unused in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let restored = Revision(50);
        let mut founder = Founder::new(&home.path().join("state"), restored).unwrap();
        if are_unused {
            founder.note_unused_revisions();
        }
        founder.finish(restored, restored, &[]).unwrap();
        let log = open(home.path());
        delete(&log, "first");
        let log = restart(log, home.path());
        let compacted = compact(&log);
        assert_eq!(log.deletes().floor(), if are_unused { restored } else { compacted });
    }
}
