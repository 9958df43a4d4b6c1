//! Decides when to send unsolicited progress notifications to polling streams. This code is synchronous and does no IO.
//!
//! kube-apiserver waits for a progress notification on every consistent read, but only requests one every 100 ms. So
//! for a short time after each request, every new revision triggers a *follow-up*. All streams get their follow-ups in
//! one round, and rounds are rate-limited.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tailwater_model::defaults;

/// How long a stream receives follow-ups after a request. This covers the interval until kube-apiserver can send its
/// next request.
pub const FOLLOW_UP_PERIOD: Duration = Duration::from_millis(120);
/// Each stream adds this much to the minimum time between rounds, so a node sends at most 20,000 follow-ups a second.
const PACE_PER_STREAM: Duration = Duration::from_micros(50);

/// The streams that get follow-ups. `S` is a handle to a stream.
pub(crate) struct FollowUps<S> {
    /// The minimum time between rounds. Zero turns follow-ups off.
    pub(crate) pace: Duration,
    /// The end of each stream's follow-up period, by stream ID.
    streams: BTreeMap<u64, (Instant, S)>,
    /// Whether anything has been published since the last round.
    is_due: bool,
    next_round: Option<Instant>,
}

impl<S> Default for FollowUps<S> {
    fn default() -> Self {
        Self { pace: defaults::PROGRESS_PACE, streams: BTreeMap::new(), is_due: false, next_round: None }
    }
}

impl<S: Clone> FollowUps<S> {
    /// Starts or extends a stream's follow-up period.
    pub(crate) fn begin(&mut self, id: u64, stream: S, now: Instant) {
        if !self.pace.is_zero() {
            self.streams.insert(id, (now + FOLLOW_UP_PERIOD, stream));
        }
    }

    pub(crate) fn remove(&mut self, id: u64) {
        self.streams.remove(&id);
    }

    pub(crate) fn count(&self, now: Instant) -> usize {
        self.streams.values().filter(|(until, _)| now < *until).count()
    }

    /// Records that something was published. Returns whether a round has become due as a result.
    pub(crate) fn on_published(&mut self) -> bool {
        let is_news = !self.is_due && !self.streams.is_empty();
        self.is_due |= is_news;
        is_news
    }

    /// When [`FollowUps::take_round`] must be called next, if a round is due.
    pub(crate) fn due_at(&self, now: Instant) -> Option<Instant> {
        self.is_due.then(|| self.next_round.unwrap_or(now))
    }

    /// Returns the streams that are due for a follow-up.
    pub(crate) fn take_round(&mut self, now: Instant) -> Vec<S> {
        if self.due_at(now).is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.is_due = false;
        self.streams.retain(|_, (until, _)| now < *until);
        let count = u32::try_from(self.streams.len()).unwrap_or(u32::MAX);
        self.next_round = Some(now + self.pace.max(PACE_PER_STREAM * count));
        self.streams.values().map(|(_, stream)| stream.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> impl Fn(u64) -> Instant {
        let began = Instant::now();
        move |milliseconds| began + Duration::from_millis(milliseconds)
    }

    #[test]
    fn the_first_revision_is_told_at_once_and_the_last_of_a_burst_after_the_pace() {
        let (mut follow_ups, at) = (FollowUps::default(), clock());
        assert!(!follow_ups.on_published(), "nobody polls");
        follow_ups.begin(1, 'a', at(0));
        assert_eq!(follow_ups.take_round(at(5)), [], "nothing was written");
        assert!(follow_ups.on_published());
        assert_eq!(follow_ups.take_round(at(10)), ['a']);
        assert_eq!((follow_ups.on_published(), follow_ups.on_published()), (true, false));
        assert_eq!((follow_ups.take_round(at(11)), follow_ups.due_at(at(11))), (vec![], Some(at(12))));
        assert_eq!((follow_ups.take_round(at(12)), follow_ups.due_at(at(12))), (vec!['a'], None));
    }

    #[test]
    fn a_period_ends_unless_a_request_extends_it() {
        let (mut follow_ups, at) = (FollowUps::default(), clock());
        follow_ups.begin(1, 'a', at(0));
        follow_ups.begin(2, 'b', at(0));
        follow_ups.begin(2, 'b', at(100));
        follow_ups.on_published();
        assert_eq!((follow_ups.count(at(120)), follow_ups.take_round(at(120))), (1, vec!['b']));
    }

    #[test]
    fn many_streams_slow_the_pace() {
        let (mut follow_ups, at) = (FollowUps::default(), clock());
        (0..1000).for_each(|id| follow_ups.begin(id, id, at(0)));
        follow_ups.on_published();
        assert_eq!(follow_ups.take_round(at(0)).len(), 1000);
        follow_ups.on_published();
        assert_eq!(follow_ups.due_at(at(0)), Some(at(50)));
    }
}
