//! The Auth service. Reads wait until this process has caught up with the leader, and then use its copy of the auth
//! state. Changes go through the raft log, with passwords already hashed.

use std::sync::Arc;

use prost::Message;
use tailwater_api::write::command::Command;
use tailwater_api::{etcdserverpb as pb, write};
use tailwater_rpc::status::Fault;
use tailwater_state::{Answer, Shown};

use crate::auth::{Credentials, LOGINS_MAX, Tokens, choose_secret, new_secret};
use crate::methods::kv::mismatched;
use crate::server::ApiServer;

impl ApiServer {
    /// `Auth.AuthStatus`: available to any client, as in etcd 3.7.
    pub(crate) async fn auth_status(&self) -> Result<pb::AuthStatusResponse, Fault> {
        self.settle(false).await?;
        let view = self.auth();
        let enabled = view.rules.is_enabled();
        let auth_revision = view.rules.revision();
        Ok(pb::AuthStatusResponse { header: Some(self.current_header()), enabled, auth_revision })
    }

    /// `Auth.Authenticate`. Needs no raft entry: see `auth/simple.rs`.
    pub(crate) async fn authenticate(
        &self,
        by: &Credentials,
        request: pb::AuthenticateRequest,
    ) -> Result<pb::AuthenticateResponse, Fault> {
        self.settle(false).await?;
        let tokens = Arc::clone(&self.tokens());
        for _ in 0..LOGINS_MAX {
            let view = self.auth();
            if !view.rules.is_enabled() {
                return Err(Fault::AuthNotEnabled);
            }
            let user = view.rules.user(&request.name).ok_or(Fault::AuthFailed)?;
            if user.options.as_ref().is_some_and(|options| options.no_password) {
                return Err(Fault::NoPasswordUser);
            }
            if view.rules.is_redacted() || tokens.is_delegated() {
                return self.authenticate_elsewhere(&tokens, request).await;
            }
            let fits = self
                .passwords()
                .fits(by.origin.login_flow(&request.name), request.password.clone(), user.password.clone())
                .await?;
            if !self.auth().is_same(&view) {
                continue;
            }
            if !fits {
                return Err(self.wrong_password(&request));
            }
            if view.rules.token_secret().is_empty() && tokens.needs_secret() {
                let chosen = choose_secret(self.write_plane()).await?;
                self.reach(chosen).await?;
                continue;
            }
            let token = tokens.assign(&view.rules, &request.name)?;
            return Ok(pb::AuthenticateResponse { header: Some(self.current_header()), token });
        }
        Err(Fault::AuthOldRevision)
    }

    /// Forwards a login to a node that can verify the password.
    async fn authenticate_elsewhere(
        &self,
        tokens: &Tokens,
        request: pb::AuthenticateRequest,
    ) -> Result<pb::AuthenticateResponse, Fault> {
        let shown = Shown::Password { name: request.name.clone(), password: request.password.clone() };
        let authenticated = self.ask_elsewhere(tokens, shown).await?.ok_or_else(|| self.wrong_password(&request))?;
        let token = tokens.take_over(&self.auth().rules, authenticated)?;
        Ok(pb::AuthenticateResponse { header: Some(self.current_header()), token })
    }

    /// `Auth.AuthEnable`.
    pub(crate) async fn auth_enable(&self, credentials: &Credentials) -> Result<pb::AuthEnableResponse, Fault> {
        let command = Command::AuthEnable(write::AuthEnable { token_secret: new_secret() });
        let header = self.change_auth(credentials, 0, command).await?;
        Ok(pb::AuthEnableResponse { header })
    }

    /// `Auth.AuthDisable`.
    pub(crate) async fn auth_disable(
        &self,
        credentials: &Credentials,
        request: pb::AuthDisableRequest,
    ) -> Result<pb::AuthDisableResponse, Fault> {
        let header = self.change_auth(credentials, 0, Command::AuthDisable(request)).await?;
        Ok(pb::AuthDisableResponse { header })
    }

