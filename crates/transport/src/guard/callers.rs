//! Remembers the addresses of a few callers for the operator. It keeps nothing that a caller has sent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Further callers are left out, so a crowd can neither fill the list nor keep changing it.
const CALLERS_MAX: usize = 8;
/// A caller is listed once it has kept calling for this long. A member that starts may be refused for a moment.
const SEEN_FOR_MIN: Duration = Duration::from_secs(3);
/// A caller is forgotten after this long. Nodes try again much sooner.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// When each caller was first and last seen.
#[derive(Debug, Default)]
pub(super) struct Callers(BTreeMap<IpAddr, (Instant, Instant)>);

impl Callers {
    pub(super) fn note(&mut self, address: IpAddr, now: Instant) {
        if self.0.len() < CALLERS_MAX || self.0.contains_key(&address) {
            self.0.entry(address).or_insert((now, now)).1 = now;
        }
    }

    pub(super) fn list(&mut self, now: Instant) -> Vec<IpAddr> {
        self.0.retain(|_, (_, last)| now - *last < SILENCE_MAX);
        let lasting = self.0.iter().filter(|(_, (first, last))| *last - *first >= SEEN_FOR_MIN);
        lasting.map(|(address, _)| *address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_callers_are_listed_and_only_while_they_keep_calling() {
        let (mut callers, start) = (Callers::default(), Instant::now());
        let mut list_after_calls = |now| {
            (0..100).for_each(|host| callers.note([192, 0, 2, host].into(), now));
            callers.list(now).len()
        };
        assert_eq!(list_after_calls(start), 0);
        assert_eq!(list_after_calls(start + SEEN_FOR_MIN), CALLERS_MAX);
        assert!(callers.list(start + SEEN_FOR_MIN + SILENCE_MAX).is_empty());
    }
}
