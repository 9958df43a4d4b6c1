//! The result of a history read while it waits for its stream, whose client may have stalled meanwhile.

use super::shared::{EVENT_OVERHEAD_BYTES, Slice, bytes_of};
use crate::hub::Hub;
use crate::load::charge::Charge;
use crate::load::large_events::ClaimedEvent;

/// A slice that counts as memory of its stream.
#[derive(Debug)]
pub(crate) struct Answer {
    slice: Slice,
    /// The slice's last event, if it is too large for the stream to own.
    large: Option<ClaimedEvent>,
    _charge: Charge,
}

impl Answer {
    /// `bytes_max` is the size at which the slice was cut. Only its last event can go beyond that.
    pub(super) fn new(hub: &Hub, mut slice: Slice, bytes_max: usize) -> Self {
        let events = &mut slice.piece.events;
        let large = events.pop_if(|last| bytes_of(last) > bytes_max).map(|last| hub.large_events().keep(&last).1);
        let bytes = events.iter().map(|found| bytes_of(found) + EVENT_OVERHEAD_BYTES).sum();
        Self { slice, large, _charge: Charge::new(&hub.memory.held, bytes) }
    }

    /// Returns the slice, or `None` if its large event had to make room, in which case it must be read again.
    pub(crate) fn into_slice(self) -> Option<Slice> {
        let mut slice = self.slice;
        if let Some(large) = self.large {
            slice.piece.events.push(large.get()?);
            slice.piece.claims.extend(large.into_claims());
        }
        Some(slice)
    }
}
