//! Tailwater's protocols as Rust types, and a small codec that passes pre-encoded bytes through.
//!
//! This crate is also intended for use by other programs.
//!
//! * [`etcdserverpb`], [`mvccpb`], [`authpb`], [`v3electionpb`], [`v3lockpb`], [`health`]: the etcd v3 client API.
//!   [`leasepb`] describes a lease in etcd's database. All use etcd's package names, field numbers and types.
//! * [`tail`], [`peer`], [`write`](mod@write): the three protocols between nodes, served on the peer URLs.
//! * [`mirror`]: the state of a cell that mirrors an etcd cluster, and the call that switches writes over to the cell.
//! * [`cells`]: the table of cells in a multi-cell cluster, and the calls between cells.
//! * [`tenants`]: the busiest clients, sizes by prefix, and quotas.
//! * [`wire`]: protobuf primitives for code that writes message bytes by hand, because an event is encoded once and
//!   then only copied or referenced.
//! * [`compare`]: evaluates a txn's comparisons.
//! * [`errors`]: error messages that servers and clients share.
//! * [`grpc`]: reads requests and writes responses in gRPC's framing without building message structs.
//!
//! This crate contains no logic for revisions, storage or connections.

pub mod channel;
mod command_kind;
pub mod compare;
pub mod errors;
mod extensions;
pub mod grpc;
pub mod origin;
pub mod wire;

pub use command_kind::CommandKind;

/// An encoded `google.protobuf.FileDescriptorSet` of all protocols, without their comments.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Generated code is exempt from the project's lints.
macro_rules! generated {
    ($(#[$doc:meta])* $name:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(clippy::all, clippy::pedantic, unreachable_pub, unused_qualifications, missing_docs)]
        pub mod $name {
            tonic::include_proto!($package);
        }
    };
}

generated!(
    /// Keys, values and events.
    mvccpb,
    "mvccpb"
);
generated!(
    /// Users, roles and permissions.
    authpb,
    "authpb"
);
generated!(
    /// A lease as etcd stores it.
    leasepb,
    "leasepb"
);
generated!(
    /// The KV, Watch, Lease, Cluster, Maintenance and Auth services.
    etcdserverpb,
    "etcdserverpb"
);
generated!(
    /// The election service.
    v3electionpb,
    "v3electionpb"
);
generated!(
    /// The lock service.
    v3lockpb,
    "v3lockpb"
);
generated!(
    /// gRPC's health protocol.
    health,
    "grpc.health.v1"
);

/// The protocols between nodes. The modules are nested like the protobuf packages, as the generated code expects.
pub mod tailwater {
    /// See [`crate::tail`].
    pub mod tail {
        generated!(
            /// Version 1.
            v1,
            "tailwater.tail.v1"
        );
    }
    /// See [`crate::tenants`].
    pub mod tenants {
        generated!(
            /// Version 1.
            v1,
            "tailwater.tenants.v1"
        );
    }
    /// See [`crate::archive`].
    pub mod archive {
        generated!(
            /// Version 1.
            v1,
            "tailwater.archive.v1"
        );
    }
    /// See [`crate::cells`].
    pub mod cells {
        generated!(
            /// Version 1.
            v1,
            "tailwater.cells.v1"
        );
    }
    /// See [`crate::mirror`].
    pub mod mirror {
        generated!(
            /// Version 1.
            v1,
            "tailwater.mirror.v1"
        );
    }
    /// See [`crate::peer`].
    pub mod peer {
        generated!(
            /// Version 1.
            v1,
            "tailwater.peer.v1"
        );
    }
    /// See [`write`](mod@crate::write).
    pub mod write {
        generated!(
            /// Version 1.
            v1,
            "tailwater.write.v1"
        );
    }
}

pub use tailwater::{
    archive::v1 as archive, cells::v1 as cells, mirror::v1 as mirror, peer::v1 as peer, tail::v1 as tail,
    tenants::v1 as tenants, write::v1 as write,
};
