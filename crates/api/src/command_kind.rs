//! Classifies commands by what they change. Permission checks, mirrors and cells all rely on this.

use crate::write::command::Command;

/// What a command changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommandKind {
    /// Keys, history or leases, at a client's request.
    Data,
    /// Alarms.
    Alarm,
    /// Users, roles, or whether auth is enabled.
    Auth,
    /// The membership, at a client's request.
    Membership,
    /// Something that only the cluster itself may propose.
    Internal,
}

impl Command {
    /// Returns what this command changes.
    #[inline]
    #[must_use]
    pub fn kind(&self) -> CommandKind {
        match self {
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_) => CommandKind::Data,
            Self::Alarm(_) => CommandKind::Alarm,
            Self::AuthEnable(_)
            | Self::AuthDisable(_)
            | Self::AuthUserAdd(_)
            | Self::AuthUserDelete(_)
            | Self::AuthUserChangePassword(_)
            | Self::AuthUserGrantRole(_)
            | Self::AuthUserRevokeRole(_)
            | Self::AuthRoleAdd(_)
            | Self::AuthRoleDelete(_)
            | Self::AuthRoleGrantPermission(_)
            | Self::AuthRoleRevokePermission(_) => CommandKind::Auth,
            Self::MemberAdd(_) | Self::MemberRemove(_) | Self::MemberPromote(_) | Self::MemberUpdate(_) => {
                CommandKind::Membership
            }
            Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::SetClusterVersion(_)
            | Self::SetDowngrade(_)
            | Self::RaiseLevel(_)
            | Self::Mirror(_)
            | Self::Cells(_)
            | Self::MemberReplace(_)
            | Self::Clock(_)
            | Self::Quotas(_)
            | Self::Restore(_)
            | Self::Bootstrap(_)
            | Self::PublishMember(_)
            | Self::ForceNewCluster(_)
            | Self::AuthTokenSecret(_) => CommandKind::Internal,
        }
    }
}
