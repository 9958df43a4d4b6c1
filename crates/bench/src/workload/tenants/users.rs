//! Gives each tenant a user and a role of the same name, which may only use the tenant's prefix.

use anyhow::{Context, ensure};
use tailwater_api::authpb::{Permission, permission};
use tailwater_api::etcdserverpb::{self as pb, auth_client::AuthClient};

use crate::connection::Connection;
use crate::load::{answered, prefix_end};

/// The users and roles of one run.
pub(super) struct Users {
    /// The start of their names. No other user or role has it.
    pub(super) stem: String,
    password: String,
    auth: AuthClient<Connection>,
}

impl Users {
    /// Chooses the names, and changes nothing yet. Returns `None` if auth is off.
    ///
    /// # Errors
    /// Fails if auth is on and the caller lacks the role root, or if the names are in use.
    pub(super) async fn plan(channel: Connection, run: &str) -> anyhow::Result<Option<Self>> {
        const NEEDS_ROOT: &str = "can't read the users; with auth on, this workload needs root's credentials";
        let mut auth = AuthClient::new(channel);
        if !answered(auth.auth_status(pb::AuthStatusRequest {})).await.context(NEEDS_ROOT)?.into_inner().enabled {
            return Ok(None);
        }
        let stem = format!("bench-{run}-");
        let names = names(&mut auth, &stem).await.context(NEEDS_ROOT)?;
        ensure!(names.iter().all(Vec::is_empty), "users or roles {stem}* already exist; run the command again");
        Ok(Some(Self { stem, password: format!("{:032x}", rand::random::<u128>()), auth }))
    }

    fn name(&self, tenant: usize) -> String {
        format!("{}{tenant:05}", self.stem)
    }

    /// Returns NAME:PASSWORD.
    pub(super) fn login(&self, tenant: usize) -> String {
        format!("{}:{}", self.name(tenant), self.password)
    }

    pub(super) async fn add(&self, tenant: usize, prefix: &str) -> anyhow::Result<()> {
        let (mut auth, name) = (self.auth.clone(), self.name(tenant));
        let perm = Some(Permission {
            perm_type: permission::Type::Readwrite.into(),
            key: prefix.into(),
            range_end: prefix_end(prefix.as_bytes()).into(),
        });
        let user = pb::AuthUserAddRequest { name: name.clone(), password: self.password.clone(), ..Default::default() };
        let added = answered(async {
            auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await?;
            auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm }).await?;
            auth.user_add(user).await?;
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() }).await
        });
        added.await.map(drop).with_context(|| format!("adding the user and role {name}"))
    }

    /// Deletes the users and roles that the store lists, which includes any whose creation got no response.
    pub(super) async fn remove(&self, channel: Connection) -> anyhow::Result<()> {
        let mut auth = AuthClient::new(channel);
        let [users, roles] = names(&mut auth, &self.stem).await?;
        for name in users {
            answered(auth.user_delete(pb::AuthUserDeleteRequest { name })).await?;
        }
        for role in roles {
            answered(auth.role_delete(pb::AuthRoleDeleteRequest { role })).await?;
        }
        Ok(())
    }
}

/// Returns the users, and then the roles, whose names start with `stem`.
async fn names(auth: &mut AuthClient<Connection>, stem: &str) -> anyhow::Result<[Vec<String>; 2]> {
    let users = answered(auth.user_list(pb::AuthUserListRequest {})).await?.into_inner().users;
    let roles = answered(auth.role_list(pb::AuthRoleListRequest {})).await?.into_inner().roles;
    Ok([users, roles].map(|names| names.into_iter().filter(|name| name.starts_with(stem)).collect()))
}
