//! Checks the answers and errors of single operations, and the order of their revisions.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};

use super::take_move;
use crate::cells::rounds::layout::{FOLDERS, MOVED};
use crate::cells::rounds::record::{Action, Operation, Outcome, Record};

/// A set of operations whose revisions follow real time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// The operations that touch the folders with this first letter, which lie in one cell.
    Cell(char),
    /// The operations that touch the moved folder, wherever it is.
    Moved,
    /// The operations that one process of a gateway has served.
    Gateway { index: usize, kills: usize },
}

pub(super) fn check(record: &Record) -> anyhow::Result<()> {
    let mut writes = BTreeMap::new();
    let mut scopes: BTreeMap<Scope, Vec<&Operation>> = BTreeMap::new();
    for operation in &record.operations {
        check_outcome(record, operation).with_context(|| format!("{operation:?}"))?;
        let Some(answer) = operation.answer() else { continue };
        if answer.wrote {
            let other = writes.insert(answer.revision, operation);
            ensure!(other.is_none(), "unique: {operation:?} has the revision of {other:?}");
        }
        for scope in scopes_of(record, operation) {
            scopes.entry(scope).or_default().push(operation);
        }
    }
    for (scope, operations) in scopes {
        check_real_time(&operations).with_context(|| format!("within {scope:?}"))?;
    }
    Ok(())
}

fn check_outcome(record: &Record, operation: &Operation) -> anyhow::Result<()> {
    let Operation { span, action, end, .. } = operation;
    match &operation.outcome {
        Outcome::Answered(answer) => {
            ensure!(answer.found.keys().all(|key| span.contains(key)), "consistent: it found a key outside its range");
            let changes = action.changes(answer.found.get(&span.key));
            ensure!(answer.wrote == changes, "consistent: what it did doesn't follow from what it found");
        }
        Outcome::Compacted => {
            let is_moved = |revision| take_move(&mut record.moves.iter(), span, revision, *end).is_some();
            ensure!(matches!(*action, Action::ReadAt(at) if is_moved(at)), "durable: no move explains the compaction");
        }
        Outcome::LeaseNotFound => {
            let may_have_ended = |lease| record.lease_ends.get(lease).is_some_and(|ended| ended < end);
            ensure!(
                matches!(action, Action::Put { lease, .. } if may_have_ended(lease)),
                "durable: its lease is alive"
            );
        }
        Outcome::Unknown => {}
    }
    Ok(())
}

fn scopes_of(record: &Record, operation: &Operation) -> Vec<Scope> {
    let scope_of = |folder: &str| {
        let has_moved = folder == MOVED && !record.moves.is_empty();
        if has_moved { Scope::Moved } else { Scope::Cell(folder.chars().next().unwrap()) }
    };
    let mut scopes: Vec<Scope> = FOLDERS.into_iter().filter(|it| operation.span.touches(it)).map(scope_of).collect();
    let index = operation.gateway;
    let kills_before = |time| record.gateway_kills.iter().filter(|&&(killed, at)| killed == index && at < time).count();
    let kills = kills_before(operation.call);
    // If the gateway was killed during the call, either process may have answered.
    if kills == kills_before(operation.end) {
        scopes.push(Scope::Gateway { index, kills });
    }
    scopes
}

/// An operation that begins after an answer must have at least that answer's revision, and a write a higher one.
fn check_real_time(operations: &[&Operation]) -> anyhow::Result<()> {
    let mut by_call: Vec<_> = operations.iter().filter(|operation| operation.is_linearizable()).collect();
    by_call.sort_by_key(|operation| operation.call);
    let revision = |operation: &Operation| operation.answer().unwrap().revision;
    let mut by_end = operations.iter().copied().peekable();
    let mut highest: Option<&Operation> = None;
    for operation in by_call {
        while let Some(ended) = by_end.next_if(|earlier| earlier.end < operation.call) {
            highest = highest.filter(|highest| revision(highest) > revision(ended)).or(Some(ended));
        }
        let Some(earlier) = highest else { continue };
        let lowest = revision(earlier) + i64::from(operation.answer().unwrap().wrote);
        ensure!(revision(operation) >= lowest, "linearizable: {operation:?} began after {earlier:?} had ended");
    }
    Ok(())
}
