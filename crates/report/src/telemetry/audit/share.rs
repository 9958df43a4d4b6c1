//! Limits how much of the audit log one kind of line may take up, so that it can't push out the lines that record
//! changes.
//!
//! A share can be used up in one burst, and refills within about a day. Each client gets at most half of the budget
//! that other clients haven't used, so one client can't crowd out the others by flooding the log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use tailwater_model::readable;

/// The refill interval. Each refill gives back `1 / STEPS_A_DAY` of the used bytes.
const STEP: Duration = Duration::from_secs(60);
const STEPS_A_DAY: u64 = 24 * 60;
/// Maximum number of clients that are tracked separately.
const CLIENTS_MAX: usize = 1024;
/// Maximum number of clients listed in a report, and the maximum length of each name in bytes.
const REPORTED_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;
/// Approximate size in bytes of the time, node and sequence number in each line.
const HEAD_BYTES: usize = 80;

#[derive(Debug)]
pub(super) struct Share {
    kind: &'static str,
    bytes_max: u64,
    used_bytes: u64,
    used_by: BTreeMap<String, u64>,
    /// The time of the last refill.
    stepped: Option<Instant>,
    /// The number of lines omitted since the last report.
    omitted: u64,
    omitted_of: BTreeMap<String, u64>,
    reported: Option<Instant>,
}

impl Share {
    pub(super) fn new(kind: &'static str, bytes_max: u64) -> Self {
        let (used_by, omitted_of) = Default::default();
        Self { kind, bytes_max, used_bytes: 0, used_by, stepped: None, omitted: 0, omitted_of, reported: None }
    }

    /// Returns whether a line with fields of this size may be logged for the client.
    pub(super) fn admit(&mut self, client: &str, bytes: usize, now: Instant) -> bool {
        self.regain(now);
        let own = self.used_by.get(client).copied().unwrap_or(0);
        let bytes = (HEAD_BYTES + bytes) as u64;
        if self.used_bytes + own + bytes > self.bytes_max {
            self.omitted += 1;
            if self.omitted_of.len() < CLIENTS_MAX || self.omitted_of.contains_key(client) {
                *self.omitted_of.entry(client.to_owned()).or_default() += 1;
            }
            return false;
        }
        if self.used_by.len() >= CLIENTS_MAX {
            // This frees at least half of the entries, because at most half of the clients can exceed twice the mean.
            let mean = self.used_by.values().sum::<u64>() / CLIENTS_MAX as u64;
            self.used_by.retain(|_, used| *used > 2 * mean);
        }
        self.used_bytes += bytes;
        self.used_by.insert(client.to_owned(), own + bytes);
        true
    }

    /// Returns the fields of a line that reports how many lines were omitted. There is at most one report per refill
    /// interval, unless `is_last` is true.
    pub(super) fn take_report(&mut self, now: Instant, is_last: bool) -> Option<Value> {
        if self.omitted == 0 || !is_last && self.reported.is_some_and(|last| now - last < STEP) {
            return None;
        }
        self.reported = Some(now);
        let mut clients = Vec::from_iter(std::mem::take(&mut self.omitted_of));
        clients.sort_by_key(|(_, lines)| Reverse(*lines));
        let cut = |name: &str| readable(&name.as_bytes()[..name.len().min(NAME_BYTES_MAX)]);
        let clients = clients.iter().take(REPORTED_MAX).map(|(name, lines)| (cut(name), Value::from(*lines)));
        let lines = std::mem::take(&mut self.omitted);
        Some(
            json!({ "method": "Audit/Omitted", "kind": self.kind, "lines": lines, "clients": Map::from_iter(clients) }),
        )
    }

    fn regain(&mut self, now: Instant) {
        let stepped = self.stepped.get_or_insert(now);
        let steps = (now.saturating_duration_since(*stepped).as_secs() / STEP.as_secs()).min(STEPS_A_DAY);
        if steps > 0 {
            *stepped = now;
            for used in self.used_by.values_mut().chain([&mut self.used_bytes]) {
                *used -= *used / STEPS_A_DAY * steps;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: usize = 100 - HEAD_BYTES;

    #[test]
    fn a_flood_takes_half_of_the_share_and_is_reported() {
        let (mut share, now) = (Share::new("reads", 1_000_000), Instant::now());
        assert_eq!(share.take_report(now, true), None);
        assert_eq!((0..8000).filter(|_| share.admit("loud", LINE, now)).count(), 5000);
        assert!(share.admit("quiet", LINE, now));
        let report = json!({ "method": "Audit/Omitted", "kind": "reads", "lines": 3000, "clients": { "loud": 3000 } });
        assert_eq!(share.take_report(now, false), Some(report));
        assert!(!share.admit("loud", LINE, now));
        assert_eq!(share.take_report(now, false), None);
        assert_eq!(share.take_report(now + STEP, false).expect("it is time")["lines"], 1);
        assert!(share.admit("loud", LINE, now + STEP));
    }

    #[test]
    fn any_number_of_clients_get_the_share_once_and_then_once_a_day() {
        let (mut share, mut now, mut clients) = (Share::new("failures", 1_000_000), Instant::now(), 0..);
        let mut admit = |count, now| {
            clients.by_ref().take(count).filter(|client: &u32| share.admit(&client.to_string(), LINE, now)).count()
        };
        assert_eq!(admit(20_000, now), 10_000);
        let in_a_day: usize = (0..STEPS_A_DAY)
            .map(|_| {
                now += STEP;
                admit(20, now)
            })
            .sum();
        assert!((9900..=10_000).contains(&in_a_day), "{in_a_day}");
        assert!(share.used_by.len() <= CLIENTS_MAX && share.omitted_of.len() <= CLIENTS_MAX);
    }
}
