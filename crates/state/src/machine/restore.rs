//! The part of a restore into a running cluster that ordinary writes can't do: the jump of the revision, and adding
//! users with their password hashes.
//!
//! Each cell gets the same command, and takes its own share: the home the users and roles, and any cell the quotas of
//! its keys.

use std::sync::Arc;

use prost::Message as _;
use tailwater_api::authpb;
use tailwater_api::errors::MOVE_UNDER_WAY;
use tailwater_api::tenants::{Jump, Quota, RestoreRequest, Settings};
use tailwater_api::write::Caller;
use tailwater_model::{Fact, Jumps, KeyRange, Revision, readable};

use super::{Machine, TENANTS_LEVEL, encode};
use crate::revision_clock::{MARGIN, REVISION_MAX};
use crate::{Answer, ApplyError, NAME_BYTES_MAX, ROOT};

impl Machine {
    /// The jumps that restores from other clusters have made.
    pub fn jumps(&self) -> Arc<Jumps> {
        self.jumps.clone()
    }

    /// Validates a restore without applying it.
    pub fn check_restore(&self, request: &RestoreRequest) -> Result<(), ApplyError> {
        let settings = request.settings.clone().unwrap_or_default();
        if let Some(table) = self.table() {
            if table.slot_of(self.cluster_id).is_none() {
                return Err(ApplyError::OtherCell);
            }
            let mut ranges = request.spans.iter().map(|span| KeyRange::from(span).to_etcd());
            let open = table.open_move().filter(|open| !open.is_decided());
            let is_moving = open.is_some_and(|open| ranges.any(|(key, range_end)| open.overlaps(&key, &range_end)));
            if is_moving && (request.foreign_revision != 0 || !settings.quotas.is_empty()) {
                return Err(refused(MOVE_UNDER_WAY.to_owned()));
            }
        }
        if request.foreign_revision != 0 {
            self.revision_after_jump(request.foreign_revision)?;
        }
        if self.is_home() {
            self.check_users(&settings)?;
        }
        self.new_quotas(&settings).map(drop)
    }

    pub(super) fn restore(&mut self, request: RestoreRequest) -> Result<Answer, ApplyError> {
        self.check_restore(&request)?;
        let settings = request.settings.unwrap_or_default();
        let quotas: Vec<Quota> = self.new_quotas(&settings)?;
        if request.foreign_revision != 0 {
            let since = self.revision_after_jump(request.foreign_revision)?;
            let before = std::mem::replace(&mut self.state.revision, since);
            Arc::make_mut(&mut self.jumps).add(Jump { before: before.0, since: since.0, spans: request.spans });
            self.store(encode::JUMPS.to_vec(), Some(encode::sealed(self.jumps.0.encode_to_vec())));
            self.output.facts.push(Fact::Jumps(self.jumps.clone()));
        }
        if self.is_home() {
            self.add_users(settings);
        }
        for quota in quotas {
            self.set_quota(quota);
        }
        Ok(Answer::Done)
    }

    /// Whether this is a write of a restore, which root has checked against the quotas as a whole.
    #[inline]
    pub(super) fn may_pass_quotas(&self, caller: &Caller) -> bool {
        caller.is_restoring && self.level >= TENANTS_LEVEL && self.auth.check_root(caller).is_ok()
    }

    fn revision_after_jump(&self, foreign_revision: i64) -> Result<Revision, ApplyError> {
        if self.mirror().involves_etcd() {
            return Err(refused(
                "the revision can't jump while this cluster mirrors an etcd or has one as its standby; finish that with \
                 `tailwater move`"
                    .to_owned(),
            ));
        }
        let too_high = || refused(format!("the revision can't jump above {foreign_revision}, which is too high"));
        let is_usual = |revision: &i64| (1..=REVISION_MAX.cast_signed()).contains(revision);
        let above = foreign_revision.checked_add_unsigned(MARGIN).filter(is_usual).ok_or_else(too_high)?;
        // Skip at least one revision, so that a watcher that has seen every event is still below the jump.
        let since = Revision(above).max(self.state.revision.next().next());
        // The other cells must be able to follow.
        if self.table().is_some() { self.checked(since).map_err(|_| too_high()) } else { Ok(since) }
    }

    fn check_users(&self, Settings { users, roles, .. }: &Settings) -> Result<(), ApplyError> {
        if !self.takes_writes() && users.len() + roles.len() > 0 {
            return Err(refused("a mirror has the users and roles of its etcd; add them there".to_owned()));
        }
        for role in roles {
            if self.auth.role(checked_name(&role.name)?).is_some_and(|own| own != role) {
                return Err(differs("role", &role.name, "`tailwater role delete`"));
            }
        }
        for user in users {
            if self.auth.user(checked_name(&user.name)?).is_some_and(|own| !self.is_same_user(own, user)) {
                return Err(differs("user", &user.name, "`tailwater user delete`"));
            }
        }
        Ok(())
    }

    /// Roles without rights don't count, because a file of some keys leaves them out.
    fn is_same_user(&self, own: &authpb::User, other: &authpb::User) -> bool {
        let has_rights =
            |role: &&String| *role == ROOT || self.auth.role(role).is_some_and(|role| !role.key_permission.is_empty());
        let needs_none = |user: &authpb::User| user.options.is_some_and(|options| options.no_password);
        own.password == other.password
            && needs_none(own) == needs_none(other)
            && own.roles.iter().filter(has_rights).eq(&other.roles)
    }

    fn add_users(&mut self, Settings { mut users, mut roles, .. }: Settings) {
        roles.retain(|role| self.auth.role(&String::from_utf8_lossy(&role.name)).is_none());
        users.retain(|user| self.auth.user(&String::from_utf8_lossy(&user.name)).is_none());
        if users.is_empty() && roles.is_empty() {
            return;
        }
        for role in roles {
            self.put_role(role);
        }
        for user in users {
            self.put_user(authpb::User { password_revision: self.password_revision(), ..user });
        }
        self.auth_changed();
    }
}

fn checked_name(name: &[u8]) -> Result<&str, ApplyError> {
    let text = str::from_utf8(name).ok().filter(|text| (1..=NAME_BYTES_MAX).contains(&text.len()) && *text != ROOT);
    text.ok_or_else(|| refused("a user or role to restore is called root, or has no valid name".to_owned()))
}

/// The error for something that the cluster has already, but not as in the backup.
pub(super) fn differs(kind: &str, name: &[u8], removal: &str) -> ApplyError {
    refused(format!(
        "the {kind} \"{}\" exists here, and differs from that of the backup; remove it with {removal}, or restore only \
         the keys",
        readable(name)
    ))
}

fn refused(reason: String) -> ApplyError {
    ApplyError::TableRefused(reason)
}
