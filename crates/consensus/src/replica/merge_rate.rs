//! Chooses how fast the work after a compaction runs. It should end before the next compaction, but not much sooner,
//! because writes share the disk with it.

use std::time::Duration;

use tailwater_model::Revision;

/// Merges handle up to about five bytes for each byte written.
const BYTES_PER_WRITTEN: u64 = 6;
const BYTES_PER_SECOND_MIN: u64 = 32_000_000;
/// The rate of writes is averaged over about this long.
const AVERAGED: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct MergeRate {
    written_per_second: u64,
    /// The revisions of the last three compactions, oldest first.
    compactions: [Revision; 3],
}

impl MergeRate {
    /// Records that `bytes` were written in the time `elapsed`.
    pub(crate) fn on_written(&mut self, bytes: usize, elapsed: Duration) {
        let kept = u128::from(self.written_per_second) * AVERAGED.saturating_sub(elapsed).as_micros();
        let average = (kept + bytes as u128 * 1_000_000) / AVERAGED.as_micros();
        self.written_per_second = u64::try_from(average).unwrap_or(0);
    }

    /// Returns the limit in bytes per second. It doubles if the merge point is one compaction late, and is lifted at two.
    pub(crate) fn limit(&mut self, compacted: Revision, merge_point: Revision) -> Option<u64> {
        let [_, before, last] = self.compactions;
        if compacted != last {
            self.compactions = [before, last, compacted];
        }
        let rate = (self.written_per_second * BYTES_PER_WRITTEN).max(BYTES_PER_SECOND_MIN);
        match self.compactions.iter().filter(|compacted| merge_point.next() < **compacted).count() {
            0 | 1 => Some(rate),
            2 => Some(2 * rate),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_speed_up_with_the_writes_and_when_they_are_late() {
        let mut rate = MergeRate::default();
        assert_eq!(rate.limit(Revision(10), Revision(0)), Some(32_000_000));
        for _ in 0..1000 {
            rate.on_written(1_000_000, Duration::from_millis(100));
        }
        let limits = [(20, 9), (30, 15), (40, 15), (40, 39)];
        let limits = limits
            .map(|(compacted, merged)| Some(rate.limit(Revision(compacted), Revision(merged))?.div_ceil(1_000_000)));
        assert_eq!(limits, [Some(60), Some(120), None, Some(60)]);
    }
}
