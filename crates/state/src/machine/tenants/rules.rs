//! Decides whether a quota allows a command. Members must agree on this, so any change here requires a new format
//! level.

use super::Prefix;
use super::effect::Effect;

/// A *renewal* is a command that could be renewing a Kubernetes leader-election Lease: it adds no key, and stays within
/// these two size limits.
const RENEWAL_HISTORY_BYTES: u64 = 2048;
const RENEWAL_GROWTH_BYTES: u64 = 64;
/// Renewals may exceed each limit by 10% plus these amounts. The history reserve is enough to keep renewing one
/// Kubernetes lease for 3 hours.
const RESERVE_BYTES: u64 = 4096;
const RESERVE_HISTORY_BYTES: u64 = 4 << 20;
/// An *announcement* is a command with which a Kubernetes API server could be saying that it runs: it adds one small key
/// with a short lease. From `TENANTS_LEVEL` on, it has the reserves of a renewal, and this many keys beyond their limit.
/// A user may also hold this many short leases, whatever their limit on leases.
pub(super) const RESERVE_ANNOUNCEMENTS: u64 = 16;
/// The leases of Kubernetes events last an hour, and must not fill that reserve.
const SHORT_TTL_SECONDS: i64 = 60;
/// Below `CEILINGS_LEVEL`, a command whose values are at most this large is exempt from the history limit, and may
/// always add a few bytes.
const SMALL_VALUE_BYTES: usize = 4096;

impl Prefix {
    /// Whether the quota allows `effect`. While a new quota is still counting its keys, only those counted so far are
    /// considered, so it never refuses a command too early.
    pub(super) fn allows(&self, effect: &Effect) -> bool {
        let (keys, bytes) = effect.growth();
        let is_small = effect.history_bytes <= RENEWAL_HISTORY_BYTES;
        let is_renewal = keys == 0 && bytes <= RENEWAL_GROWTH_BYTES && is_small;
        let is_announcement = keys == 1 && !effect.adds_lasting_key && is_small;
        let has_reserve = is_renewal || is_announcement;
        let keys_max = self.limits.keys.map(|limit| {
            let reserve = if is_announcement { RESERVE_ANNOUNCEMENTS + self.excess_keys().unwrap_or(0) } else { 0 };
            limit.saturating_add(reserve)
        });
        let bytes_max = self.limits.bytes.map(|limit| match (keys, has_reserve) {
            (_, true) => for_renewals(limit).saturating_add(self.excess_bytes()),
            (0, false) => for_updates(limit),
            (_, false) => limit,
        });
        let history_max = self
            .limits
            .history_bytes
            .map(|limit| if has_reserve { limit.saturating_add(limit / 10 + RESERVE_HISTORY_BYTES) } else { limit });
        fits(self.keys, keys, keys_max)
            && fits(self.bytes, bytes, bytes_max)
            && fits(self.history_bytes, effect.history_bytes, history_max)
    }

    /// The rule used at format levels 7 and 8.
    pub(super) fn allows_without_ceilings(&self, effect: &Effect) -> bool {
        let (keys, bytes) = effect.growth();
        let has_large_value = effect.value_bytes_max > SMALL_VALUE_BYTES;
        let bytes_max = self.limits.bytes.map(|limit| if keys == 0 { for_updates(limit) } else { limit });
        self.counting.counted_through.is_some()
            || keys == 0 && bytes <= RENEWAL_GROWTH_BYTES && !has_large_value
            || fits(self.keys, keys, self.limits.keys)
                && fits(self.bytes, bytes, bytes_max)
                && (!has_large_value || fits(self.history_bytes, effect.added.1, self.limits.history_bytes))
    }

    /// Returns how far to raise the byte ceiling for renewals. This is only needed if the prefix was already over that
    /// ceiling when the limit was set. The size of a Kubernetes Lease varies by a few bytes, so renewing it needs some
    /// headroom even then.
    ///
    /// An allowed command never exceeds the raised ceiling, so it can lower this amount but never increase it.
    pub(super) fn excess_bytes(&self) -> u64 {
        let Some(limit) = self.limits.bytes else { return 0 };
        let stored = self.counting.excess_bytes;
        let now = self.bytes.saturating_sub(for_updates(limit));
        if self.bytes > for_renewals(limit).saturating_add(stored) { now } else { now.min(stored) }
    }

    /// Returns by how many keys the prefix was over their limit when that was set, or any lower number since. `None`
    /// without such a limit, and until all keys are counted.
    pub(super) fn excess_keys(&self) -> Option<u64> {
        let now = self.keys.saturating_sub(self.limits.keys.filter(|_| self.counting.counted_through.is_none())?);
        Some(self.counting.excess_keys.map_or(now, |stored| stored.min(now)))
    }
}

pub(super) fn is_short(ttl_seconds: i64) -> bool {
    ttl_seconds <= SHORT_TTL_SECONDS
}

/// Returns the ceiling for updates. They may exceed the byte limit by 10%, because Kubernetes must update many objects
/// before it can delete them.
fn for_updates(limit: u64) -> u64 {
    limit.saturating_add(limit / 10)
}

fn for_renewals(limit: u64) -> u64 {
    for_updates(limit).saturating_add(limit / 10 + RESERVE_BYTES)
}

fn fits(used: u64, more: u64, limit: Option<u64>) -> bool {
    more == 0 || limit.is_none_or(|limit| used + more <= limit)
}
