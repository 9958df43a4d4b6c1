//! A bounded sample of the times at which revisions were applied.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_model::Revision;

/// Maximum number of samples. They fit in 64 KiB.
const MOMENTS_MAX: usize = 2048;
/// Minimum time between samples.
const STEP: Duration = Duration::from_millis(20);

/// Samples of (revision, apply time) in ascending order. Recent samples are dense; older ones get sparser.
#[derive(Debug, Default)]
pub(crate) struct CommitTimes {
    moments: Mutex<VecDeque<(Revision, Instant)>>,
}

impl CommitTimes {
    /// Records that `revision` was applied at `at`.
    pub(crate) fn note(&self, revision: Revision, at: Instant) {
        let mut moments = self.moments.lock();
        if let Some((last, since)) = moments.back_mut()
            && (*last >= revision || at.saturating_duration_since(*since) < STEP)
        {
            // The next sample may come much later, so the last one stands for this revision too.
            *last = revision.max(*last);
            return;
        }
        if moments.len() >= MOMENTS_MAX {
            thin(&mut moments, at);
        }
        moments.push_back((revision, at));
    }

    /// Forgets all samples, because revision numbers may now be reused.
    pub(crate) fn clear(&self) {
        self.moments.lock().clear();
    }

    /// Whether `revision` came through the tail, and not with the first transfer. The first batch may not count.
    pub(crate) fn has_followed(&self, revision: Revision) -> bool {
        self.moments.lock().front().is_some_and(|(first, _)| *first < revision)
    }

    /// Returns roughly how long ago `revision` was applied, or zero if unknown.
    pub(crate) fn since(&self, revision: Revision, now: Instant) -> Duration {
        let moments = self.moments.lock();
        let at = moments.partition_point(|(reached, _)| *reached < revision);
        moments.get(at).map_or(Duration::ZERO, |(_, at)| now.saturating_duration_since(*at))
    }
}

/// Thins the samples so that the gap between neighbours is about 1/64 of their age. The number of samples then grows
/// only logarithmically with age (about 64 per factor of e), so 2,048 always suffice.
fn thin(moments: &mut VecDeque<(Revision, Instant)>, now: Instant) {
    let mut thinned: VecDeque<(Revision, Instant)> = VecDeque::with_capacity(MOMENTS_MAX);
    for (index, moment) in moments.iter().enumerate() {
        let next = moments.get(index + 1);
        let is_close = |(_, before): &(Revision, Instant), (_, after): &(Revision, Instant)| {
            after.saturating_duration_since(*before) < now.saturating_duration_since(moment.1) / 64
        };
        if !thinned.back().zip(next).is_some_and(|(before, after)| is_close(before, after)) {
            thinned.push_back(*moment);
        }
    }
    *moments = thinned;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_burst_keeps_its_time() {
        let (times, start) = (CommitTimes::default(), Instant::now());
        let later = start + Duration::from_secs(60);
        for (revision, at) in [(1, start), (2, start + STEP / 2), (3, later)] {
            times.note(Revision(revision), at);
        }
        assert_eq!(times.since(Revision(2), later), Duration::from_secs(60));
    }

    #[test]
    fn times_are_approximated_in_bounded_memory() {
        let (times, start) = (CommitTimes::default(), Instant::now());
        let second = |n: u64| start + Duration::from_secs(n);
        for n in 1..=100_000 {
            times.note(Revision(i64::try_from(n).expect("small")), second(n));
        }
        assert!(times.moments.lock().len() <= MOMENTS_MAX);
        let ago = |revision| times.since(Revision(revision), second(100_000)).as_secs();
        assert_eq!((ago(100_000), ago(100_001)), (0, 0));
        assert!((980..=1000).contains(&ago(99_000)), "{}", ago(99_000));
        assert!((48_000..=50_000).contains(&ago(50_000)), "{}", ago(50_000));
        assert!((96_000..=99_999).contains(&ago(1)), "{}", ago(1));
    }
}
