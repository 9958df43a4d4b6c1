//! Per-prefix and per-user quotas: setting the limits and tracking usage.
//!
//! Counters aren't stored. They are derived from the keys, the leases and a quota's `Counting` row, and are recomputed
//! on load. A new quota counts one batch of the existing keys per raft entry, and is fully enforced once it has counted
//! them all.
//!
//! Invariant: quota prefixes never overlap.

mod effect;
mod enforce;
mod rules;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::authpb;
use tailwater_api::tenants::{
    Amounts, Counting, Quota, QuotaStatus, QuotasRequest, WatchLimits, quotas_request::Change,
};
use tailwater_eventlog::KeyIndex;
use tailwater_model::{CellTable, KeyRange, Revision, Slot, readable};

pub use self::settings::settings_within;
use super::level::{CEILINGS_LEVEL, TENANTS_LEVEL};
use super::{Machine, encode};
use crate::{Answer, ApplyError};

/// Members must agree on these four constants, so changing one requires a new format level.
const KEYS_PER_ENTRY: usize = 4096;
const QUOTAS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 1024;
/// Bytes that a put adds to the history on top of its key and value. The storage quota uses the same number.
const PUT_EXTRA_BYTES: u64 = 48;
/// The wildcard name that matches every user without an individual limit, except root.
pub const ANY_USER: &str = "*";

#[derive(Debug, Default)]
pub(super) struct Tenants {
    prefixes: BTreeMap<Bytes, Prefix>,
    /// The prefixes that have keys left to count.
    unfinished: BTreeSet<Bytes>,
    /// Each user's limits and number of rejected requests.
    users: BTreeMap<String, (Amounts, u64)>,
    /// The number of leases per owner.
    leases: BTreeMap<String, u64>,
    /// The same for [short](rules::is_short) leases.
    short_leases: BTreeMap<String, u64>,
    /// The highest format level at which a quota was set, or 0 if that was below [`TENANTS_LEVEL`].
    pub(super) level: u32,
    /// Whether the command that is being applied passes the quotas of prefixes.
    pub(super) is_restoring: bool,
}

#[derive(Debug, Default)]
struct Prefix {
    limits: Amounts,
    /// See [`Quota::format_level`].
    format_level: u32,
    counting: Counting,
    bytes: u64,
    keys: u64,
    /// Only counted while the prefix has a history limit.
    history_bytes: u64,
    /// Not part of the replicated state.
    refusals: u64,
}

impl Tenants {
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> usize {
        self.prefixes.len() + self.users.len()
    }

    pub(super) fn load(&mut self, quota: Quota) {
        let limits = quota.limits.unwrap_or_default();
        self.level = self.level.max(quota.format_level);
        if quota.prefix.is_empty() {
            self.users.entry(quota.user).or_default().0 = limits
        } else {
            let prefix = self.prefixes.entry(Bytes::copy_from_slice(&quota.prefix)).or_default();
            prefix.limits = limits;
            prefix.format_level = quota.format_level;
        }
    }

    pub(super) fn load_counting(&mut self, prefix: &[u8], counting: Counting) {
        self.prefixes.entry(Bytes::copy_from_slice(prefix)).or_default().counting = counting;
    }

    /// Updates the owner's lease count when a lease is granted (1) or ends (-1).
    pub(super) fn count_lease(&mut self, owner: &str, ttl: i64, change: i64) {
        let short_leases = rules::is_short(ttl).then_some(&mut self.short_leases);
        for counts in short_leases.into_iter().chain([&mut self.leases]) {
            let count = counts.remove(owner).unwrap_or(0).saturating_add_signed(change);
            if count > 0 && !owner.is_empty() {
                counts.insert(owner.to_owned(), count);
            }
        }
    }

    /// Returns the prefix of the quota that covers `key`.
    fn prefix_of(&self, key: &[u8]) -> Option<&Bytes> {
        let (prefix, _) = self.prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        key.starts_with(prefix).then_some(prefix)
    }