    /// `Auth.UserAdd`.
    pub(crate) async fn user_add(
        &self,
        credentials: &Credentials,
        mut request: pb::AuthUserAddRequest,
    ) -> Result<pb::AuthUserAddResponse, Fault> {
        let password = std::mem::take(&mut request.password);
        if !request.options.as_ref().is_some_and(|options| options.no_password) {
            request.hashed_password = self.passwords().hash(password).await?;
        }
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthUserAdd(request)).await?;
        Ok(pb::AuthUserAddResponse { header })
    }

    /// `Auth.UserGet`. Users may read their own entry, and root may read any.
    pub(crate) async fn user_get(
        &self,
        credentials: &Credentials,
        request: &pb::AuthUserGetRequest,
    ) -> Result<pb::AuthUserGetResponse, Fault> {
        self.settle(false).await?;
        let (_, view) = self
            .authorize_settled(credentials, |rules, caller| match rules.check_root(caller) {
                Err(_) if caller.user == request.name => Ok(()),
                checked => checked,
            })
            .await?;
        let roles = view.rules.user(&request.name).ok_or(Fault::UserNotFound)?.roles.clone();
        Ok(pb::AuthUserGetResponse { header: Some(self.current_header()), roles })
    }

    /// `Auth.UserList`.
    pub(crate) async fn user_list(&self, credentials: &Credentials) -> Result<pb::AuthUserListResponse, Fault> {
        self.settle(false).await?;
        let (_, view) = self.authorize_settled(credentials, tailwater_state::Auth::check_root).await?;
        let users = view.rules.user_names().cloned().collect();
        Ok(pb::AuthUserListResponse { header: Some(self.current_header()), users })
    }

    /// `Auth.UserDelete`.
    pub(crate) async fn user_delete(
        &self,
        credentials: &Credentials,
        request: pb::AuthUserDeleteRequest,
    ) -> Result<pb::AuthUserDeleteResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthUserDelete(request)).await?;
        Ok(pb::AuthUserDeleteResponse { header })
    }

    /// `Auth.UserChangePassword`. Also accepts a hash in place of a password, which is what newer clients send.
    pub(crate) async fn user_change_password(
        &self,
        credentials: &Credentials,
        mut request: pb::AuthUserChangePasswordRequest,
    ) -> Result<pb::AuthUserChangePasswordResponse, Fault> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.passwords().hash(password).await?;
        }
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthUserChangePassword(request)).await?;
        Ok(pb::AuthUserChangePasswordResponse { header })
    }

    /// `Auth.UserGrantRole`.
    pub(crate) async fn user_grant_role(
        &self,
        credentials: &Credentials,
        request: pb::AuthUserGrantRoleRequest,
    ) -> Result<pb::AuthUserGrantRoleResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthUserGrantRole(request)).await?;
        Ok(pb::AuthUserGrantRoleResponse { header })
    }

    /// `Auth.UserRevokeRole`.
    pub(crate) async fn user_revoke_role(
        &self,
        credentials: &Credentials,
        request: pb::AuthUserRevokeRoleRequest,
    ) -> Result<pb::AuthUserRevokeRoleResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthUserRevokeRole(request)).await?;
        Ok(pb::AuthUserRevokeRoleResponse { header })
    }

    /// `Auth.RoleAdd`.
    pub(crate) async fn role_add(
        &self,
        credentials: &Credentials,
        request: pb::AuthRoleAddRequest,
    ) -> Result<pb::AuthRoleAddResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthRoleAdd(request)).await?;
        Ok(pb::AuthRoleAddResponse { header })
    }

    /// `Auth.RoleGet`. Users may read their own roles, and root may read any.
    pub(crate) async fn role_get(
        &self,
        credentials: &Credentials,
        request: &pb::AuthRoleGetRequest,
    ) -> Result<pb::AuthRoleGetResponse, Fault> {
        self.settle(false).await?;
        let (_, view) = self
            .authorize_settled(credentials, |rules, caller| match rules.check_root(caller) {
                Err(_) if rules.has_role(&caller.user, &request.role) => Ok(()),
                checked => checked,
            })
            .await?;
        let perm = view.rules.role_permissions(&request.role).ok_or(Fault::RoleNotFound)?;
        Ok(pb::AuthRoleGetResponse { header: Some(self.current_header()), perm })
    }

    /// `Auth.RoleList`.
    pub(crate) async fn role_list(&self, credentials: &Credentials) -> Result<pb::AuthRoleListResponse, Fault> {
        self.settle(false).await?;
        let (_, view) = self.authorize_settled(credentials, tailwater_state::Auth::check_root).await?;
        let roles = view.rules.role_names().cloned().collect();
        Ok(pb::AuthRoleListResponse { header: Some(self.current_header()), roles })
    }

    /// `Auth.RoleDelete`.
    pub(crate) async fn role_delete(
        &self,
        credentials: &Credentials,
        request: pb::AuthRoleDeleteRequest,
    ) -> Result<pb::AuthRoleDeleteResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthRoleDelete(request)).await?;
        Ok(pb::AuthRoleDeleteResponse { header })
    }

    /// `Auth.RoleGrantPermission`.
    pub(crate) async fn role_grant_permission(
        &self,
        credentials: &Credentials,
        request: pb::AuthRoleGrantPermissionRequest,
    ) -> Result<pb::AuthRoleGrantPermissionResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthRoleGrantPermission(request)).await?;
        Ok(pb::AuthRoleGrantPermissionResponse { header })
    }

    /// `Auth.RoleRevokePermission`.
    pub(crate) async fn role_revoke_permission(
        &self,
        credentials: &Credentials,
        request: pb::AuthRoleRevokePermissionRequest,
    ) -> Result<pb::AuthRoleRevokePermissionResponse, Fault> {
        let bytes = request.encoded_len();
        let header = self.change_auth(credentials, bytes, Command::AuthRoleRevokePermission(request)).await?;
        Ok(pb::AuthRoleRevokePermissionResponse { header })
    }

    async fn change_auth(
        &self,
        credentials: &Credentials,
        request_bytes: usize,
        command: Command,
    ) -> Result<Option<pb::ResponseHeader>, Fault> {
        match self.run_command(credentials, request_bytes, command).await? {
            Answer::AuthChanged(revision) => {
                // Once the client has the response, this node must check its calls against the new auth state.
                self.settle(true).await?;
                Ok(self.complete(Some(pb::ResponseHeader { revision: revision.0, ..Default::default() })))
            }
            other => mismatched("change of auth", &other),
        }
    }

    fn wrong_password(&self, login: &pb::AuthenticateRequest) -> Fault {
        if self.passwords().is_news(&login.name, &login.password) {
            tracing::warn!(user = login.name, "invalid authentication was requested");
        }
        Fault::AuthFailed
    }
}
