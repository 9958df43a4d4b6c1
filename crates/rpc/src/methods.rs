//! Every method of the services that etcd registers, plus our own methods for `tailwater move`, cells and tenants.
//!
//! To add a method, add a row for it. The compiler then makes you define its properties, the code that serves it,
//! and the cell that it is routed to.

mod properties;

pub(crate) use properties::HeaderAt;
pub use properties::{Access, Audited};

/// A method's streaming mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One request gets one response.
    Unary,
    /// One request gets a stream of responses.
    ServerStream,
    /// Both sides send a stream.
    BidiStream,
}

impl Kind {
    /// The label value that grpc-go's metrics use.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

macro_rules! methods {
    ($($name:ident => $path:literal, $kind:ident;)*) => {
        /// A gRPC method. Its numeric value is its index in [`Method::ALL`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method {
            $(#[doc = concat!("`", $path, "`")] $name,)*
        }

        impl Method {
            /// Every method.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The path, in the form "/package.Service/Method".
            pub const fn path(self) -> &'static str {
                match self {
                    $(Self::$name => $path,)*
                }
            }

            /// The method's streaming mode.
            pub fn kind(self) -> Kind {
                match self {
                    $(Self::$name => Kind::$kind,)*
                }
            }

            pub(super) fn at(path: &str) -> Option<Self> {
                match path {
                    $($path => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

methods! {
    Range => "/etcdserverpb.KV/Range", Unary;
    RangeStream => "/etcdserverpb.KV/RangeStream", ServerStream;
    Put => "/etcdserverpb.KV/Put", Unary;
    DeleteRange => "/etcdserverpb.KV/DeleteRange", Unary;
    Txn => "/etcdserverpb.KV/Txn", Unary;
    Compact => "/etcdserverpb.KV/Compact", Unary;
    Watch => "/etcdserverpb.Watch/Watch", BidiStream;
    LeaseGrant => "/etcdserverpb.Lease/LeaseGrant", Unary;
    LeaseRevoke => "/etcdserverpb.Lease/LeaseRevoke", Unary;
    LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive", BidiStream;
    LeaseTimeToLive => "/etcdserverpb.Lease/LeaseTimeToLive", Unary;
    LeaseLeases => "/etcdserverpb.Lease/LeaseLeases", Unary;
    MemberAdd => "/etcdserverpb.Cluster/MemberAdd", Unary;
    MemberRemove => "/etcdserverpb.Cluster/MemberRemove", Unary;
    MemberUpdate => "/etcdserverpb.Cluster/MemberUpdate", Unary;
    MemberList => "/etcdserverpb.Cluster/MemberList", Unary;
    MemberPromote => "/etcdserverpb.Cluster/MemberPromote", Unary;
    Alarm => "/etcdserverpb.Maintenance/Alarm", Unary;
    Status => "/etcdserverpb.Maintenance/Status", Unary;
    Defragment => "/etcdserverpb.Maintenance/Defragment", Unary;
    Hash => "/etcdserverpb.Maintenance/Hash", Unary;
    HashKv => "/etcdserverpb.Maintenance/HashKV", Unary;
    Snapshot => "/etcdserverpb.Maintenance/Snapshot", ServerStream;
    MoveLeader => "/etcdserverpb.Maintenance/MoveLeader", Unary;
    Downgrade => "/etcdserverpb.Maintenance/Downgrade", Unary;
    AuthEnable => "/etcdserverpb.Auth/AuthEnable", Unary;
    AuthDisable => "/etcdserverpb.Auth/AuthDisable", Unary;
    AuthStatus => "/etcdserverpb.Auth/AuthStatus", Unary;
    Authenticate => "/etcdserverpb.Auth/Authenticate", Unary;
    UserAdd => "/etcdserverpb.Auth/UserAdd", Unary;
    UserGet => "/etcdserverpb.Auth/UserGet", Unary;
    UserList => "/etcdserverpb.Auth/UserList", Unary;
    UserDelete => "/etcdserverpb.Auth/UserDelete", Unary;
    UserChangePassword => "/etcdserverpb.Auth/UserChangePassword", Unary;
    UserGrantRole => "/etcdserverpb.Auth/UserGrantRole", Unary;
    UserRevokeRole => "/etcdserverpb.Auth/UserRevokeRole", Unary;
    RoleAdd => "/etcdserverpb.Auth/RoleAdd", Unary;
    RoleGet => "/etcdserverpb.Auth/RoleGet", Unary;
    RoleList => "/etcdserverpb.Auth/RoleList", Unary;
    RoleDelete => "/etcdserverpb.Auth/RoleDelete", Unary;
    RoleGrantPermission => "/etcdserverpb.Auth/RoleGrantPermission", Unary;
    RoleRevokePermission => "/etcdserverpb.Auth/RoleRevokePermission", Unary;
    Campaign => "/v3electionpb.Election/Campaign", Unary;
    Proclaim => "/v3electionpb.Election/Proclaim", Unary;
    Leader => "/v3electionpb.Election/Leader", Unary;
    Observe => "/v3electionpb.Election/Observe", ServerStream;
    Resign => "/v3electionpb.Election/Resign", Unary;
    Lock => "/v3lockpb.Lock/Lock", Unary;
    Unlock => "/v3lockpb.Lock/Unlock", Unary;
    HealthCheck => "/grpc.health.v1.Health/Check", Unary;
    HealthWatch => "/grpc.health.v1.Health/Watch", ServerStream;
    Move => "/tailwater.mirror.v1.Mirror/Move", Unary;
    Repair => "/tailwater.cells.v1.Repairs/Repair", Unary;
    Consult => "/tailwater.cells.v1.Cells/Consult", Unary;
    Steer => "/tailwater.cells.v1.Cells/Steer", Unary;
    Top => "/tailwater.tenants.v1.Tenants/Top", Unary;
    Usage => "/tailwater.tenants.v1.Tenants/Usage", Unary;
    Quotas => "/tailwater.tenants.v1.Tenants/Quotas", Unary;
    Export => "/tailwater.tenants.v1.Tenants/Export", Unary;
    Restore => "/tailwater.tenants.v1.Tenants/Restore", Unary;
    Report => "/tailwater.tenants.v1.Tenants/Report", Unary;
}

impl Method {
    /// Returns the method at `path`, or grpc-go's error message for an unknown service or method.
    pub fn find(path: &str) -> Result<Self, String> {
        if let Some(method) = Self::at(path) {
            return Ok(method);
        }
        let Some((service, name)) = path.strip_prefix('/').unwrap_or(path).rsplit_once('/') else {
            return Err(format!("malformed method name: {path:?}"));
        };
        Err(if Self::ALL.iter().any(|known| known.service() == service) {
            format!("unknown method {name} for service {service}")
        } else {
            format!("unknown service {service}")
        })
    }

    /// Returns the methods that also exist in etcd.
    pub(crate) fn of_etcd() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|method| method.is_of_etcd())
    }

    /// Whether etcd has this method too.
    pub fn is_of_etcd(self) -> bool {
        !self.service().starts_with("tailwater.")
    }

    /// The name of the method's service, with its package.
    pub fn service(self) -> &'static str {
        self.path()[1..].split('/').next().unwrap_or_default()
    }

    /// The method's name within its service.
    pub fn name(self) -> &'static str {
        self.path().rsplit('/').next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps the table in sync with the services in proto/.
    #[test]
    fn the_table_matches_the_proto_files() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
        let mut declared = Vec::new();
        for file in [
            "etcd/rpc.proto",
            "etcd/v3election.proto",
            "etcd/v3lock.proto",
            "grpc/health.proto",
            "tailwater/mirror.proto",
            "tailwater/cell_repair.proto",
            "tailwater/cells.proto",
            "tailwater/tenants.proto",
        ] {
            let text = std::fs::read_to_string(root.join(file)).expect("the proto file is there");
            let (mut package, mut service) = ("", "");
            for line in text.lines().map(str::trim) {
                if let Some(name) = line.strip_prefix("package ") {
                    package = name.trim_end_matches(';');
                } else if let Some(name) = line.strip_prefix("service ") {
                    service = name.trim_end_matches(" {");
                } else if let Some(rpc) = line.strip_prefix("rpc ") {
                    let (name, rest) = rpc.split_once('(').expect("an rpc has arguments");
                    let kind = match rest.matches("stream ").count() {
                        0 => Kind::Unary,
                        1 => Kind::ServerStream,
                        _ => Kind::BidiStream,
                    };
                    declared.push((format!("/{package}.{service}/{name}"), kind));
                }
            }
        }
        let table: Vec<_> = Method::ALL.iter().map(|method| (method.path().to_owned(), method.kind())).collect();
        assert_eq!(table, declared);
    }

    #[test]
    fn unknown_methods_are_reported_as_in_grpc_go() {
        assert_eq!(Method::find("/a.B/C").expect_err("unknown"), "unknown service a.B");
        let method = Method::find("/etcdserverpb.KV/Nope").expect_err("unknown");
        assert_eq!(method, "unknown method Nope for service etcdserverpb.KV");
        assert_eq!(Method::find("/").expect_err("malformed"), "malformed method name: \"/\"");
        let found = Method::find("/etcdserverpb.KV/Put").expect("known");
        assert_eq!((found.service(), found.name()), ("etcdserverpb.KV", "Put"));
    }
}