    fn limits_of(&self, quota: &Quota) -> Option<Amounts> {
        let of_prefix = self.prefixes.get(&quota.prefix).map(|prefix| prefix.limits);
        of_prefix.or_else(|| Some(self.users.get(&quota.user)?.0))
    }

    /// Returns the limits after a change.
    fn merged(&self, change: &Quota) -> Amounts {
        let old = self.limits_of(change).unwrap_or_default();
        let new = change.limits.unwrap_or_default();
        let [bytes, keys, history_bytes, leases, watches] =
            std::array::from_fn(|at| new.named()[at].1.or(old.named()[at].1).filter(|limit| *limit > 0));
        Amounts { bytes, keys, history_bytes, leases, watches }
    }
}

impl Prefix {
    fn has_counted(&self, key: &[u8]) -> bool {
        self.counting.counted_through.as_ref().is_none_or(|last| key <= last)
    }

    fn add_key(&mut self, bytes: usize) {
        self.keys += 1;
        self.bytes += bytes as u64;
    }

    fn count_from_start(&mut self, index: &KeyIndex, range: &KeyRange, compacted: Revision, put_extra_bytes: u64) {
        index.each_live(range, None, |key, bytes| {
            self.has_counted(&key).then(|| self.add_key(key.len() + bytes)).is_some()
        });
        if self.limits.history_bytes.is_some() {
            let since = compacted.max(Revision(self.counting.history_since));
            let written = index.bytes_put(range, since) + put_extra_bytes * index.count_puts(range, since);
            self.history_bytes = written.saturating_sub(self.counting.restored_bytes);
        }
    }

    fn restart_history(&mut self, revision: Revision) {
        self.history_bytes = 0;
        self.counting.history_since = revision.0;
        self.counting.restored_bytes = 0;
    }
}

impl Machine {
    /// Returns the quotas and their usage. User quotas apply only in the home cell.
    pub fn quotas(&self) -> Vec<QuotaStatus> {
        let Tenants { prefixes, users, leases, .. } = &self.tenants;
        let of_prefixes =
            prefixes.iter().filter(|(prefix, _)| self.is_own_quota(prefix)).map(|(prefix, it)| QuotaStatus {
                quota: Some(Quota {
                    prefix: prefix.clone(),
                    limits: Some(it.limits),
                    format_level: it.format_level,
                    ..Quota::default()
                }),
                used: Some(Amounts {
                    bytes: Some(it.bytes),
                    keys: Some(it.keys),
                    history_bytes: it.limits.history_bytes.and(Some(it.history_bytes)),
                    ..Amounts::default()
                }),
                is_counting: it.counting.counted_through.is_some(),
                refusals: it.refusals,
            });
        let of_users = users.iter().filter(|_| self.is_home()).map(|(user, &(limits, refusals))| {
            let others = leases.iter().filter(|(owner, _)| self.lease_quota_of(owner) == Some(ANY_USER));
            let used = if user == ANY_USER { others.map(|(_, count)| count).max() } else { leases.get(user) };
            QuotaStatus {
                quota: Some(Quota { user: user.clone(), limits: Some(limits), ..Quota::default() }),
                used: Some(Amounts { leases: Some(*used.unwrap_or(&0)), ..Amounts::default() }),
                is_counting: false,
                refusals,
            }
        });
        of_prefixes.chain(of_users).collect()
    }

    /// Whether a new quota needs more raft entries to count its keys.
    pub fn is_counting(&self) -> bool {
        !self.tenants.unfinished.is_empty()
    }

    /// Returns the limits that the serving nodes enforce.
    pub fn watch_limits(&self) -> WatchLimits {
        let users = self.tenants.users.iter();
        WatchLimits { watches: users.filter_map(|(user, (limits, _))| Some((user.clone(), limits.watches?))).collect() }
    }

    /// Validates a quota change without applying it.
    pub fn check_quota(&self, change: &Change) -> Result<(), ApplyError> {
        self.check_quota_with(change, &[])
    }

