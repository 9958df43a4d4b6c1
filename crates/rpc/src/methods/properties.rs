//! The properties of each method. No `match` here has a wildcard arm, so a new method doesn't compile until all its
//! properties are defined.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use super::Method::{self, *};

/// The callers that a method accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any client.
    Anybody,
    /// Clients that have logged in. The method itself then checks the permissions that depend on the request.
    Known,
    /// Users with the root role.
    Root,
    /// The method does its own checks, depending on the request.
    Own,
}

/// How a method is classified in the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audited {
    /// The call counts as an administrative task.
    AsAdmin,
    /// An empty request is only a query, and counts as a read.
    AsAdminUnlessEmpty,
    /// The call counts as a write.
    AsWrite,
    /// The call counts as a read.
    AsRead,
    /// The call is never audited.
    Never,
}

/// The location of the `ResponseHeader` in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderAt {
    /// The first field.
    First,
    /// The first field of the first field.
    Nested,
    Nowhere,
}

impl Method {
    /// The permissions that the method requires before its request is read.
    pub fn access(self) -> Access {
        match self {
            Range | RangeStream | Put | DeleteRange | Txn | Watch | Usage => Access::Own,
            // Each request on the stream is checked.
            LeaseKeepAlive => Access::Own,
            // Malformed URLs are rejected before permissions are checked.
            MemberAdd | MemberUpdate => Access::Own,
            // Users may read their own entry and their own roles.
            UserGet | RoleGet => Access::Own,
            // These call other methods, with the same credentials.
            Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock => Access::Own,
            // These require a routing header or proof that the caller is a node.
            Restore | Report | Consult => Access::Own,
            LeaseGrant | LeaseRevoke | LeaseTimeToLive | LeaseLeases | MemberList | Status => Access::Known,
            // This applies to listing alarms. Raising and disarming them requires root.
            Alarm => Access::Known,
            AuthStatus | Authenticate | HealthCheck | HealthWatch => Access::Anybody,
            Compact | MemberRemove | MemberPromote | Defragment | Hash | HashKv | Snapshot | MoveLeader | Downgrade
            | AuthEnable | AuthDisable | UserAdd | UserList | UserDelete | UserChangePassword | UserGrantRole
            | UserRevokeRole | RoleAdd | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission | Move
            | Repair | Steer | Top | Quotas | Export => Access::Root,
        }
    }

    /// How the method is audited.
    pub fn audited(self) -> Audited {
        match self {
            Put | Txn | DeleteRange | LeaseGrant | LeaseRevoke | Campaign | Proclaim | Resign | Lock | Unlock => {
                Audited::AsWrite
            }
            Range | RangeStream | LeaseTimeToLive | LeaseLeases | Leader | Observe | MemberList | AuthStatus | Top
            | Usage => Audited::AsRead,
            Alarm | Quotas | Steer | Repair | Move => Audited::AsAdminUnlessEmpty,
            // The creation of each watcher is audited separately.
            Watch => Audited::Never,
            LeaseKeepAlive | Status | Consult | Report | HealthCheck | HealthWatch => Audited::Never,
            Export | Restore | Compact | MemberAdd | MemberRemove | MemberUpdate | MemberPromote | Defragment
            | Hash | HashKv | Snapshot | MoveLeader | Downgrade | AuthEnable | AuthDisable | Authenticate | UserAdd
            | UserGet | UserList | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd
            | RoleGet | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission => Audited::AsAdmin,
        }
    }

    /// Whether a call is safe to resend even if it might already have been served. For a txn, that depends on the
    /// request.
    pub fn is_repeatable(self) -> bool {
        match self {
            Range | RangeStream | LeaseTimeToLive | LeaseLeases | MemberList | Status | Hash | HashKv | Snapshot
            | AuthStatus | Authenticate | UserGet | UserList | RoleGet | RoleList | Leader | Observe | Consult
            | Top | Usage | Export | HealthCheck | HealthWatch => true,
            Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke | LeaseKeepAlive | MemberAdd
            | MemberRemove | MemberUpdate | MemberPromote | Alarm | Defragment | MoveLeader | Downgrade
            | AuthEnable | AuthDisable | UserAdd | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
            | RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission | Campaign | Proclaim | Resign
            | Lock | Unlock | Move | Repair | Steer | Quotas | Restore | Report => false,
        }
    }

