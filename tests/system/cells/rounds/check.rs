//! Judges the record of a round. Each violation begins with the name of the guarantee that it breaks.
//!
//! A move drops the history of its range, so no complete log exists to compare with. Instead, every answer and event
//! yields [`Sighting`]s of keys at revisions, and these must all fit one history:
//!
//! * [`watches`]: from its list to its last response, a watcher has seen every change that anyone has seen.
//! * [`history`]: each change of a key has a cause, which is a write, the end of a lease, or a move.
//! * [`calls`]: compares and errors are right, and revisions follow real time within a cell and within a gateway.
//! * [`porcupine`]: the operations on each key are linearizable.
//!
//! Revisions may have gaps. A move may give each of its keys a higher mod revision once, and may compact its range.

mod calls;
mod history;
mod porcupine;
mod watches;

use std::fmt::{self, Debug};
use std::time::Duration;

pub(super) use porcupine::Checker;

use super::layout::{MOVED, Span};
use super::record::{Entry, Event, Move, Record};

/// Evidence of what a key held at a revision.
struct Sighting<'a> {
    key: String,
    revision: i64,
    entry: Option<Entry>,
    kind: Kind,
    /// When the evidence arrived.
    at: Duration,
    /// The operation, or the span of the watcher.
    source: &'a dyn Debug,
}

/// Of several sightings at one revision, the most telling kind comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// A write was acknowledged at this revision.
    Acknowledged,
    /// A watcher got an event at this revision.
    Event,
    /// The key may have been written earlier.
    State,
}

impl fmt::Display for Sighting<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, revision, entry, at, source, .. } = self;
        write!(out, "{key} = {entry:?} at revision {revision}, seen at {at:?} by {source:?}")
    }
}

/// Runs all checks, and returns the first violation.
pub(super) fn all(record: &Record, checker: Option<&Checker>) -> anyhow::Result<()> {
    watches::check(record, &sightings(record))?;
    calls::check(record)?;
    linearizable(record, checker)
}

/// Checks the history of each key, and has porcupine order the operations on it.
pub(super) fn linearizable(record: &Record, checker: Option<&Checker>) -> anyhow::Result<()> {
    let inferred = history::check(record, &sightings(record))?;
    checker.map_or(Ok(()), |checker| checker.check(record, &inferred))
}

/// Returns all sightings, by key and then by revision.
fn sightings(record: &Record) -> Vec<Sighting<'_>> {
    let mut all = Vec::new();
    for operation in &record.operations {
        if let Some(event) = operation.event() {
            all.extend(around(event, Kind::Acknowledged, operation.end, operation));
        } else if let Some(answer) = operation.answer() {
            all.extend(record.keys.all().filter(|key| operation.span.contains(key)).map(|key| Sighting {
                key: key.clone(),
                revision: answer.revision,
                entry: answer.found.get(key).cloned(),
                kind: Kind::State,
                at: operation.end,
                source: operation,
            }));
        }
    }
    for watched in &record.watchers {
        for reply in watched.runs.iter().flat_map(|run| &run.replies) {
            all.extend(
                reply.events.iter().flat_map(|event| around(event.clone(), Kind::Event, reply.at, &watched.span)),
            );
        }
    }
    all.sort_by_cached_key(|sighting| (sighting.key.clone(), sighting.revision, sighting.kind, sighting.at));
    all
}

/// An event shows its key at its own revision, and at the one before.
fn around(event: Event, kind: Kind, at: Duration, source: &dyn Debug) -> [Sighting<'_>; 2] {
    let Event { key, revision, before, after } = event;
    [
        Sighting { key: key.clone(), revision: revision - 1, entry: before, kind: Kind::State, at, source },
        Sighting { key, revision, entry: after, kind, at, source },
    ]
}

/// Takes the first of `moves` that can have switched a part of `span` after `revision` and before the time `at`. So no
/// move is taken twice from one iterator.
fn take_move<'a>(
    moves: &mut impl Iterator<Item = &'a Move>,
    span: &Span,
    revision: i64,
    at: Duration,
) -> Option<&'a Move> {
    moves.find(|it| span.touches(MOVED) && revision < it.revision && it.call < at)
}
