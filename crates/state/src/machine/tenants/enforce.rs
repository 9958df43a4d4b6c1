//! Checks commands against quotas, and counts their changes. Without quotas, each entry point costs one comparison.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::Caller;
use tailwater_model::{KeyRange, Revision};

use super::{ANY_USER, Prefix};
use crate::ApplyError;
use crate::machine::{Machine, QUOTAS_LEVEL};

/// An update of a value up to this size may always add `SMALL_GROWTH_BYTES`, so that a full tenant keeps its leader leases.
const SMALL_VALUE_BYTES: usize = 4096;
const SMALL_GROWTH_BYTES: u64 = 64;

/// What a command does to the keys of one quota.
#[derive(Default)]
struct Effect {
    /// Keys and bytes.
    removed: (u64, u64),
    added: (u64, u64),
    has_large_value: bool,
}

impl Prefix {
    fn allows(&self, Effect { removed, added, has_large_value }: &Effect) -> bool {
        let (keys, bytes) = (added.0.saturating_sub(removed.0), added.1.saturating_sub(removed.1));
        let fits =
            |used: u64, more: u64, limit: Option<u64>| more == 0 || limit.is_none_or(|limit| used + more <= limit);
        // Kubernetes updates many objects before it deletes them.
        let bytes_max = self.limits.bytes.map(|limit| limit.saturating_add(if keys == 0 { limit / 10 } else { 0 }));
        self.counting.counted_through.is_some()
            || keys == 0 && bytes <= SMALL_GROWTH_BYTES && !has_large_value
            || fits(self.keys, keys, self.limits.keys)
                && fits(self.bytes, bytes, bytes_max)
                && (!has_large_value || fits(self.history_bytes, added.1, self.limits.history_bytes))
    }
}

impl Machine {
    #[inline]
    pub(in crate::machine) fn has_prefix_quotas(&self) -> bool {
        !self.tenants.prefixes.is_empty()
    }

    /// Checks the net effect of a command's puts and deletes, before any of them is made.
    pub(in crate::machine) fn check_growth(&mut self, operations: &[&Request]) -> Result<(), ApplyError> {
        // The length of each key's value afterwards.
        let mut after = BTreeMap::<Bytes, Option<usize>>::new();
        for operation in operations {
            match operation {
                Request::RequestPut(put) => {
                    let kept = self.index.value_bytes(&put.key).filter(|_| put.ignore_value);
                    after.insert(put.key.clone(), kept.or(Some(put.value.len())));
                }
                Request::RequestDeleteRange(delete) => {
                    let range = KeyRange::from_etcd(delete.key.clone(), delete.range_end.clone());
                    after.extend(self.index.range(&range, self.state.revision, 0).into_iter().map(|it| (it.key, None)));
                }
                Request::RequestRange(_) | Request::RequestTxn(_) => {}
            }
        }
        let mut effects = BTreeMap::<Bytes, Effect>::new();
        for (key, after) in after {
            let Some(prefix) = self.tenants.prefix_of(&key) else { continue };
            let effect = effects.entry(prefix.clone()).or_default();
            for (sum, value) in [(&mut effect.removed, self.index.value_bytes(&key)), (&mut effect.added, after)] {
                *sum = value.map_or(*sum, |bytes| (sum.0 + 1, sum.1 + (key.len() + bytes) as u64));
            }
            effect.has_large_value |= after > Some(SMALL_VALUE_BYTES);
        }
        for (name, effect) in effects {
            if let Some(prefix) = self.tenants.prefixes.get_mut(&name).filter(|prefix| !prefix.allows(&effect)) {
                prefix.refusals += 1;
                return Err(ApplyError::NoSpace);
            }
        }
        Ok(())
    }

    /// Counts a put, or a delete (`None`). Call it before the index gets the change.
    pub(in crate::machine) fn count_change(&mut self, key: &[u8], value_bytes: Option<usize>, at: Revision) {
        let Some(name) = self.tenants.prefix_of(key).cloned() else { return };
        let prefix = self.tenants.prefixes.get_mut(&name).expect("just found");
        if let Some(bytes) = value_bytes.filter(|_| at.0 > prefix.counting.history_since) {
            prefix.history_bytes += (key.len() + bytes) as u64;
        }
        if prefix.has_counted(key) {
            value_bytes.into_iter().for_each(|bytes| prefix.add_key(key.len() + bytes));
            if let Some(bytes) = self.index.value_bytes(key) {
                prefix.keys -= 1;
                prefix.bytes -= (key.len() + bytes) as u64;
            }
        }
    }

    /// Counts a new lease against its user's quota. Returns its owner, who is empty without auth and below the level of quotas.
    pub(in crate::machine) fn charge_lease(&mut self, caller: Option<&Caller>) -> Result<Box<str>, ApplyError> {
        let Some(Caller { user, .. }) = caller.filter(|_| self.level >= QUOTAS_LEVEL && self.auth.is_enabled()) else {
            return Ok(Box::default());
        };
        if let Some((limits, refusals)) = self.lease_quota_of(user).and_then(|name| self.tenants.users.get_mut(name))
            && limits.leases.is_some_and(|limit| self.tenants.leases.get(user) >= Some(&limit))
        {
            *refusals += 1;
            return Err(ApplyError::NoSpace);
        }
        self.tenants.count_lease(user, 1);
        Ok(user.as_str().into())
    }

    /// Returns the name of the quota that would limit a user's leases.
    pub(super) fn lease_quota_of<'a>(&self, user: &'a str) -> Option<&'a str> {
        if self.tenants.users.get(user).is_some_and(|(limits, _)| limits.leases.is_some()) {
            return Some(user);
        }
        let caller = Caller { user: user.to_owned(), auth_revision: self.auth.revision() };
        self.auth.check_root(&caller).is_err().then_some(ANY_USER)
    }
}