    /// Whether the method is called so often that `top` only samples its small calls.
    pub fn is_frequent(self) -> bool {
        match self {
            Range | RangeStream | Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke
            | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases => true,
            MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote | Alarm | Status | Defragment
            | Hash | HashKv | Snapshot | MoveLeader | Downgrade | AuthEnable | AuthDisable | AuthStatus
            | Authenticate | UserAdd | UserGet | UserList | UserDelete | UserChangePassword | UserGrantRole
            | UserRevokeRole | RoleAdd | RoleGet | RoleList | RoleDelete | RoleGrantPermission
            | RoleRevokePermission | Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock | HealthCheck
            | HealthWatch | Move | Repair | Consult | Steer | Top | Usage | Quotas | Export | Restore | Report => false,
        }
    }

    /// Whether a fanout that holds only some keys forwards calls to this method when they ask for other keys.
    pub fn is_routed_by_keys(self) -> bool {
        match self {
            Range | RangeStream | Txn | Watch => true,
            Put | DeleteRange | Compact | LeaseGrant | LeaseRevoke | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases
            | MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote | Alarm | Status | Defragment
            | Hash | HashKv | Snapshot | MoveLeader | Downgrade | AuthEnable | AuthDisable | AuthStatus
            | Authenticate | UserAdd | UserGet | UserList | UserDelete | UserChangePassword | UserGrantRole
            | UserRevokeRole | RoleAdd | RoleGet | RoleList | RoleDelete | RoleGrantPermission
            | RoleRevokePermission | Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock | HealthCheck
            | HealthWatch | Move | Repair | Consult | Steer | Top | Usage | Quotas | Export | Restore | Report => false,
        }
    }

    /// Whether the method belongs to the Lock or Election service, and so only calls other methods.
    pub fn uses_queue(self) -> bool {
        matches!(self, Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock)
    }

    /// Whether the answer is about the node that gets the call, so that a member never forwards it.
    pub fn is_about_the_node(self) -> bool {
        self.is_served_unready() || matches!(self, Defragment | Hash | HashKv | MoveLeader)
    }

    /// Whether a call that has failed while it waited for this node's state is known to have had no effect.
    pub fn waits_only_before_effects(self) -> bool {
        self.is_repeatable() || matches!(self, Put | DeleteRange | Txn | LeaseGrant | LeaseRevoke)
    }

    /// Whether a gateway prefers to send all calls to this method directly to the leader. The leader has to answer them
    /// anyway.
    pub fn is_for_leader(self) -> bool {
        match self {
            Top | Usage | Quotas | Export | Restore | Report => true,
            Range | RangeStream | Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke
            | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases | MemberAdd | MemberRemove | MemberUpdate | MemberList
            | MemberPromote | Alarm | Status | Defragment | Hash | HashKv | Snapshot | MoveLeader | Downgrade
            | AuthEnable | AuthDisable | AuthStatus | Authenticate | UserAdd | UserGet | UserList | UserDelete
            | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd | RoleGet | RoleList | RoleDelete
            | RoleGrantPermission | RoleRevokePermission | Campaign | Proclaim | Leader | Observe | Resign | Lock
            | Unlock | HealthCheck | HealthWatch | Move | Repair | Consult | Steer => false,
        }
    }

