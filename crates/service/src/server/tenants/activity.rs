//! Counts what each client does on this node, for `tailwater top`. A busy node only samples its small calls.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tailwater_api::tenants::{Activity, NodeActivity};
use tailwater_model::KeyRange;
use tailwater_model::activity::Ranking;
use tailwater_model::usage::segment_end;

use super::names::row;
use super::{AuditLevel, CallRecord};

/// In each reporting period, this many small calls are counted exactly. After that, one call in every `SAMPLE` is
/// counted. `SAMPLE` is prime, so that sampling doesn't synchronize with a client's request loop.
const EXACT_CALLS: u64 = 100;
const SAMPLE: u64 = 127;
/// Number of rows in each of a report's rankings.
const REPORTED_ROWS: usize = 16;
/// Besides the ranked clients, a report includes up to this many clients that have watchers. Although they are quiet on
/// this node, they may be busy on another node or close to their watcher limit, so their watchers still need to be
/// counted.
const WATCHING_ROWS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Counts {
    small_calls: AtomicU64,
    /// One ranking each for clients, prefixes and keys.
    rankings: Mutex<[Ranking; 3]>,
}

impl Counts {
    /// Returns the sampling weight of the next small call, which may be 0.
    #[inline]
    pub(super) fn sample(&self) -> u64 {
        match self.small_calls.fetch_add(1, Ordering::Relaxed) {
            ..EXACT_CALLS => 1,
            number if number.is_multiple_of(SAMPLE) => SAMPLE,
            _ => 0,
        }
    }

    /// Counts this call with a weight of `calls`, along with the bytes sent in response.
    pub(super) fn add(&self, call: &CallRecord, calls: u64, bytes_out: u64) {
        let range = call.keys.first();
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
    pub(super) fn take(&self, node_id: u64, mut now: Vec<Activity>) -> NodeActivity {
        self.small_calls.store(0, Ordering::Relaxed);
        let mut rankings = std::mem::take(&mut *self.rankings.lock());
        for row in &now {
            rankings[0].add(row.clone());
        }
        let [mut clients, prefixes, keys] = rankings.map(|ranking| ranking.busiest(REPORTED_ROWS));
        now.retain(|row| row.watches > 0 && !clients.iter().any(|it| it.name == row.name && it.address == row.address));
        now.sort_by_key(|row| Reverse(row.watches));
        clients.extend(now.into_iter().take(WATCHING_ROWS_MAX));
        NodeActivity { node_id, clients, prefixes, keys }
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
}
