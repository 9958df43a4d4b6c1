//! Tests how a fanout handles watches that start at and just after the last event of each key.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use tailwater_api::etcdserverpb::WatchResponse;
use tailwater_fanout::{CreateWatch, Fanout, WatchFilter};
use tailwater_model::{EventKind, KeyRange, Revision};

use super::World;
use super::watchers::next_response;
use crate::node::Place;
use crate::violation::{Checked, Guarantee, check};

impl World {
    /// Checks that a watch can't resume if it has missed a key's last event. Returns the number of watches that can
    /// resume when they start after that event.
    pub(super) fn try_quiet_watches(&self, place: Place) -> Checked<u64> {
        let Some((_, fanout)) = self.fanout_at(place) else { return Ok(0) };
        let snapshot = fanout.snapshot();
        let all = KeyRange::all();
        let events = self.oracle.truth.events(&all, Revision(2), snapshot.cursor.revision);
        let last_events: BTreeMap<_, _> = events.map(|event| (event.key(), event)).collect();
        let mut resumed = 0;
        for (key, event) in last_events {
            let key = Bytes::copy_from_slice(key);
            let last = event.revision();
            if last >= snapshot.compacted {
                let what = if event.kind() == EventKind::Put { "put" } else { "put and deleted again" };
                let start = event.prev().map_or(last, |(put, _)| put).max(snapshot.compacted);
                let range = KeyRange::prefixed(key);
                check(!skips(fanout, &range, start)?, Guarantee::Reliable, || {
                    format!("a watch of {range:?} from {start} at {place:?} overlooked a key that was {what} by {last}")
                })?;
                continue;
            }
            for range in [KeyRange::Key(key.clone()), KeyRange::prefixed(key)] {
                check(!resumes(fanout, &range, last)?, Guarantee::Reliable, || {
                    format!("a watch of {range:?} from {last} resumed at {place:?} without the event of that revision")
                })?;
                resumed += u64::from(last.next() < snapshot.compacted && resumes(fanout, &range, last.next())?);
            }
        }
        Ok(resumed)
    }
}

fn resumes(fanout: &Fanout, range: &KeyRange, start: Revision) -> Checked<bool> {
    Ok(answers_from_memory(fanout, range, start)?.last().is_some_and(|last| !last.canceled))
}

/// Whether a watch is told that it is up to date, without having had any event.
fn skips(fanout: &Fanout, range: &KeyRange, start: Revision) -> Checked<bool> {
    Ok(matches!(&answers_from_memory(fanout, range, start)?[..], [_created, progress] if progress.watch_id == -1))
}

/// Creates a watch and asks for progress. Returns the responses that need no read from the source.
fn answers_from_memory(fanout: &Fanout, range: &KeyRange, start: Revision) -> Checked<Vec<WatchResponse>> {
    let (control, mut stream) = fanout.open_stream(None);
    let range = range.clone();
    let filter = WatchFilter::default();
    let create =
        CreateWatch { range, start, progress_notify: false, filter, prev_kv: false, watch_id: 0, fragment: false };
    control.create(create, None);
    control.progress();
    let mut buffer = Vec::new();
    while let Poll::Ready(Some(piece)) = Pin::new(&mut stream).poll_next(&mut Context::from_waker(Waker::noop())) {
        buffer.extend_from_slice(&piece);
    }
    std::iter::from_fn(|| next_response(&mut buffer)).collect()
}
