//! Finds the busiest clients, prefixes or keys in bounded memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::tenants::Activity;

/// How often a node reports its clients' activity to the leader.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The number of clients that are counted in full. A thousand tenants with two API servers each have 4,000 rows, because
/// connections are counted by address.
pub const CLIENTS_MAX: usize = 4096;
/// When a ranking reaches this many rows, it keeps only the busiest half.
const ROWS_MAX: usize = 2 * CLIENTS_MAX;

/// Activity totals by name and address.
#[derive(Debug, Default)]
pub struct Ranking(BTreeMap<(Bytes, String), Activity>);

impl Ranking {
    /// Adds the counters in `more` to the matching row.
    pub fn add(&mut self, more: Activity) {
        if self.0.len() >= ROWS_MAX {
            for kept in std::mem::take(self).busiest(ROWS_MAX / 2) {
                self.add(kept);
            }
        }
        let row = self.0.entry((more.name, more.address)).or_default();
        row.calls += more.calls;
        row.writes += more.writes;
        row.lists += more.lists;
        row.logins += more.logins;
        row.refused += more.refused;
        row.bytes_in += more.bytes_in;
        row.bytes_out += more.bytes_out;
        row.watches += more.watches;
        row.connections += more.connections;
        row.unread_bytes += more.unread_bytes;
    }

    /// Returns up to `count` rows, busiest first.
    #[must_use]
    pub fn busiest(self, count: usize) -> Vec<Activity> {
        let mut rows: Vec<_> =
            self.0.into_iter().map(|((name, address), row)| Activity { name, address, ..row }).collect();
        rows.retain(|row| load(row) > 0);
        rows.sort_by_key(|row| Reverse(load(row)));
        rows.truncate(count);
        rows
    }
}

impl FromIterator<Activity> for Ranking {
    fn from_iter<I: IntoIterator<Item = Activity>>(rows: I) -> Self {
        let mut ranking = Self::default();
        for row in rows {
            ranking.add(row);
        }
        ranking
    }
}

/// Estimates a row's cost, expressed in bytes sent. Writes cost extra because they are replicated and stored. Logins
/// cost extra because they hash a password.
fn load(row: &Activity) -> u64 {
    let kib = 8 * row.calls + 24 * row.writes + 1024 * row.logins + 16 * row.watches + 64 * row.connections;
    1024 * kib + row.bytes_out + 8 * (row.bytes_in + row.unread_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_stands_out_among_100_000() {
        let mut ranking = Ranking::default();
        for client in 0..100_000 {
            let address = if client % 100 == 0 { "busy".into() } else { client.to_string() };
            ranking.add(Activity { address, calls: 1, ..Activity::default() });
            assert!(ranking.0.len() <= ROWS_MAX);
        }
        assert_eq!(ranking.busiest(1), [Activity { address: "busy".into(), calls: 1000, ..Activity::default() }]);
    }
}
