//! Adds users to a cluster, and enables auth.

use tailwater_api::authpb::Permission;
use tailwater_api::etcdserverpb as pb;

use crate::connection::Connection;

pub(super) const ROOT: &str = "root:password";
/// The role of all other users.
pub(super) const ROLE: &str = "agent";

/// Adds root and `users`, each of which is NAME:PASSWORD and gets `permissions`. Then enables auth.
pub(super) async fn enable_auth(
    connection: Connection,
    users: Vec<String>,
    permissions: Vec<Permission>,
) -> anyhow::Result<()> {
    let mut auth = pb::auth_client::AuthClient::new(connection);
    auth.role_add(pb::AuthRoleAddRequest { name: ROLE.into() }).await?;
    for permission in permissions {
        let request = pb::AuthRoleGrantPermissionRequest { name: ROLE.into(), perm: Some(permission) };
        auth.role_grant_permission(request).await?;
    }
    for (user, role) in users.into_iter().map(|user| (user, ROLE)).chain([(ROOT.to_owned(), "root")]) {
        let (name, password) = user.split_once(':').expect("each user has a password");
        auth.user_add(pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() })
            .await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: role.into() }).await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}
