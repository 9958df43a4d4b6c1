//! Users, roles and permissions: the auth state, and checks that follow etcd's rules.
//!
//! The state machine owns and updates one [`Auth`]. An API server builds a copy from the auth updates in the tail (the
//! stream of changes), and checks reads against that copy. Both run the same checks, so a permission means the same
//! thing everywhere.
//!
//! Invariants: a user's roles are sorted and unique. As in etcd, `revision` increases whenever a user or a role changes
//! or auth is disabled. It never decreases.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;
use tailwater_api::authpb;
use tailwater_api::write::Caller;
use tailwater_model::AuthFacts;

mod permits;
mod redacted;
mod requests;

#[cfg(test)]
mod tests;

pub use permits::Right;
use permits::UserPermits;
pub use redacted::{Authenticated, RedactedSecret, Shown};
pub use requests::LeaseKeys;

/// The name of both the user that is allowed to enable auth and the role that has all permissions.
pub const ROOT: &str = "root";
/// The initial auth revision of a new store.
const FIRST_REVISION: u64 = 1;

/// Why auth rejects a request. The reasons match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// Required credentials are missing, or the user name is empty.
    #[error("user name is empty")]
    UserEmpty,
    /// There is no such user.
    #[error("user not found")]
    UserNotFound,
    /// A user with this name already exists.
    #[error("user exists")]
    UserExists,
    /// The role name is empty.
    #[error("role name is empty")]
    RoleEmpty,
    /// There is no such role.
    #[error("role not found")]
    RoleNotFound,
    /// A role with this name already exists.
    #[error("role exists")]
    RoleExists,
    /// Auth can't be enabled unless the root user exists.
    #[error("no root user")]
    NoRootUser,
    /// Auth can't be enabled unless the root user has the root role.
    #[error("root user without root role")]
    NoRootRole,
    /// The user lacks the required permission.
    #[error("permission denied")]
    PermissionDenied,
    /// The grant request contains no permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The role has no such permission.
    #[error("permission not granted")]
    PermissionNotGranted,
    /// The user does not have the role.
    #[error("role not granted")]
    RoleNotGranted,
    /// The change would break auth, such as revoking the root role from the root user, or granting a permission that
    /// covers no keys.
    #[error("invalid auth management")]
    InvalidManagement,
    /// Users or roles have changed since the caller's credentials were checked.
    #[error("old auth revision")]
    OldRevision,
    /// The password hash isn't valid base64.
    #[error("no password")]
    NoPasswordUser,
}

/// A user and their merged role permissions. Replaced whenever those roles change.
#[derive(Debug)]
pub(crate) struct User {
    pub(crate) stored: Arc<authpb::User>,
    /// `stored`, encoded as protobuf.
    encoded: Bytes,
    /// Computed on first use.
    permits: OnceLock<UserPermits>,
}

impl User {
    /// Returns a copy without the cached permissions, for a state whose roles have changed.
    fn without_permits(&self) -> Arc<Self> {
        Arc::new(Self { stored: self.stored.clone(), encoded: self.encoded.clone(), permits: OnceLock::new() })
    }
}

#[derive(Debug)]
struct Role {
    stored: authpb::Role,
    /// `stored`, encoded as protobuf.
    encoded: Bytes,
}

/// The auth state. Copies share users and roles.
#[derive(Clone, Debug)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    token_secret: Bytes,
    /// Whether the token secret and the password hashes have been redacted.
    is_redacted: bool,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<Role>>,
}

impl PartialEq for Auth {
    fn eq(&self, other: &Self) -> bool {
        self.to_facts() == other.to_facts()
    }
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: FIRST_REVISION,
            token_secret: Bytes::new(),
            is_redacted: false,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl Auth {
    /// Builds the state from an auth update in the tail. Users and roles that can't be decoded are skipped, so they
    /// grant nothing.
    #[must_use]
    pub fn from_facts(facts: &AuthFacts) -> Self {
        Self::default().followed_by(facts)
    }

    /// Returns the state after a newer auth update from the same tail. Unchanged users and roles are shared with
    /// `self`, so only the changed ones have to be decoded.
    #[must_use]
    pub fn followed_by(&self, facts: &AuthFacts) -> Self {
        let mut auth = Self {
            enabled: facts.enabled,
            revision: facts.revision.max(FIRST_REVISION),
            token_secret: facts.token_secret.clone(),
            is_redacted: facts.is_redacted,
            ..Self::default()
        };
        let known: HashMap<&Bytes, (&String, &Arc<Role>)> =
            self.roles.iter().map(|(name, role)| (&role.encoded, (name, role))).collect();
        let mut is_same = known.len() == facts.roles.len();
        for encoded in &facts.roles {
            if let Some((name, role)) = known.get(encoded) {
                auth.roles.insert((*name).clone(), Arc::clone(role));
                continue;
            }
            is_same = false;
            if let Ok(role) = authpb::Role::decode(encoded.clone()) {
                auth.insert_role(role);
            }
        }
        let known: HashMap<&Bytes, (&String, &Arc<User>)> =
            self.users.iter().map(|(name, user)| (&user.encoded, (name, user))).collect();
        for encoded in &facts.users {
            if let Some((name, user)) = known.get(encoded) {
                let user = if is_same { Arc::clone(user) } else { user.without_permits() };
                auth.users.insert((*name).clone(), user);
            } else if let Ok(user) = authpb::User::decode(encoded.clone()) {
                auth.insert_user(user);
            }
        }
        auth
    }

    /// Returns the state in the format used in the tail.
    #[must_use]
    pub fn to_facts(&self) -> AuthFacts {
        AuthFacts {
            enabled: self.enabled,
            revision: self.revision,
            users: self.users.values().map(|user| user.encoded.clone()).collect(),
            roles: self.roles.values().map(|role| role.encoded.clone()).collect(),
            token_secret: self.token_secret.clone(),
            is_redacted: self.is_redacted,
        }
    }

    /// Whether auth is on.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which versions the users and roles. It is 1 in a new store.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The secret used to sign and verify tokens. Empty if none has been set.
    #[must_use]
    pub fn token_secret(&self) -> &[u8] {
        &self.token_secret
    }

    /// Returns the stored user record, including the password hash.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&authpb::User> {
        self.users.get(name).map(|user| &*user.stored)
    }

