//! Counts what each client does on this node, for `tailwater top`. Of a busy client's small calls, it only takes samples.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;
use tailwater_api::tenants::{Activity, NodeActivity};
use tailwater_model::KeyRange;
use tailwater_model::activity::{CLIENTS_MAX, Ranking};
use tailwater_model::fair::Flow;
use tailwater_model::usage::segment_end;
use tailwater_rpc::methods::Method;

use super::names::row;
use super::{AuditLevel, CallRecord, report_of};
use crate::auth::Credentials;

/// The number of prefixes, and of keys, in a report.
const REPORTED_ROWS: usize = 16;
/// The number of counters for clients' small calls. Clients that share one restart it, and so are sampled more often.
const COUNTERS: usize = 4096;
/// Only this many bytes at the end of a token tell its client from others.
const TOKEN_BYTES: usize = 12;
/// Kubernetes API servers agree through this key on which of them compacts.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

pub(super) struct Counts {
    /// The high half of each says whose small calls it counts, and in which period. The low half is their number.
    small_calls: Box<[AtomicU64]>,
    period: AtomicU32,
    has_denied_compaction: AtomicBool,
    /// One ranking each for clients, prefixes and keys.
    rankings: Mutex<[Ranking; 3]>,
}

impl Default for Counts {
    fn default() -> Self {
        Self {
            small_calls: (0..COUNTERS).map(|_| AtomicU64::new(0)).collect(),
            period: AtomicU32::new(0),
            has_denied_compaction: AtomicBool::new(false),
            rankings: Mutex::default(),
        }
    }
}

impl Counts {
    /// Returns the sampling weight of a client's next small call, which may be 0.
    #[inline]
    pub(super) fn sample(&self, by: &Credentials) -> u64 {
        let name = match &by.token {
            Some(token) => &token.as_bytes()[token.len().saturating_sub(TOKEN_BYTES)..],
            None => by.common_name().unwrap_or_default().as_bytes(),
        };
        let client = Flow::new(name, by.origin.folded_ip()).0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let owner = client ^ u64::from(self.period.load(Ordering::Relaxed));
        let counter = &self.small_calls[(client >> 16) as usize % COUNTERS];
        let counted = counter.fetch_add(1, Ordering::Relaxed);
        if counted >> 32 != owner {
            counter.store(owner << 32 | 1, Ordering::Relaxed);
            return 1;
        }
        // A weight is at most a sixteenth of the calls before it. It is prime, so that the samples don't fall into step
        // with a client's loop.
        let number = counted & u64::from(u32::MAX);
        let weight = match number {
            ..128 => 1,
            128..2048 => 7,
            _ => 127,
        };
        if number.is_multiple_of(weight) { weight } else { 0 }
    }

    /// Counts this call with a weight of `calls`, along with the bytes sent in response.
    pub(super) fn add(&self, call: &CallRecord, calls: u64, bytes_out: u64) {
        let range = call.keys.first();
        let is_compaction =
            call.method == Method::Compact.path() || range.is_some_and(|it| it.start() == COMPACTION_KEY);
        if is_compaction && call.is_denied() {
            self.has_denied_compaction.store(true, Ordering::Relaxed);
        }
        let times = |is: bool| calls * u64::from(is);
        let is_one_key = matches!(range, Some(KeyRange::Key(_)));
        let counted = |row: Activity| Activity {
            calls,
            writes: times(call.level == Some(AuditLevel::Writes)),
            lists: times(call.is_list()),
            logins: times(call.is_login()),
            refused: times(call.is_refused()),
            bytes_in: calls * call.request_bytes,
            bytes_out,
            ..row
        };
        let [clients, prefixes, keys] = &mut *self.rankings.lock();
        // A failed login is attributed to the user name that was tried.
        let tried = call.fields.first().filter(|_| call.is_login() && call.fault.is_some());
        clients.add(counted(row(tried.map_or(call.client(), |(_, name)| name).as_bytes(), Some(call.remote.ip()))));
        let Some(key) = range.map(KeyRange::start) else { return };
        let end = (0..2).fold(0, |end, _| segment_end(key, end).unwrap_or(end));
        if end > 0 {
            prefixes.add(counted(row(&key[..end], None)));
        }
        if is_one_key {
            keys.add(counted(row(key, None)));
        }
    }

    /// Returns the counts, combined with the clients' current usage in `now`, and resets them.
    pub(super) fn take(&self, node_id: u64, now: Vec<Activity>) -> NodeActivity {
        self.period.fetch_add(1, Ordering::Relaxed);
        let mut rankings = std::mem::take(&mut *self.rankings.lock());
        for row in now {
            rankings[0].add(row);
        }
        let [clients, prefixes, keys] = rankings;
        NodeActivity {
            prefixes: prefixes.busiest(REPORTED_ROWS),
            keys: keys.busiest(REPORTED_ROWS),
            has_denied_compaction: self.has_denied_compaction.swap(false, Ordering::Relaxed),
            ..report_of(node_id, clients.busiest(CLIENTS_MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_the_watchers_of_a_thousand_users() {
        let watching = |user: u32| Activity { watches: 1, ..row(&user.to_be_bytes(), None) };
        let report = Counts::default().take(1, (0..1000).map(watching).collect());
        assert_eq!(report.clients.iter().map(|row| row.watches).sum::<u64>(), 1000);
    }

    #[test]
    fn each_of_a_thousand_clients_gets_its_true_count_beside_a_busy_one() {
        let counts = Counts::default();
        let client = |name: String| Credentials { common_name: Some(name.into()), ..Credentials::default() };
        let (busy, quiet): (_, Vec<_>) =
            (client("busy".into()), (0..1000).map(|it| client(format!("t{it}"))).collect());
        let (mut of_busy, mut of_quiet) = (0, vec![0; 1000]);
        for _ in 0..4 {
            for (client, count) in quiet.iter().zip(&mut of_quiet) {
                *count += counts.sample(client);
                of_busy += (0..50).map(|_| counts.sample(&busy)).sum::<u64>();
            }
        }
        assert!(of_quiet.iter().all(|count| *count == 4));
        assert!(of_busy.abs_diff(200_000) < 2000, "{of_busy}");
    }
}