    /// Whether a learner serves the method. Learners only serve range requests that are serializable. Unlike in etcd,
    /// they defragment, because their disks hold deleted values like any other.
    pub fn is_served_by_learners(self) -> bool {
        match self {
            Range | Status | Snapshot | Defragment | HealthCheck | HealthWatch => true,
            RangeStream | Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke | LeaseKeepAlive
            | LeaseTimeToLive | LeaseLeases | MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote
            | Alarm | Hash | HashKv | MoveLeader | Downgrade | AuthEnable | AuthDisable | AuthStatus | Authenticate
            | UserAdd | UserGet | UserList | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
            | RoleAdd | RoleGet | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission | Campaign
            | Proclaim | Leader | Observe | Resign | Lock | Unlock | Move | Repair | Consult | Steer | Top | Usage
            | Quotas | Export | Restore | Report => false,
        }
    }

    /// Whether a node serves the method before it is ready. Such methods report the node's status, not its data.
    pub fn is_served_unready(self) -> bool {
        match self {
            Status | HealthCheck | HealthWatch => true,
            Range | RangeStream | Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke
            | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases | MemberAdd | MemberRemove | MemberUpdate | MemberList
            | MemberPromote | Alarm | Defragment | Hash | HashKv | Snapshot | MoveLeader | Downgrade | AuthEnable
            | AuthDisable | AuthStatus | Authenticate | UserAdd | UserGet | UserList | UserDelete
            | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd | RoleGet | RoleList | RoleDelete
            | RoleGrantPermission | RoleRevokePermission | Campaign | Proclaim | Leader | Observe | Resign | Lock
            | Unlock | Move | Repair | Consult | Steer | Top | Usage | Quotas | Export | Restore | Report => false,
        }
    }

    /// Whether a detached cell serves the method. An operator needs these methods to save the cell's data and to repair
    /// it.
    pub fn is_served_detached(self) -> bool {
        match self {
            MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote | Alarm | Status | Defragment
            | Hash | HashKv | Snapshot | MoveLeader | Downgrade | AuthStatus | Authenticate | HealthCheck
            | HealthWatch | Repair => true,
            Range | RangeStream | Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke
            | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases | AuthEnable | AuthDisable | UserAdd | UserGet
            | UserList | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd | RoleGet
            | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission | Campaign | Proclaim | Leader
            | Observe | Resign | Lock | Unlock | Move | Consult | Steer | Top | Usage | Quotas | Export | Restore
            | Report => false,
        }
    }

    /// Where etcd's response header is located in the method's responses.
    pub(crate) fn header_at(self) -> HeaderAt {
        match self {
            RangeStream => HeaderAt::Nested,
            Snapshot | HealthCheck | HealthWatch | Move | Repair | Consult | Steer | Top | Usage | Quotas | Export
            | Restore | Report => HeaderAt::Nowhere,
            Range | Put | DeleteRange | Txn | Compact | Watch | LeaseGrant | LeaseRevoke | LeaseKeepAlive
            | LeaseTimeToLive | LeaseLeases | MemberAdd | MemberRemove | MemberUpdate | MemberList | MemberPromote
            | Alarm | Status | Defragment | Hash | HashKv | MoveLeader | Downgrade | AuthEnable | AuthDisable
            | AuthStatus | Authenticate | UserAdd | UserGet | UserList | UserDelete | UserChangePassword
            | UserGrantRole | UserRevokeRole | RoleAdd | RoleGet | RoleList | RoleDelete | RoleGrantPermission
            | RoleRevokePermission | Campaign | Proclaim | Leader | Observe | Resign | Lock | Unlock => HeaderAt::First,
        }
    }

