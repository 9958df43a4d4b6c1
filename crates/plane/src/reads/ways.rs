//! Whether a fanout's reads go through the follower that feeds it, or straight to the leader.
//!
//! The follower spares the leader work, so it gets the reads unless it fails them or is a detour. To find that out, the
//! fanout now and then asks both. It compares their fastest answers, which depend on distance and hardly on load.

use std::time::{Duration, Instant};

/// After this long without an answer, a question goes the other way too.
pub const SILENCE_MAX: Duration = Duration::from_millis(100);
/// How long a follower gets no question after it has failed one.
const PAUSE: Duration = Duration::from_secs(1);
/// A way that takes no longer than this is no detour, whatever the other one takes.
const NEAR: Duration = Duration::from_millis(2);
/// A time counts in the period in which it was measured, and in the next.
const PERIOD: Duration = Duration::from_secs(30);
/// The questions of a period that go both ways, unless the follower is near. The first may have to connect.
const COMPARISONS: u32 = 2;
/// A follower that seems to be a detour is measured again this often, because it may only have been busy.
const DETOUR_INTERVAL: Duration = Duration::from_secs(1);

/// Where a question goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// To the follower. If that fails or is [silent](SILENCE_MAX), to the leader too.
    Follower,
    /// To the leader. If that is silent, to the follower too.
    Leader,
    /// To both at once. The first answer counts, and the time of each is measured.
    Both,
}

/// What a fanout has found out about one follower and one leader.
#[derive(Debug)]
pub struct Ways {
    follower: Fastest,
    leader: Fastest,
    period_ends: Instant,
    comparisons_left: u32,
    compared_at: Instant,
    paused_until: Instant,
    /// Whether the follower has failed a question since its last answer.
    has_failed: bool,
}

/// The shortest time of an answer in this period, and in the one before.
#[derive(Debug, Default)]
struct Fastest([Option<Duration>; 2]);

impl Ways {
    /// Begins with nothing known.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            follower: Fastest::default(),
            leader: Fastest::default(),
            period_ends: now + PERIOD,
            comparisons_left: COMPARISONS,
            compared_at: now,
            paused_until: now,
            has_failed: false,
        }
    }

    /// Returns the way of the next question.
    pub fn choose(&mut self, now: Instant) -> Way {
        if now < self.paused_until {
            return Way::Leader;
        }
        if now >= self.period_ends {
            self.period_ends = now + PERIOD;
            self.comparisons_left = COMPARISONS;
            self.follower.begin_period();
            self.leader.begin_period();
        }
        // A follower that hasn't answered yet, or has failed since, may refuse. That must delay no read.
        let Some(follower) = self.follower.get().filter(|_| !self.has_failed) else { return Way::Both };
        if follower <= NEAR {
            return Way::Follower;
        }
        let is_detour = self.leader.get().is_some_and(|leader| follower > leader + leader / 4 + NEAR);
        if self.comparisons_left > 0 || (is_detour && now >= self.compared_at + DETOUR_INTERVAL) {
            self.comparisons_left = self.comparisons_left.saturating_sub(1);
            self.compared_at = now;
            return Way::Both;
        }
        if is_detour { Way::Leader } else { Way::Follower }
    }

    /// Records how long an answer through the follower has taken.
    pub fn on_followers_answer(&mut self, time: Duration) {
        self.follower.add(time);
        self.has_failed = false;
    }

    /// Records how long an answer from the leader has taken.
    pub fn on_leaders_answer(&mut self, time: Duration) {
        self.leader.add(time);
    }

    /// Records that the follower was silent until the leader had answered. It may only be busy, so both get the next
    /// question.
    pub fn on_followers_silence(&mut self) {
        self.has_failed = true;
    }

    /// Records that the follower has refused or failed a question, or was silent although both were asked at once.
    pub fn on_followers_failure(&mut self, now: Instant) {
        self.has_failed = true;
        self.paused_until = now + PAUSE;
    }
}

impl Fastest {
    fn add(&mut self, time: Duration) {
        self.0[0] = Some(self.0[0].map_or(time, |fastest| fastest.min(time)));
    }

    fn get(&self) -> Option<Duration> {
        self.0.into_iter().flatten().min()
    }

    fn begin_period(&mut self) {
        self.0 = [None, self.0[0]];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ways of five questions, whose answers take these many milliseconds.
    fn ask(ways: &mut Ways, now: Instant, follower: u64, leader: u64) -> [Way; 5] {
        std::array::from_fn(|_| {
            let way = ways.choose(now);
            if way != Way::Leader {
                ways.on_followers_answer(Duration::from_millis(follower));
            }
            if way != Way::Follower {
                ways.on_leaders_answer(Duration::from_millis(leader));
            }
            way
        })
    }

    #[test]
    fn a_near_follower_gets_all_questions_after_the_first() {
        let now = Instant::now();
        let mut ways = Ways::new(now);
        assert_eq!(ask(&mut ways, now, 1, 0)[..2], [Way::Both, Way::Follower]);
        assert_eq!(ask(&mut ways, now + PERIOD, 1, 0), [Way::Follower; 5]);
    }

    #[test]
    fn a_distant_follower_gets_the_questions_unless_it_is_a_detour() {
        let now = Instant::now();
        for (follower, leader, way) in [(10, 20, Way::Follower), (11, 10, Way::Follower), (20, 10, Way::Leader)] {
            assert_eq!(ask(&mut Ways::new(now), now, follower, leader), [Way::Both, Way::Both, Way::Both, way, way]);
        }
    }

    #[test]
    fn a_detour_is_measured_again_in_the_next_period() {
        let now = Instant::now();
        let mut ways = Ways::new(now);
        assert_eq!(ask(&mut ways, now, 20, 10)[4], Way::Leader);
        assert_eq!(ask(&mut ways, now + PERIOD, 10, 10)[1..3], [Way::Both, Way::Follower]);
    }

    #[test]
    fn a_follower_that_was_only_busy_soon_gets_the_questions_again() {
        let now = Instant::now();
        let mut ways = Ways::new(now);
        assert_eq!(ask(&mut ways, now, 20, 1)[4], Way::Leader);
        let now = now + DETOUR_INTERVAL;
        assert_eq!(ask(&mut ways, now, 1, 1)[..2], [Way::Both, Way::Follower]);
        // One slow answer after a silence says nothing about the distance.
        ways.on_followers_silence();
        assert_eq!(ask(&mut ways, now, 20, 1)[..2], [Way::Both, Way::Follower]);
    }

    #[test]
    fn a_follower_that_has_failed_delays_no_read_until_it_has_answered_again() {
        let now = Instant::now();
        let mut ways = Ways::new(now);
        ask(&mut ways, now, 1, 1);
        ways.on_followers_failure(now);
        assert_eq!(ask(&mut ways, now + PAUSE / 2, 1, 1), [Way::Leader; 5]);
        assert_eq!(ask(&mut ways, now + PAUSE, 1, 1)[..2], [Way::Both, Way::Follower]);
    }
}
