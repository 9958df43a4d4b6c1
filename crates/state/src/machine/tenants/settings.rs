//! The users, roles and quotas that belong to some keys, and go with them into a file, a cluster or another cell.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_api::authpb;
use tailwater_api::tenants::{Quota, QuotaStatus, Settings, quotas_request::Change};
use tailwater_model::{CellTable, KeyRange, Scope, Slot, readable};

use super::{ANY_USER, QUOTAS_MAX};
use crate::machine::Machine;
use crate::machine::restore::differs;
use crate::{ApplyError, ROOT};

/// Returns the part of `all` that belongs to the keys of `scope`, and says nothing about any others.
///
/// A user or role belongs to them if it has a right inside the scope and none outside. A user's roles without any
/// rights are left out.
#[must_use]
pub fn settings_within(scope: &Scope, all: Settings) -> Settings {
    let Settings { mut users, mut roles, mut quotas } = all;
    let is_inside = |right: &authpb::Permission| {
        scope.covers(&KeyRange::from_etcd(right.key.clone().into(), right.range_end.clone().into()))
    };
    let mut outside = BTreeSet::from([ROOT.as_bytes().to_vec()]);
    outside
        .extend(roles.iter().filter(|role| !role.key_permission.iter().all(is_inside)).map(|role| role.name.clone()));
    roles.retain(|role| !role.key_permission.is_empty() && !outside.contains(&role.name));
    let inside: BTreeSet<_> = roles.iter().map(|role| &role.name[..]).collect();
    users.retain_mut(|user| {
        let reaches_outside = user.roles.iter().any(|role| outside.contains(role.as_bytes()));
        user.roles.retain(|role| inside.contains(role.as_bytes()));
        user.password_revision = 0;
        !reaches_outside && !user.roles.is_empty() && user.name != ROOT.as_bytes()
    });
    quotas.retain(|quota| match &*quota.user {
        "" => scope.covers(&KeyRange::prefixed(quota.prefix.clone())),
        ANY_USER => false,
        name => users.iter().any(|user| user.name == name.as_bytes()),
    });
    Settings { users, roles, quotas }
}

impl Machine {
    /// Returns this cell's share of [`settings_within`].
    pub fn settings(&self, scope: &Scope) -> Settings {
        let mut all =
            Settings { quotas: self.quotas().into_iter().filter_map(|it| it.quota).collect(), ..Settings::default() };
        if self.is_home() {
            all.users = self.auth.users().map(|user| authpb::User::clone(&user.stored)).collect();
            all.roles = self.auth.role_names().filter_map(|name| self.auth.role(name).cloned()).collect();
        }
        settings_within(scope, all)
    }

    /// Returns the quotas that may refuse a write to the keys of `scope`.
    pub fn quotas_over(&self, scope: &Scope) -> Vec<QuotaStatus> {
        let meets = |quota: &Quota| !quota.prefix.is_empty() && scope.meets(&KeyRange::prefixed(quota.prefix.clone()));
        let mut quotas = self.quotas();
        quotas.retain(|status| self.takes_writes() && status.quota.as_ref().is_some_and(meets));
        quotas
    }

    /// Returns the quotas that would move to another cell with `range`.
    ///
    /// # Errors
    /// Fails if a quota covers keys both inside and outside of it.
    pub fn quotas_moving_with(&self, range: &KeyRange) -> Result<Vec<Quota>, ApplyError> {
        let scope = Scope::new(std::slice::from_ref(range));
        let mut quotas = Vec::new();
        for (prefix, it) in &self.tenants.prefixes {
            let keys = KeyRange::prefixed(prefix.clone());
            if scope.covers(&keys) {
                quotas.push(Quota { prefix: prefix.clone(), limits: Some(it.limits), ..Quota::default() });
            } else if scope.meets(&keys) {
                return Err(ApplyError::TableRefused(format!(
                    "the quota of \"{}\" would cover keys of two cells; move all of that prefix, or remove the quota with \
                     `tailwater quota remove`",
                    readable(prefix)
                )));
            }
        }
        Ok(quotas)
    }

    /// Sets the quotas of a range that is moving here. They must hold from the switch on, so they count all keys at once.
    pub(in crate::machine) fn take_quotas(&mut self, quotas: Vec<Quota>) {
        for quota in quotas {
            let prefix = quota.prefix.clone();
            self.set_quota(quota);
            while self.tenants.unfinished.contains(&prefix) {
                self.count_step();
            }
        }
    }

    /// Removes the quotas of keys that `table` gives to other cells. They have moved away, or failed to move here.
    pub(in crate::machine) fn drop_foreign_quotas(&mut self, table: &CellTable, own: Slot) {
        let foreign: Vec<Bytes> = self.foreign_quotas(table, own).cloned().collect();
        for prefix in foreign {
            self.remove_quota(&Quota { prefix, ..Quota::default() });
        }
    }

    /// Returns the prefixes of this cell's quotas that `table` doesn't give wholly to the cell `own`.
    pub(in crate::machine) fn foreign_quotas(&self, table: &CellTable, own: Slot) -> impl Iterator<Item = &Bytes> {
        self.tenants.prefixes.keys().filter(move |prefix| table.owners_of_quota(prefix).sole() != Some(own))
    }

    /// Returns the quotas in `settings` that this cell must add.
    ///
    /// # Errors
    /// Fails if one exists with other limits, or can't be set.
    pub(in crate::machine) fn new_quotas(&self, settings: &Settings) -> Result<Vec<Quota>, ApplyError> {
        let mut new = Vec::new();
        for quota in &settings.quotas {
            if self.table().is_some_and(|table| table.owners_of_quota(&quota.prefix).sole().is_none()) {
                return Err(ApplyError::TableRefused(format!(
                    "the quota of \"{}\" would cover keys of several cells; move that prefix to one cell, or restore only \
                     the keys",
                    readable(&quota.prefix)
                )));
            }
            match self.tenants.limits_of(quota) {
                _ if !self.is_own_quota(&quota.prefix) => {}
                Some(limits) if Some(limits) == quota.limits => {}
                Some(_) => {
                    let name = [&quota.prefix, quota.user.as_bytes()].concat();
                    return Err(differs("quota of", &name, "`tailwater quota remove`"));
                }
                None => {
                    self.check_quota_with(&Change::Set(quota.clone()), &settings.users)?;
                    new.push(Quota { limits: Some(self.tenants.merged(quota)), ..quota.clone() });
                }
            }
        }
        new.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        let overlap = |pair: &[Quota]| !pair[0].prefix.is_empty() && pair[1].prefix.starts_with(&pair[0].prefix);
        if new.windows(2).any(overlap) || self.tenants.len() + new.len() > QUOTAS_MAX {
            let reason = format!("the quotas to restore overlap, or the cell would have more than {QUOTAS_MAX}");
            return Err(ApplyError::TableRefused(reason));
        }
        Ok(new)
    }

    /// Whether this cell enforces the quota of `prefix`, which is empty for a user's.
    pub(super) fn is_own_quota(&self, prefix: &Bytes) -> bool {
        let Some(table) = self.table() else { return true };
        table.slot_of(self.cluster_id).is_none_or(|own| table.owners_of_quota(prefix).sole() == Some(own))
    }
}
