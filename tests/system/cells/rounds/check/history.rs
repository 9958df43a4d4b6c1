//! Follows each key through its sightings, and finds the cause of every change.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::{Kind, Sighting, take_move};
use crate::cells::rounds::layout::Span;
use crate::cells::rounds::record::{Action, Entry, Move, Operation, Outcome, Record};

/// A change that happened, although no client got an answer for it.
#[derive(Debug)]
pub(super) struct Inferred {
    pub(super) key: String,
    /// `None` for a delete.
    pub(super) value: Option<String>,
    pub(super) revision: i64,
    /// When its cause began.
    pub(super) call: Duration,
    /// When it was seen.
    pub(super) end: Duration,
}

/// The possible causes of changes to one key that haven't been used up.
struct Causes<'a> {
    record: &'a Record,
    /// The puts without an answer.
    puts: Vec<&'a Operation>,
    /// When each delete without an answer began, in order.
    deletes: VecDeque<Duration>,
    moves: std::slice::Iter<'a, Move>,
}

/// Returns the changes that weren't acknowledged.
pub(super) fn check(record: &Record, sightings: &[Sighting]) -> anyhow::Result<Vec<Inferred>> {
    let mut inferred = Vec::new();
    for of_key in sightings.chunk_by(|one, next| one.key == next.key) {
        let mut causes = Causes::of(record, &of_key[0].key);
        ensure!(of_key[0].entry.is_none(), "durable: a round begins without keys, but there is {}", of_key[0]);
        for (old, new) in of_key.iter().zip(&of_key[1..]) {
            let change = causes.explain(old, new).with_context(|| format!("from {old}\nto {new}"))?;
            inferred.extend(change);
        }
    }
    Ok(inferred)
}

impl<'a> Causes<'a> {
    fn of(record: &'a Record, key: &str) -> Self {
        let unanswered = record.operations.iter().filter(|it| it.span.key == key && it.outcome == Outcome::Unknown);
        let mut deletes: Vec<_> =
            unanswered.clone().filter(|it| it.action == Action::Delete).map(|it| it.call).collect();
        deletes.sort();
        let puts = unanswered.filter(|operation| operation.action.value().is_some()).collect();
        Self { record, puts, deletes: deletes.into(), moves: record.moves.iter() }
    }

    /// Uses up the cause of the change between two consecutive sightings, unless there is none or it was acknowledged.
    fn explain(&mut self, old: &Sighting, new: &Sighting) -> anyhow::Result<Option<Inferred>> {
        if old.entry == new.entry {
            return Ok(None);
        }
        ensure!(old.revision < new.revision, "consistent: a key has two states at one revision");
        if new.kind == Kind::Acknowledged {
            return Ok(None);
        }
        let call = match (&old.entry, &new.entry) {
            (Some(before), None) => self.delete(before, new.at)?,
            (Some(before), Some(after)) if before.value == after.value && new.kind == Kind::State => {
                let is_kept = *after == Entry { modified: after.modified, ..before.clone() };
                ensure!(
                    is_kept && after.modified > before.modified,
                    "moved: only the mod revision may change, upwards"
                );
                let cause = take_move(&mut self.moves, &Span::key(&new.key), old.revision, new.at);
                cause.context("moved: no move explains the new mod revision")?.call
            }
            _ => self.put(old, new)?,
        };
        ensure!(call < new.at, "linearizable: the change was seen before its cause began at {call:?}");
        // If nobody saw the event of a delete, the lowest possible revision stands in for its own.
        let revision = new.entry.as_ref().map_or(old.revision + 1, |entry| entry.modified);
        ensure!(revision <= new.revision, "consistent: the mod revision is above the revision that was read");
        let value = new.entry.as_ref().map(|entry| entry.value.clone());
        Ok(Some(Inferred { key: new.key.clone(), value, revision, call, end: new.at }))
    }

    /// Returns the earliest time at which `entry` can have been deleted.
    fn delete(&mut self, entry: &Entry, seen: Duration) -> anyhow::Result<Duration> {
        match self.record.lease_ends.get(&entry.lease).filter(|end| **end < seen) {
            Some(&end) => Ok(self.deletes.front().map_or(end, |&call| call.min(end))),
            None => self.deletes.pop_front().context("durable: nobody deleted the key, and no lease of it has ended"),
        }
    }

    /// Returns the time at which the put of the new value began.
    fn put(&mut self, old: &Sighting, new: &Sighting) -> anyhow::Result<Duration> {
        let entry = new.entry.as_ref().unwrap();
        let index = self.puts.iter().position(|put| put.action.value() == Some(&entry.value));
        let put = self.puts.swap_remove(index.context("unique: nobody put this value here, or it was put twice")?);
        let before = old.entry.as_ref();
        let is_right = if new.kind == Kind::Event {
            put.action.changes(before) && put.action.result(before, new.revision) == new.entry
        } else {
            // A move has compacted the event, and perhaps others before it.
            entry.modified > old.revision && matches!(put.action, Action::Put { lease, .. } if lease == entry.lease)
        };
        ensure!(is_right, "consistent: this isn't the result of {put:?}");
        Ok(put.call)
    }
}
