//! The clock by which simple tokens are issued and judged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use super::token::wall_ms;

/// A smaller difference from the members' time may be only the delay of their answers.
const OFFSET_MS_MIN: u64 = 1000;
/// How far the clocks may differ while some nodes use only their own.
const UNSHARED_SKEW_MS: u64 = 3_600_000;

/// This machine's wall clock, corrected to the members' time. Clones share the correction.
#[derive(Clone, Debug, Default)]
pub struct TokenClock(Arc<Correction>);

#[derive(Debug, Default)]
struct Correction {
    offset_ms: AtomicI64,
    is_unshared: AtomicBool,
}

impl TokenClock {
    /// Returns this machine's own Unix time, in milliseconds.
    #[must_use]
    pub fn own_ms() -> u64 {
        wall_ms()
    }

    /// Takes the members' current Unix time. Without one, this machine's clock counts, and tokens get an hour's leeway.
    pub fn set(&self, members_ms: Option<u64>) {
        let offset_ms = members_ms.and_then(|ms| ms.checked_signed_diff(wall_ms()));
        let offset_ms = offset_ms.filter(|ms| ms.unsigned_abs() >= OFFSET_MS_MIN).unwrap_or(0);
        self.0.offset_ms.store(offset_ms, Ordering::Relaxed);
        self.0.is_unshared.store(members_ms.is_none(), Ordering::Relaxed);
    }

    pub(super) fn now_ms(&self) -> u64 {
        wall_ms().saturating_add_signed(self.0.offset_ms.load(Ordering::Relaxed))
    }

    /// Returns how far the clock of a token's issuer may be from this one.
    pub(super) fn skew_ms_max(&self) -> u64 {
        if self.0.is_unshared.load(Ordering::Relaxed) { UNSHARED_SKEW_MS } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_follows_the_members_in_both_directions() {
        let clock = TokenClock::default();
        for members_ms in [wall_ms() + 600_000, wall_ms() - 600_000, wall_ms()] {
            clock.set(Some(members_ms));
            assert!(clock.now_ms().abs_diff(members_ms) < 60_000);
        }
    }
}
