//! Loads the values of keys that were selected without them.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_model::{Event, HistoryError, KeyRange, Needed, Revision, StateQuery};

use crate::read::state::{STEP_BYTES, StateRead, VISITED_MAX, successor};

/// Gives each of `events` its value, if it lacks that. They were live at `at`, and their memory must be reserved. Each batch
/// passes through `place` first.
pub(crate) fn load_values(
    state: &StateRead<'_>,
    at: Revision,
    events: &mut [Arc<Event>],
    place: fn(&mut [Arc<Event>]),
) -> Result<(), HistoryError> {
    let mut missing: Vec<_> = events.iter_mut().filter(|event| !event.is_whole()).collect();
    missing.sort_by(|one, other| one.key().cmp(other.key()));
    let mut rest = missing.as_mut_slice();
    while !rest.is_empty() {
        let batch;
        (batch, rest) = rest.split_at_mut(batch_len(rest));
        let mut loaded = read_keys(state, at, batch.iter().map(|event| Bytes::copy_from_slice(event.key())).collect())?;
        let is_same = |(whole, event): (&Arc<Event>, &&mut Arc<Event>)| {
            whole.is_whole() && (whole.revision(), whole.sub()) == (event.revision(), event.sub())
        };
        if loaded.len() != batch.len() || !loaded.iter().zip(&*batch).all(is_same) {
            return Err(HistoryError::Unavailable("the source has a different history now".into()));
        }
        place(&mut loaded);
        for (event, whole) in batch.iter_mut().zip(loaded) {
            **event = whole;
        }
    }
    Ok(())
}

/// Returns how many of `events` fit into one step, which is at least one.
fn batch_len(events: &[&mut Arc<Event>]) -> usize {
    let mut bytes = 0;
    let fitting = events.iter().take(VISITED_MAX).take_while(|event| {
        bytes += event.whole_len();
        bytes <= STEP_BYTES
    });
    fitting.count().max(1)
}

/// Reads `keys`, which are in ascending order and not empty.
fn read_keys(state: &StateRead<'_>, at: Revision, keys: Arc<[Bytes]>) -> Result<Vec<Arc<Event>>, HistoryError> {
    let range = KeyRange::Span(keys[0].clone(), successor(&keys[keys.len() - 1]));
    // Sizes are counted a little differently at the source, so leave room for the whole batch.
    let mut query = StateQuery { needed: Needed::Only(keys.clone()), ..StateQuery::new(range, at, 2 * STEP_BYTES) };
    let mut loaded = Vec::with_capacity(keys.len());
    loop {
        let chunk = state.step(&query)?;
        // The source may send other keys too.
        for event in chunk.events {
            if keys.get(loaded.len()).is_some_and(|key| key == event.key()) {
                loaded.push(event);
            }
        }
        if chunk.resume_after.is_none() || loaded.len() == keys.len() {
            return Ok(loaded);
        }
        query.after = chunk.resume_after;
    }
}
