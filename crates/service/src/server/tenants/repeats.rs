//! Slows down a client that repeats a refused call at once.
//!
//! kube-apiserver opens a cancelled watch again without a pause. Refusing that at once would cost more than serving it.
//! The first few refusals of a call aren't delayed, and neither is any other call of the same client.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::CallRecord;

/// This many refusals in a row are answered at once.
const PROMPT_REFUSALS: u32 = 5;
/// After those, the time between two answers begins here, and doubles up to [`INTERVAL_MAX`].
const INTERVAL_MIN: Duration = Duration::from_millis(125);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A call that comes this long after its last refusal is no repetition.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(1);
const CALLS_MAX: usize = 65_536;

/// For each refused call: when it was last answered, and how often in a row.
#[derive(Default)]
pub(super) struct Repeats(Mutex<HashMap<u64, (Instant, u32)>>);

impl Repeats {
    /// Notes a refusal, and returns how long to hold back its answer. Calls are the same if their client, method, first
    /// key and shown fields are.
    pub(super) fn pause(&self, call: &CallRecord) -> Duration {
        let keys = call.keys.first().map(tailwater_model::KeyRange::to_etcd);
        let same = (call.client(), call.remote.ip(), call.method, keys, &call.fields);
        self.pause_at(BuildHasherDefault::<DefaultHasher>::new().hash_one(same), Instant::now())
    }

    fn pause_at(&self, call: u64, now: Instant) -> Duration {
        let mut calls = self.0.lock();
        if calls.len() >= CALLS_MAX {
            *calls = HashMap::new();
        }
        let (answered, count) = calls.entry(call).or_insert((now, 0));
        *count = if now > *answered + FORGOTTEN_AFTER { 1 } else { count.saturating_add(1) };
        let Some(doublings) = count.checked_sub(PROMPT_REFUSALS + 1) else {
            *answered = now;
            return Duration::ZERO;
        };
        let interval = INTERVAL_MIN.saturating_mul(2u32.saturating_pow(doublings)).min(INTERVAL_MAX);
        // Count from the last answer, so that the refused watchers of one stream wait side by side.
        *answered = (*answered + interval).clamp(now, now + interval);
        *answered - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_repeated_call_slows_down_and_only_while_it_is_repeated() {
        let (repeats, mut now) = (Repeats::default(), Instant::now());
        let mut pauses = Vec::new();
        for _ in 0..10 {
            let pause = repeats.pause_at(1, now);
            now += pause;
            pauses.push(pause.as_millis());
        }
        assert_eq!(pauses, [0, 0, 0, 0, 0, 125, 250, 500, 1000, 1000]);
        assert_eq!(repeats.pause_at(2, now), Duration::ZERO);
        assert_eq!(repeats.pause_at(1, now + Duration::from_millis(900)), Duration::from_millis(100));
        assert_eq!(repeats.pause_at(1, now + Duration::from_secs(3)), Duration::ZERO);
    }

    #[test]
    fn concurrent_repetitions_wait_no_longer_than_one() {
        let (repeats, now) = (Repeats::default(), Instant::now());
        assert!((0..100).all(|_| repeats.pause_at(1, now) <= INTERVAL_MAX));
    }
}
