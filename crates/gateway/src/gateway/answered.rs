//! Tracks the highest position that clients have seen.

use std::sync::atomic::{AtomicU64, Ordering};

use tailwater_model::Position;

/// The position is stored in the low bits and its past in the high bits, so a single number increases with both.
const POSITION_BITS: u32 = 48;
const POSITION_MAX: u64 = (1 << POSITION_BITS) - 1;

/// The highest position that clients have seen. It is only valid while the fanout keeps the same past
/// ([`tailwater_fanout::ReadSnapshot::past`]). Positions in a new past may be lower, and reads must not wait for
/// discarded positions.
#[derive(Debug, Default)]
pub(super) struct Answered(AtomicU64);

impl Answered {
    /// Returns the highest position seen in this past, or 0 if there is none.
    pub(super) fn position(&self, past: u64) -> Position {
        let newest = self.0.load(Ordering::Acquire);
        Position(if newest >> POSITION_BITS == past { newest & POSITION_MAX } else { 0 })
    }

    /// Records that a response reflected a position in this past.
    pub(super) fn shown(&self, past: u64, position: Position) {
        self.0.fetch_max(past << POSITION_BITS | position.0.min(POSITION_MAX), Ordering::AcqRel);
    }

    /// Resets the position and the past to 0.
    pub(super) fn forget(&self) {
        self.0.store(0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_counts_only_in_its_past() {
        let answered = Answered::default();
        answered.shown(0, Position(255));
        answered.shown(0, Position(100));
        assert_eq!((answered.position(0), answered.position(1)), (Position(255), Position(0)));
        answered.shown(1, Position(60));
        // A late response to a write from the previous past.
        answered.shown(0, Position(256));
        assert_eq!((answered.position(0), answered.position(1)), (Position(0), Position(60)));
    }
}
