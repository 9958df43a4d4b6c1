//! Checks each watcher against all that anyone has seen.

use anyhow::{Context, ensure};

use super::{Sighting, take_move};
use crate::cells::rounds::layout::Span;
use crate::cells::rounds::record::{Event, Record, Run, Watched};

pub(super) fn check(record: &Record, sightings: &[Sighting]) -> anyhow::Result<()> {
    for watched in &record.watchers {
        check_watcher(record, watched, sightings).with_context(|| format!("a watcher of {:?}", watched.span))?;
    }
    Ok(())
}

fn check_watcher(record: &Record, watched: &Watched, sightings: &[Sighting]) -> anyhow::Result<()> {
    let mut moves = record.moves.iter();
    for run in &watched.runs {
        let covered = check_order(&watched.span, run)?;
        let revisions = run.list.revision..=covered;
        let events: Vec<&Event> = run.replies.iter().flat_map(|reply| &reply.events).collect();
        for sighting in sightings.iter().filter(|it| watched.span.contains(&it.key) && revisions.contains(&it.revision))
        {
            let last = events.iter().rfind(|event| event.revision <= sighting.revision && event.key == sighting.key);
            let known = last.map_or(run.list.found.get(&sighting.key), |event| event.after.as_ref());
            ensure!(known == sighting.entry.as_ref(), "reliable: its events give {known:?}, but there is {sighting}");
        }
        if let Some(at) = run.compacted {
            let cause = take_move(&mut moves, &watched.span, run.cursor(), at);
            ensure!(cause.is_some(), "resumable: no move explains that {} was compacted at {at:?}", run.cursor() + 1);
        }
    }
    Ok(())
}

/// Checks the order of the responses. Returns the revision up to which they claim to have all events.
fn check_order(span: &Span, run: &Run) -> anyhow::Result<i64> {
    let mut cursor = run.list.revision;
    let mut covered = cursor;
    for reply in &run.replies {
        ensure!(reply.revision >= cursor, "bookmarkable: {reply:?} comes after revision {cursor}");
        ensure!(reply.events.is_sorted_by_key(|event| event.revision), "ordered: {reply:?}");
        for (index, event) in reply.events.iter().enumerate() {
            ensure!(event.revision > covered, "ordered: {event:?} comes after a response that covered {covered}");
            ensure!(event.revision <= reply.revision, "ordered: an event is above its header in {reply:?}");
            ensure!(!reply.events[..index].contains(event), "unique: {event:?} comes twice");
            ensure!(span.contains(&event.key) && event.before != event.after, "unique: {event:?} doesn't belong here");
        }
        cursor = reply.cursor();
        covered = covered.max(reply.revision);
    }
    Ok(covered)
}
