//! Tracks the highest position that clients have seen.

use std::sync::atomic::{AtomicU64, Ordering};

use tailwater_model::Position;

/// Number of low bits that store the position. The high bits store the fanout's log history number, so the combined
/// value increases when either part does.
const POSITION_BITS: u32 = 48;
const POSITION_MAX: u64 = (1 << POSITION_BITS) - 1;

/// The highest position that clients have seen. It is only valid until the fanout switches to a different log history
/// ([`tailwater_fanout::ReadSnapshot::history_number`]). Positions in that log may be lower, and reads must not wait for
/// discarded positions.
#[derive(Debug, Default)]
pub(super) struct Answered(AtomicU64);

impl Answered {
    /// Returns the highest position seen in the log that `history_number` identifies, or 0 if there is none.
    pub(super) fn position(&self, history_number: u64) -> Position {
        let newest = self.0.load(Ordering::Acquire);
        Position(if newest >> POSITION_BITS == history_number { newest & POSITION_MAX } else { 0 })
    }

    /// Records that a response reflected `position` in the log that `history_number` identifies.
    pub(super) fn shown(&self, history_number: u64, position: Position) {
        let shown = history_number << POSITION_BITS | position.0.min(POSITION_MAX);
        // All threads share this value, so only write it when it increases.
        if shown > self.0.load(Ordering::Acquire) {
            self.0.fetch_max(shown, Ordering::AcqRel);
        }
    }

    /// Resets the position and the log history number to 0.
    pub(super) fn forget(&self) {
        self.0.store(0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_counts_only_in_its_log_history() {
        let answered = Answered::default();
        answered.shown(0, Position(255));
        answered.shown(0, Position(100));
        assert_eq!((answered.position(0), answered.position(1)), (Position(255), Position(0)));
        answered.shown(1, Position(60));
        // A late response to a write from the previous log history.
        answered.shown(0, Position(256));
        assert_eq!((answered.position(0), answered.position(1)), (Position(0), Position(60)));
    }
}