    /// Like [`Machine::check_quota`], for a command that also adds the users `added`.
    fn check_quota_with(&self, change: &Change, added: &[authpb::User]) -> Result<(), ApplyError> {
        let (Change::Set(quota) | Change::Remove(quota)) = change;
        let Quota { prefix, user, .. } = quota;
        let tenants = &self.tenants;
        let refused = |reason: String| Err(ApplyError::TableRefused(reason));
        if prefix.is_empty() == user.is_empty() || prefix.len() + user.len() > NAME_BYTES_MAX {
            return refused(format!(
                "a quota must specify either a prefix or a user, 1 to {NAME_BYTES_MAX} bytes long"
            ));
        }
        let name = readable(&[prefix, user.as_bytes()].concat());
        let is_new = tenants.limits_of(quota).is_none();
        let given = tenants.merged(quota).named().map(|(_, limit)| limit.is_some());
        let longer = tenants.prefixes.range(prefix.clone()..).next().filter(|(it, _)| it.starts_with(prefix));
        let overlap = tenants.prefix_of(prefix).or(longer.map(|(it, _)| it)).filter(|_| is_new && user.is_empty());
        match (change, overlap) {
            (Change::Remove(_), _) if is_new => refused(format!("\"{name}\" has no quota; see `tailwater quota list`")),
            (Change::Remove(_), _) => Ok(()),
            _ if !given.contains(&true) => {
                refused("a quota needs at least one limit; to remove a quota, use `tailwater quota remove`".into())
            }
            _ if given[if user.is_empty() { 3..5 } else { 0..3 }].contains(&true) => refused(
                "limits on bytes, keys and history require a prefix; limits on leases and watches require a user"
                    .into(),
            ),
            (_, Some(other)) => {
                refused(format!("\"{name}\" overlaps the quota of \"{}\"; remove that one first", readable(other)))
            }
            _ if is_new && tenants.len() >= QUOTAS_MAX => {
                refused(format!("too many quotas: a cell can have at most {QUOTAS_MAX}"))
            }
            _ if added.iter().any(|added| added.name == user.as_bytes()) => Ok(()),
            _ if prefix.is_empty() && user != ANY_USER && self.auth.user(user).is_none() => {
                refused(format!("there is no user \"{name}\"; see `tailwater user list`"))
            }
            _ => Ok(()),
        }
    }

    /// Rejects a table of cells that would move keys covered by one of this cell's quotas to another cell.
    pub(super) fn check_quotas_stay(&self, table: &CellTable, own: Slot) -> Result<(), ApplyError> {
        let lost = self.foreign_quotas(table, own).next();
        lost.map_or(Ok(()), |prefix| Err(ApplyError::TableRefused(quota_in_the_way(prefix))))
    }

    pub(super) fn change_quota(&mut self, request: QuotasRequest) -> Result<Answer, ApplyError> {
        request.change.iter().try_for_each(|change| self.check_quota(change))?;
        match request.change {
            Some(Change::Set(quota)) => self.set_quota(Quota { limits: Some(self.tenants.merged(&quota)), ..quota }),
            Some(Change::Remove(quota)) => self.remove_quota(&quota),
            None => {}
        }
        Ok(Answer::Done)
    }

    fn remove_quota(&mut self, quota: &Quota) {
        self.tenants.users.remove(&quota.user);
        self.tenants.prefixes.remove(&quota.prefix);
        self.tenants.unfinished.remove(&quota.prefix);
        self.store(encode::quota(quota).0, None);
        self.store_counting(&quota.prefix);
    }

