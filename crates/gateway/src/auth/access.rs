//! The permissions that each method requires before its request is read. They are kept in one place so that no method
//! is forgotten.

/// The callers that a method accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Any client.
    Anybody,
    /// Clients that have logged in. The method itself then checks the permissions that depend on the request.
    Known,
    /// Users with the root role.
    Root,
    /// The method does its own checks, depending on the request.
    Own,
}

/// The methods that don't require the root role.
const OPEN: &[(&str, Access)] = &[
    ("/etcdserverpb.KV/Range", Access::Own),
    ("/etcdserverpb.KV/RangeStream", Access::Own),
    ("/etcdserverpb.KV/Put", Access::Own),
    ("/etcdserverpb.KV/DeleteRange", Access::Own),
    ("/etcdserverpb.KV/Txn", Access::Own),
    ("/etcdserverpb.Watch/Watch", Access::Own),
    ("/etcdserverpb.Lease/LeaseGrant", Access::Known),
    ("/etcdserverpb.Lease/LeaseRevoke", Access::Known),
    // Checked for each request on the stream.
    ("/etcdserverpb.Lease/LeaseKeepAlive", Access::Own),
    ("/etcdserverpb.Lease/LeaseTimeToLive", Access::Known),
    ("/etcdserverpb.Lease/LeaseLeases", Access::Known),
    // Malformed URLs are rejected before permissions are checked.
    ("/etcdserverpb.Cluster/MemberAdd", Access::Own),
    ("/etcdserverpb.Cluster/MemberUpdate", Access::Own),
    ("/etcdserverpb.Cluster/MemberList", Access::Known),
    // Applies to listing alarms. Raising and disarming them requires root.
    ("/etcdserverpb.Maintenance/Alarm", Access::Known),
    ("/etcdserverpb.Maintenance/Status", Access::Known),
    ("/etcdserverpb.Auth/AuthStatus", Access::Anybody),
    ("/etcdserverpb.Auth/Authenticate", Access::Anybody),
    // Users may read their own entry and their own roles.
    ("/etcdserverpb.Auth/UserGet", Access::Own),
    ("/etcdserverpb.Auth/RoleGet", Access::Own),
    // Implemented as calls to the services above, with the same credentials.
    ("/v3electionpb.Election/Campaign", Access::Own),
    ("/v3electionpb.Election/Proclaim", Access::Own),
    ("/v3electionpb.Election/Leader", Access::Own),
    ("/v3electionpb.Election/Observe", Access::Own),
    ("/v3electionpb.Election/Resign", Access::Own),
    ("/v3lockpb.Lock/Lock", Access::Own),
    ("/v3lockpb.Lock/Unlock", Access::Own),
    ("/tailwater.tenants.v1.Tenants/Usage", Access::Own),
    // These two need the proof or ticket of a node.
    ("/tailwater.tenants.v1.Tenants/Report", Access::Own),
    ("/tailwater.cells.v1.Cells/Consult", Access::Own),
    ("/grpc.health.v1.Health/Check", Access::Anybody),
    ("/grpc.health.v1.Health/Watch", Access::Anybody),
];

/// Returns the callers that the method at `path` accepts. Methods not listed in `OPEN` require root.
pub(crate) fn of(path: &str) -> Access {
    OPEN.iter().find(|(open, _)| *open == path).map_or(Access::Root, |(_, access)| *access)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::methods::METHODS;

    #[test]
    fn unlisted_methods_require_root() {
        for (path, _) in OPEN {
            assert!(METHODS.iter().any(|(known, _)| known == path), "{path} is a method");
        }
        let root: Vec<_> = METHODS.iter().map(|(path, _)| *path).filter(|path| of(path) == Access::Root).collect();
        let names: Vec<_> = root.iter().map(|path| path.rsplit('/').next().expect("it has a name")).collect();
        let expected = "Compact MemberRemove MemberPromote Defragment Hash HashKV Snapshot MoveLeader Downgrade AuthEnable \
                        AuthDisable UserAdd UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole RoleAdd \
                        RoleList RoleDelete RoleGrantPermission RoleRevokePermission Move Repair Steer Top Quotas";
        assert_eq!(names.join(" "), expected);
    }
}
