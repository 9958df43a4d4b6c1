//! Checks that both sides have the same users, passwords and roles, which a move or an undo requires.

use prost::Message as _;
use tailwater_api::authpb;
use tailwater_model::AuthFacts;
use tailwater_state::Auth;

use crate::mirror::Shared;
use crate::source::session::Session;
use crate::{CallError, Etcd, Trouble};

impl Shared {
    /// Brings the cell's users and roles up to date before a move.
    pub(crate) async fn match_users_for_move(&self, session: &Session) -> Result<(), Trouble> {
        // A restored source can have different users at the same auth revision, so comparing auth revisions is not
        // enough.
        if !self.has_users_of(&session.etcd).await? {
            self.replace_users(session, session.etcd.auth().await?.enabled).await?;
        }
        Ok(())
    }

    /// Checks that the cell can follow the standby without changing anyone's permissions.
    pub(crate) async fn check_users_for_undo(&self, standby: &Etcd) -> Result<(), Trouble> {
        if !self.has_users_of(standby).await? {
            return Err(Trouble::Unsuitable(format!(
                "{} doesn't have the same users, passwords and roles as this cluster; restore the standby from a new \
                 snapshot",
                standby.url
            )));
        }
        self.prepare_for_auth(standby, self.consensus.mirror_auth().is_enabled()).await
    }

    /// Checks again, while writes are paused, that users and roles haven't changed. This takes only one call.
    pub(crate) async fn check_users_unchanged(&self, etcd: &Etcd) -> Result<(), Trouble> {
        if self.is_at_auth(&etcd.auth().await?) {
            Ok(())
        } else {
            Err(CallError::Unsent("users or roles have changed since the move was planned".into()).into())
        }
    }

    async fn has_users_of(&self, etcd: &Etcd) -> Result<bool, Trouble> {
        let is_same_revision = self.is_at_auth(&etcd.auth().await?);
        let own = self.consensus.mirror_auth();
        // Auth revision 1 means that no user or role has ever existed, so there is nothing to compare.
        if !is_same_revision || own.revision() == 1 {
            return Ok(is_same_revision);
        }
        let theirs = self.download_users(etcd).await?;
        let theirs = Auth::from_facts(&AuthFacts {
            users: theirs.users.iter().map(|user| user.encode_to_vec().into()).collect(),
            roles: theirs.roles.iter().map(|role| role.encode_to_vec().into()).collect(),
            ..AuthFacts::default()
        });
        Ok(users(&own).eq(users(&theirs)) && own.to_facts().roles == theirs.to_facts().roles)
    }
}

/// Returns the users with `password_revision` cleared, because etcd has no such field.
fn users(auth: &Auth) -> impl Iterator<Item = authpb::User> {
    let users = auth.user_names().filter_map(|name| auth.user(name));
    users.map(|user| authpb::User { password_revision: 0, ..user.clone() })
}
