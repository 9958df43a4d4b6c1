//! Checks permissions before a write is sent to the source, and forwards user and role changes.

use std::cell::RefCell;
use std::collections::BTreeSet;

use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::{LeaseId, Revision};
use tailwater_plane::ProposeError;
use tailwater_state::{Answer, Applied, ApplyError, Auth, ROOT, Right};
use tonic::Code;

use crate::etcd::revision_of;
use crate::mirror::Shared;
use crate::plane::Tried;
use crate::source::session::Session;
use crate::{CallError, Etcd, Trouble};

/// The maximum password length that bcrypt accepts, in bytes.
const PASSWORD_BYTES_MAX: usize = 72;
const OWN_USER: &str =
    "this mirror needs that user with the root role; first switch the mirror to a different --follow-etcd-user";

impl Shared {
    /// Checks a client's command against the source's current permissions.
    pub(crate) async fn authorize(&self, session: &Session, caller: Option<&Caller>, command: &Command) -> Tried<()> {
        // Auth may have just been enabled on the source.
        self.auth.until_current().await;
        let Some(caller) = caller.filter(|_| self.consensus.mirror_auth().is_enabled()) else { return Ok(Some(())) };
        let Some(revision) = self.auth.next(session).await else { return Ok(None) };
        for lease in check(&self.consensus.mirror_auth(), caller, command)? {
            // Access to a lease depends on its keys, so the cell must have all of them.
            self.reach(session, revision).await?;
            self.consensus.check_lease(caller.clone(), Right::Write, Some(lease)).await?;
        }
        Ok(Some(()))
    }

    /// Sends a user or role change to the source, and responds once the cell has applied it.
    pub(crate) async fn pass_on_auth(&self, session: &Session, command: &Command) -> Tried<Applied> {
        if let Err(trouble) = self.check_followable(&session.etcd, command).await {
            let code = Code::FailedPrecondition as i32;
            let text = format!("tailwater: {trouble}");
            return Err(ProposeError::Mirror { code, text });
        }
        let revision = match send(&session.etcd, command).await {
            Ok(revision) => revision,
            Err(error) => return self.judge(session, error),
        };
        // The fence doesn't block auth changes, so the source may have applied this one too late for a move to include
        // it. Acknowledge it only after a confirmation.
        self.auth.next(session).await.ok_or(ProposeError::Timeout)?;
        let position = self.reach(session, revision).await?;
        Ok(Some(Applied { position, answer: Answer::AuthChanged(Revision(revision)) }))
    }

    /// Fails if `command` is certain to leave the cell unable to follow the source.
    async fn check_followable(&self, etcd: &Etcd, command: &Command) -> Result<(), Trouble> {
        match command {
            Command::AuthEnable(_) if etcd.is_anonymous() => Err(Trouble::Unsuitable(
                "the mirror would be unable to log in to etcd once authentication is enabled; first restart the \
                 mirror's members with --follow-etcd-password-file"
                    .into(),
            )),
            Command::AuthUserDelete(user) if etcd.is_own_user(&user.name) => Err(Trouble::Unsuitable(OWN_USER.into())),
            Command::AuthUserRevokeRole(user) if etcd.is_own_user(&user.name) && user.role == ROOT => {
                Err(Trouble::Unsuitable(OWN_USER.into()))
            }
            Command::AuthEnable(_) => self.prepare_for_auth(etcd, true).await,
            _ => self.reach_auth_level().await,
        }
    }
}

/// Checks all permissions except those on keys attached to leases. Returns the leases whose keys the caller must be
/// allowed to write.
fn check(auth: &Auth, caller: &Caller, command: &Command) -> Result<BTreeSet<LeaseId>, ApplyError> {
    let leases = RefCell::new(BTreeSet::new());
    auth.check_command(caller, command, &|lease| {
        leases.borrow_mut().extend((lease != LeaseId(0)).then_some(lease));
        None
    })?;
    Ok(leases.into_inner())
}

/// Returns the source's revision.
async fn send(etcd: &Etcd, command: &Command) -> Result<i64, CallError> {
    macro_rules! send {
        ($method:literal, $request:expr) => {
            call(etcd, concat!("/etcdserverpb.Auth/", $method), $request).await
        };
    }
    match command {
        Command::AuthEnable(_) => send!("AuthEnable", &pb::AuthEnableRequest {}),
        Command::AuthDisable(request) => send!("AuthDisable", request),
        Command::AuthUserAdd(request) if request.options.is_some_and(|options| options.no_password) => {
            send!("UserAdd", request)
        }
        // We only have the password hash, and etcd accepts a hash only when changing a password. So create the user
        // with part of the hash as a temporary password, then change it. The temporary password can't be guessed,
        // because it contains the random salt.
        Command::AuthUserAdd(request) => {
            let name = request.name.clone();
            let hashed_password = request.hashed_password.clone();
            let password = hashed_password.chars().take(PASSWORD_BYTES_MAX).collect();
            send!("UserAdd", &pb::AuthUserAddRequest { password, ..request.clone() })?;
            let change = pb::AuthUserChangePasswordRequest { name, hashed_password, password: String::new() };
            send!("UserChangePassword", &change).map_err(|error| CallError::Unanswered(error.to_string()))
        }
        Command::AuthUserDelete(request) => send!("UserDelete", request),
        Command::AuthUserChangePassword(request) => send!("UserChangePassword", request),
        Command::AuthUserGrantRole(request) => send!("UserGrantRole", request),
        Command::AuthUserRevokeRole(request) => send!("UserRevokeRole", request),
        Command::AuthRoleAdd(request) => send!("RoleAdd", request),
        Command::AuthRoleDelete(request) => send!("RoleDelete", request),
        Command::AuthRoleGrantPermission(request) => send!("RoleGrantPermission", request),
        Command::AuthRoleRevokePermission(request) => send!("RoleRevokePermission", request),
        _ => unreachable!("the command is of the kind Auth"),
    }
}

async fn call(etcd: &Etcd, path: &'static str, request: &impl Message) -> Result<i64, CallError> {
    // Each of these responses has only a header.
    Ok(revision_of(etcd.call::<pb::AuthEnableResponse>(path, request).await?.header))
}
