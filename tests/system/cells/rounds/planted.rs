//! Plants violations in the record of a real round, and verifies that the checks find each of them.

use std::time::Duration;

use super::check::{self, Checker};
use super::layout::{MOVED, Span};
use super::record::{Action, Answer, Entry, Event, Operation, Outcome, Record, Reply, Run};

/// `record` must have passed the checks.
pub(super) fn assert_all_are_found(record: &Record, checker: Option<&Checker>) {
    plant_stale_reads(record, checker);
    plant_in_watches(record);
    plant_in_quiet_key(record);
    if !record.moves.is_empty() {
        assert_found(record, "resumable", |record| record.moves.clear());
    }
}

#[track_caller]
fn assert_found(record: &Record, guarantee: &str, plant: impl FnOnce(&mut Record)) {
    let mut record = record.clone();
    plant(&mut record);
    let violation = check::all(&record, None).expect_err("the planted violation went unnoticed");
    assert!(violation.root_cause().to_string().starts_with(guarantee), "expected {guarantee}, but found {violation:#}");
}

/// Adds a read of one key after all other operations.
fn add_read(record: &mut Record, key: &str, revision: i64, entry: Option<Entry>) {
    let call = record.operations.last().unwrap().end + Duration::from_secs(1);
    let found = entry.map(|entry| (key.to_owned(), entry)).into_iter().collect();
    let outcome = Outcome::Answered(Answer { revision, wrote: false, found });
    record.operations.push(Operation {
        gateway: 1,
        span: Span::key(key),
        action: Action::Read,
        call,
        end: call,
        outcome,
    });
}

/// In a cell and in the moved folder, a read misses the last acknowledged write.
fn plant_stale_reads(record: &Record, checker: Option<&Checker>) {
    for folder in ["c/", MOVED] {
        let mut writes = record.operations.iter().filter_map(Operation::event);
        let Event { key, revision, before, .. } = writes.rfind(|event| event.key.starts_with(folder)).unwrap();
        // A replica that is behind returns an old state with its old revision.
        let mut stale = record.clone();
        add_read(&mut stale, &key, revision - 1, before.clone());
        assert_found(&stale, "linearizable", |_| {});
        if checker.is_some() {
            let violation = check::linearizable(&stale, checker).unwrap_err();
            assert!(violation.to_string().contains("not linearizable"), "{violation:#}");
        }
        // With a new revision, it contradicts the write. A watcher may or may not have covered that revision.
        assert_found(record, "", |record| add_read(record, &key, revision, before));
    }
}

/// Plants each kind of violation in the first watcher of a cell, of the moved folder, and of all cells.
fn plant_in_watches(record: &Record) {
    for span in [Span::folder("c/"), Span::folder(MOVED), Span::all()] {
        let has_events = |runs: &[Run]| runs.iter().flat_map(|run| &run.replies).any(|it| !it.events.is_empty());
        let index = record.watchers.iter().position(|it| it.span == span && has_events(&it.runs)).unwrap();
        let plant = |guarantee, change: fn(&mut Vec<Reply>, usize)| {
            assert_found(record, guarantee, |record| {
                let with_events = |run: &Run| run.replies.iter().position(|reply| !reply.events.is_empty());
                let run = record.watchers[index].runs.iter_mut().find(|run| with_events(run).is_some()).unwrap();
                let first = with_events(run).unwrap();
                change(&mut run.replies, first);
            });
        };
        // An event is lost, comes twice, or comes after a progress notification that covers it.
        plant("reliable", |replies, at| drop(replies[at].events.remove(0)));
        plant("ordered", |replies, at| replies.insert(at, replies[at].clone()));
        plant("ordered", |replies, at| replies.insert(at, Reply { events: Vec::new(), ..replies[at].clone() }));
        // The watch is cancelled more often than its keys have moved.
        assert_found(record, "resumable", |record| {
            let runs = &mut record.watchers[index].runs;
            let cancelled = Run { replies: Vec::new(), compacted: Some(Duration::MAX), ..runs[0].clone() };
            runs.splice(0..0, vec![cancelled; record.moves.len() + 1]);
        });
    }
}

/// Changes a key of the moved folder after the end of the round, where no watcher can contradict it.
fn plant_in_quiet_key(record: &Record) {
    let key = record.keys.quiet_and_moved();
    let mut answers = record.operations.iter().filter_map(Operation::answer);
    let entry = answers.rfind(|answer| answer.found.contains_key(key)).unwrap().found[key].clone();
    let later = Entry { modified: i64::MAX, ..entry };
    assert_found(record, "moved: no move", |record| add_read(record, key, i64::MAX, Some(later.clone())));
    assert_found(record, "durable", |record| add_read(record, key, i64::MAX, None));
    for wrong in
        [Entry { version: 9, ..later.clone() }, Entry { created: 9, ..later.clone() }, Entry { lease: 9, ..later }]
    {
        assert_found(record, "moved: only", |record| add_read(record, key, i64::MAX, Some(wrong)));
    }
}