    pub(super) fn set_quota(&mut self, mut quota: Quota) {
        quota.format_level = if self.level >= TENANTS_LEVEL { TENANTS_LEVEL } else { 0 };
        let before = self.tenants.limits_of(&quota);
        let (key, row) = encode::quota(&quota);
        self.store(key, Some(row));
        self.tenants.load(quota.clone());
        let Some(prefix) = self.tenants.prefixes.get_mut(&quota.prefix) else { return };
        if before.is_none() {
            prefix.counting.counted_through = Some(Bytes::new());
            self.tenants.unfinished.insert(quota.prefix.clone());
        }
        // Restart the history counter if the limit is new or lower. The old count may be above the new ceiling, which
        // would block renewals.
        let is_lowered = |old| self.level >= CEILINGS_LEVEL && prefix.limits.history_bytes.is_some_and(|new| new < old);
        if before.and_then(|limits| limits.history_bytes).is_none_or(is_lowered) {
            prefix.restart_history(self.state.revision);
        }
        if before.and_then(|limits| limits.keys) != prefix.limits.keys {
            prefix.counting.excess_keys = None;
        }
        self.store_counting(&quota.prefix);
    }

    /// Counts the next batch of keys for a new quota. Only live keys are visited, because members drop deleted keys at
    /// different times.
    pub(super) fn count_step(&mut self) {
        let Some(name) = self.tenants.unfinished.first().cloned() else { return };
        let prefix = self.tenants.prefixes.get_mut(&name).expect("a removed quota isn't unfinished");
        let after = prefix.counting.counted_through.take().filter(|last| !last.is_empty());
        let mut left = KEYS_PER_ENTRY;
        let is_finished = self.index.each_live(&KeyRange::prefixed(name.clone()), after.as_deref(), |key, bytes| {
            prefix.add_key(key.len() + bytes);
            left -= 1;
            prefix.counting.counted_through = (left == 0).then(|| key.into());
            left > 0
        });
        if is_finished {
            self.tenants.unfinished.remove(&name);
        }
        self.store_counting(&name);
    }

    /// Recomputes the usage counters. Call this once all rows are loaded.
    pub(super) fn count_tenants(&mut self) {
        for lease in self.leases.values() {
            self.tenants.count_lease(&lease.owner, lease.ttl, 1);
        }
        let extra_bytes = self.put_extra_bytes();
        for (name, prefix) in &mut self.tenants.prefixes {
            prefix.count_from_start(&self.index, &KeyRange::prefixed(name.clone()), self.state.compacted, extra_bytes);
            self.tenants.unfinished.extend(prefix.counting.counted_through.is_some().then(|| name.clone()));
        }
    }

    fn put_extra_bytes(&self) -> u64 {
        if self.level >= CEILINGS_LEVEL { PUT_EXTRA_BYTES } else { 0 }
    }

    /// Resets each history counter whose starting revision is now compacted. The uncompacted history therefore only
    /// contains writes counted since the last reset, and writes counted between the last two resets.
    pub(super) fn restart_history(&mut self) {
        self.restart_history_up_to(self.state.compacted);
    }

    /// Resets each history counter that started at or below this revision.
    pub(super) fn restart_history_up_to(&mut self, began: Revision) {
        let limited =
            self.tenants.prefixes.iter_mut().filter(|(_, prefix)| {
                prefix.limits.history_bytes.is_some() && prefix.counting.history_since <= began.0
            });
        let names = limited.map(|(name, prefix)| {
            prefix.restart_history(self.state.revision);
            name.clone()
        });
        for name in &names.collect::<Vec<_>>() {
            self.store_counting(name);
        }
    }

    fn store_counting(&mut self, prefix: &[u8]) {
        let row = self.tenants.prefixes.get(prefix).map(|it| encode::sealed(it.counting.encode_to_vec()));
        self.store([encode::COUNTING, prefix].concat(), row);
    }
}

/// Returns what a put adds to the count of a limit on history.
#[must_use]
pub fn history_bytes_of_put(key_bytes: usize, value_bytes: usize) -> u64 {
    (key_bytes + value_bytes) as u64 + PUT_EXTRA_BYTES
}

/// Returns the error message for a cell that can't be added because this prefix has a quota.
pub fn quota_in_the_way(prefix: &[u8]) -> String {
    let remedy = "remove it with `tailwater quota remove`, and set it again once that cell has the keys";
    format!("the quota of \"{}\" would cover keys of another cell; {remedy}", readable(prefix))
}
