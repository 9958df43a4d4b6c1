//! Handles the copies that a read makes of events: those that it unpacks, or gets from the source.

use std::sync::Arc;

use bytes::Bytes;
use memmap2::MmapOptions;
use tailwater_model::Event;

/// Fewer bytes of copies stay where they are.
const MAPPED_BYTES_MIN: usize = 64 << 10;

/// Whether only the caller holds `event`.
pub(crate) fn is_copy(event: &Arc<Event>) -> bool {
    Arc::strong_count(event) == 1
}

/// Drops the value of a copy if it isn't wanted. A keys-only read reserves no memory for values.
pub(crate) fn trimmed(event: Arc<Event>, wants_values: bool) -> Arc<Event> {
    if !wants_values && event.is_whole() && is_copy(&event) { Arc::new(event.without_value()) } else { event }
}

/// Moves the copies among `events` into one memory mapping, which returns to the system with the last of them.
///
/// glibc keeps freed memory in the arena of the thread that allocated it. Each thread that has ever built a large page
/// would otherwise keep that much.
pub(crate) fn move_to_mapping(events: &mut [Arc<Event>]) {
    let copies = events.iter_mut().filter(|event| event.is_whole() && is_copy(event));
    let copies: Vec<&mut Event> = copies.filter_map(Arc::get_mut).collect();
    let len = copies.iter().map(|event| event.bytes().len()).sum();
    if len < MAPPED_BYTES_MIN {
        return;
    }
    // The copies are just as correct where they are.
    let Ok(mut mapping) = MmapOptions::new().len(len).populate().map_anon() else { return };
    let mut start = 0;
    for event in &copies {
        let end = start + event.bytes().len();
        mapping[start..end].copy_from_slice(event.bytes());
        start = end;
    }
    let mut rest = Bytes::from_owner(mapping);
    for event in copies {
        let bytes = rest.split_to(event.bytes().len());
        *event = Event::from_encoded(bytes, event.sub(), event.prev()).expect("these were the bytes of an event");
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::{Envelope, EventKind, LeaseId, Revision};

    use super::*;

    fn put(sub: u32) -> Arc<Event> {
        let envelope = Envelope {
            kind: EventKind::Put,
            revision: Revision(9),
            sub,
            create_revision: Revision(2),
            version: 2,
            lease: LeaseId(7),
            prev: Some((Revision(2), sub)),
        };
        Arc::new(Event::put(envelope, &sub.to_be_bytes(), &[1; MAPPED_BYTES_MIN / 2]))
    }

    #[test]
    fn copies_are_moved_together_and_shared_events_stay() {
        let shared = put(1);
        let mut events = [put(0), shared.clone(), put(2), Arc::new(put(3).without_value())];
        move_to_mapping(&mut events);
        assert_eq!(events, [put(0), put(1), put(2), Arc::new(put(3).without_value())]);
        assert!(Arc::ptr_eq(&events[1], &shared));
        assert_eq!(events[0].bytes().as_ptr_range().end, events[2].bytes().as_ptr());
    }
}