    /// The method's paths in the JSON API, relative to `/v3/`. They follow the `google.api.http` options in etcd's proto files.
    pub(crate) fn json_paths(self) -> &'static [&'static str] {
        match self {
            Range => &["kv/range"],
            Put => &["kv/put"],
            DeleteRange => &["kv/deleterange"],
            Txn => &["kv/txn"],
            Compact => &["kv/compaction"],
            Watch => &["watch"],
            LeaseGrant => &["lease/grant"],
            LeaseRevoke => &["lease/revoke", "kv/lease/revoke"],
            LeaseKeepAlive => &["lease/keepalive"],
            LeaseTimeToLive => &["lease/timetolive", "kv/lease/timetolive"],
            LeaseLeases => &["lease/leases", "kv/lease/leases"],
            MemberAdd => &["cluster/member/add"],
            MemberRemove => &["cluster/member/remove"],
            MemberUpdate => &["cluster/member/update"],
            MemberList => &["cluster/member/list"],
            MemberPromote => &["cluster/member/promote"],
            Alarm => &["maintenance/alarm"],
            Status => &["maintenance/status"],
            Defragment => &["maintenance/defragment"],
            Hash => &["maintenance/hash"],
            HashKv => &["maintenance/hashkv"],
            Snapshot => &["maintenance/snapshot"],
            MoveLeader => &["maintenance/transfer-leadership"],
            Downgrade => &["maintenance/downgrade"],
            AuthEnable => &["auth/enable"],
            AuthDisable => &["auth/disable"],
            AuthStatus => &["auth/status"],
            Authenticate => &["auth/authenticate"],
            UserAdd => &["auth/user/add"],
            UserGet => &["auth/user/get"],
            UserList => &["auth/user/list"],
            UserDelete => &["auth/user/delete"],
            UserChangePassword => &["auth/user/changepw"],
            UserGrantRole => &["auth/user/grant"],
            UserRevokeRole => &["auth/user/revoke"],
            RoleAdd => &["auth/role/add"],
            RoleGet => &["auth/role/get"],
            RoleList => &["auth/role/list"],
            RoleDelete => &["auth/role/delete"],
            RoleGrantPermission => &["auth/role/grant"],
            RoleRevokePermission => &["auth/role/revoke"],
            Campaign => &["election/campaign"],
            Proclaim => &["election/proclaim"],
            Leader => &["election/leader"],
            Observe => &["election/observe"],
            Resign => &["election/resign"],
            Lock => &["lock/lock"],
            Unlock => &["lock/unlock"],
            Top => &["tailwater/top"],
            Usage => &["tailwater/usage"],
            Quotas => &["tailwater/quotas"],
            RangeStream | HealthCheck | HealthWatch | Move | Repair | Consult | Steer | Export | Restore | Report => {
                &[]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(is_wanted: impl Fn(Method) -> bool) -> String {
        let wanted = Method::ALL.iter().copied().filter(|method| is_wanted(*method));
        wanted.map(Method::name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn these_methods_require_root() {
        let expected = "Compact MemberRemove MemberPromote Defragment Hash HashKV Snapshot MoveLeader Downgrade AuthEnable \
                        AuthDisable UserAdd UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole RoleAdd \
                        RoleList RoleDelete RoleGrantPermission RoleRevokePermission Move Repair Steer Top Quotas Export";
        assert_eq!(names(|method| method.access() == Access::Root), expected);
    }

    #[test]
    fn no_write_is_repeatable() {
        let may_write = |method: Method| matches!(method.audited(), Audited::AsWrite | Audited::AsAdminUnlessEmpty);
        assert_eq!(names(|method| method.is_repeatable() && may_write(method)), "");
    }

    #[test]
    fn every_method_of_etcd_has_a_json_path_unless_etcd_omits_it() {
        assert_eq!(names(|method| method.is_of_etcd() && method.json_paths().is_empty()), "RangeStream Check Watch");
    }

    #[test]
    fn headers_are_where_the_proto_files_have_them() {
        let types =
            prost_reflect::DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("the build has written it");
        let first = |message: prost_reflect::MessageDescriptor| message.get_field(1)?.kind().as_message().cloned();
        for method in Method::ALL.iter().filter(|method| method.header_at() != HeaderAt::Nowhere) {
            let service = types.get_service_by_name(method.service()).expect("a service");
            let response = service.methods().find(|it| it.name() == method.name()).expect("a method").output();
            let header =
                if method.header_at() == HeaderAt::Nested { first(response).and_then(first) } else { first(response) };
            assert_eq!(header.expect("a message").name(), "ResponseHeader", "{method:?}");
        }
    }
}