    /// The names of all users, sorted.
    pub fn user_names(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    /// The names of all roles, sorted.
    pub fn role_names(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// Returns the permissions of a role. The root role has every permission.
    #[must_use]
    pub fn role_permissions(&self, name: &str) -> Option<Vec<authpb::Permission>> {
        let role = self.roles.get(name)?;
        if name != ROOT {
            return Some(role.stored.key_permission.clone());
        }
        let perm_type = authpb::permission::Type::Readwrite as i32;
        Some(vec![authpb::Permission { perm_type, key: Vec::new(), range_end: vec![0] }])
    }

    /// Whether a user has a role.
    #[must_use]
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| has_role(&user.stored, role))
    }

    /// Checks that the caller is authenticated.
    ///
    /// # Errors
    /// Fails with `UserEmpty` if auth is on and the caller has no credentials.
    pub fn check_known(&self, caller: &Caller) -> Result<(), AuthError> {
        if self.enabled && caller.auth_revision == 0 { Err(AuthError::UserEmpty) } else { Ok(()) }
    }

    /// Checks that the caller has the root role.
    ///
    /// # Errors
    /// Fails if auth is on and the caller is anonymous (`UserEmpty`), is unknown (`UserNotFound`) or lacks the root
    /// role (`PermissionDenied`).
    pub fn check_root(&self, caller: &Caller) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        let user = self.users.get(&caller.user).ok_or(AuthError::UserNotFound)?;
        if has_role(&user.stored, ROOT) { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Checks that the caller may read or write every key in a range, given as etcd's `key` and `range_end`. A user's
    /// permissions are the union of their roles' permissions.
    ///
    /// # Errors
    /// Fails if auth is on and the caller is anonymous (`UserEmpty`), was authenticated before the last auth change
    /// (`OldRevision`) or lacks the permission (`PermissionDenied`).
    pub fn check_range(&self, caller: &Caller, right: Right, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        if caller.auth_revision == 0 {
            return Err(AuthError::UserEmpty);
        }
        if caller.auth_revision < self.revision {
            return Err(AuthError::OldRevision);
        }
        let user = self.users.get(&caller.user).ok_or(AuthError::PermissionDenied)?;
        if has_role(&user.stored, ROOT) || self.permits(user).covers(right, key, range_end) {
            return Ok(());
        }
        Err(AuthError::PermissionDenied)
    }

    pub(crate) fn set_enabled(&mut self, enabled: bool) {
        self.enabled = enabled;
    }

    pub(crate) fn set_revision(&mut self, revision: u64) {
        self.revision = revision;
    }

    pub(crate) fn set_token_secret(&mut self, secret: Bytes) {
        self.token_secret = secret;
    }

    /// Returns the merged permissions of a user's roles.
    fn permits<'a>(&self, user: &'a User) -> &'a UserPermits {
        user.permits.get_or_init(|| {
            let roles = user.stored.roles.iter().filter_map(|role| self.roles.get(role));
            UserPermits::of(roles.flat_map(|role| &role.stored.key_permission))
        })
    }

    pub(crate) fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values().map(Arc::as_ref)
    }

    pub(crate) fn role(&self, name: &str) -> Option<&authpb::Role> {
        self.roles.get(name).map(|role| &role.stored)
    }

    /// Inserts a user. Skips names that aren't valid UTF-8, because no request can refer to them.
    pub(crate) fn insert_user(&mut self, mut user: authpb::User) {
        user.roles.sort();
        user.roles.dedup();
        if let Ok(name) = String::from_utf8(user.name.clone()) {
            let encoded = user.encode_to_vec().into();
            self.users.insert(name, Arc::new(User { stored: Arc::new(user), encoded, permits: OnceLock::new() }));
        }
    }

    pub(crate) fn insert_role(&mut self, role: authpb::Role) {
        if let Ok(name) = String::from_utf8(role.name.clone()) {
            self.forget_permits(&name);
            let encoded = role.encode_to_vec().into();
            self.roles.insert(name, Arc::new(Role { stored: role, encoded }));
        }
    }

    pub(crate) fn remove_user(&mut self, name: &str) {
        self.users.remove(name);
    }

    pub(crate) fn remove_role(&mut self, name: &str) {
        self.forget_permits(name);
        self.roles.remove(name);
    }

    /// Drops the cached permissions of every user that has this role.
    fn forget_permits(&mut self, role: &str) {
        for user in self.users.values_mut().filter(|user| has_role(&user.stored, role)) {
            *user = user.without_permits();
        }
    }
}

/// Whether a stored user has a role.
pub(crate) fn has_role(user: &authpb::User, role: &str) -> bool {
    user.roles.binary_search_by(|held| held.as_str().cmp(role)).is_ok()
}
