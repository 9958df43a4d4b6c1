//! Checks commands against quotas, and updates the usage counters. If there are no quotas, each entry point costs a
//! single comparison.

use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::Caller;
use tailwater_model::Revision;

use super::rules::{RESERVE_ANNOUNCEMENTS, is_short};
use super::{ANY_USER, Prefix};
use crate::ApplyError;
use crate::machine::level::CEILINGS_LEVEL;
use crate::machine::{Machine, QUOTAS_LEVEL, TENANTS_LEVEL};

impl Machine {
    #[inline]
    pub(in crate::machine) fn has_prefix_quotas(&self) -> bool {
        !self.tenants.prefixes.is_empty()
    }

    /// Checks the net effect of a command's puts and deletes, before any of them is applied.
    pub(in crate::machine) fn check_growth(&mut self, operations: &[&Request]) -> Result<(), ApplyError> {
        if self.tenants.is_restoring {
            return Ok(());
        }
        let has_ceilings = self.level >= CEILINGS_LEVEL;
        let allows = if has_ceilings { Prefix::allows } else { Prefix::allows_without_ceilings };
        let has_reserve =
            |lease| self.level >= TENANTS_LEVEL && self.leases.get(&lease).is_some_and(|it| is_short(it.ttl));
        let effects = self.tenants.effects(&self.index, operations, has_reserve);
        for (name, effect) in &effects {
            if let Some(prefix) = self.tenants.prefixes.get_mut(name).filter(|prefix| !allows(prefix, effect)) {
                prefix.refusals += 1;
                return Err(ApplyError::NoSpace);
            }
        }
        if has_ceilings {
            for name in effects.keys() {
                self.store_excess(name);
            }
        }
        Ok(())
    }

    fn store_excess(&mut self, name: &[u8]) {
        let prefix = self.tenants.prefixes.get_mut(name).expect("the quota was just checked");
        let excess = (prefix.excess_bytes(), prefix.excess_keys().filter(|_| self.level >= TENANTS_LEVEL));
        if (prefix.counting.excess_bytes, prefix.counting.excess_keys) != excess {
            (prefix.counting.excess_bytes, prefix.counting.excess_keys) = excess;
            self.store_counting(name);
        }
    }

    /// Counts a put, or a delete (`None`). Call this before the index is updated.
    pub(in crate::machine) fn count_change(&mut self, key: &[u8], value_bytes: Option<usize>, at: Revision) {
        let Some(name) = self.tenants.prefix_of(key).cloned() else { return };
        let extra_bytes = self.put_extra_bytes();
        let prefix = self.tenants.prefixes.get_mut(&name).expect("just found");
        if prefix.has_counted(key) {
            if let Some(bytes) = value_bytes {
                prefix.add_key(key.len() + bytes);
            }
            if let Some(bytes) = self.index.value_bytes(key) {
                prefix.keys -= 1;
                prefix.bytes -= (key.len() + bytes) as u64;
            }
        }
        let Some(bytes) = value_bytes.filter(|_| at.0 > prefix.counting.history_since) else { return };
        let written = (key.len() + bytes) as u64 + extra_bytes;
        if self.tenants.is_restoring {
            prefix.counting.restored_bytes += written;
            prefix.counting.excess_keys = None;
            self.store_counting(&name);
        } else {
            prefix.history_bytes += written;
        }
    }

    /// Counts a new lease against its user's quota. Returns the owner's name, which is empty if auth is disabled or the
    /// format level doesn't support quotas.
    pub(in crate::machine) fn charge_lease(
        &mut self,
        caller: Option<&Caller>,
        ttl: i64,
    ) -> Result<Box<str>, ApplyError> {
        let Some(Caller { user, .. }) = caller.filter(|_| self.level >= QUOTAS_LEVEL && self.auth.is_enabled()) else {
            return Ok(Box::default());
        };
        let has_reserve = self.level >= TENANTS_LEVEL
            && is_short(ttl)
            && self.tenants.short_leases.get(user) < Some(&RESERVE_ANNOUNCEMENTS);
        if let Some((limits, refusals)) = self.lease_quota_of(user).and_then(|name| self.tenants.users.get_mut(name))
            && limits.leases.is_some_and(|limit| self.tenants.leases.get(user) >= Some(&limit))
            && !has_reserve
        {
            *refusals += 1;
            return Err(ApplyError::NoSpace);
        }
        self.tenants.count_lease(user, ttl, 1);
        Ok(user.as_str().into())
    }

    /// Returns the name of the quota that would limit a user's leases.
    pub(super) fn lease_quota_of<'a>(&self, user: &'a str) -> Option<&'a str> {
        if self.tenants.users.get(user).is_some_and(|(limits, _)| limits.leases.is_some()) {
            return Some(user);
        }
        let caller = Caller { user: user.to_owned(), ..Caller::default() };
        self.auth.check_root(&caller).is_err().then_some(ANY_USER)
    }
}
