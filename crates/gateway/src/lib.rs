//! Serves the etcd v3 API on top of the write plane (the path to the leader) and the read plane (a fanout).
//!
//! [`Gateway::serve`] handles one HTTP request: a gRPC call, or a health, version or metrics request on the same port.
//! Writes and barriers go to the consensus crate, and lists and watches go to the fanout crate. One table ([`Fault`])
//! maps every failure to etcd's code and message. The gateway has no state that must survive a restart.
//!
//! Calls are read directly from gRPC's framing, without a codec, so that limits and error messages match etcd's. Lists
//! and watches are served from pre-encoded bytes, without building `mvccpb` messages.
//!
//! In a cluster of several cells, [`Cells`] stands in front of all that. It sends each call to the cells that hold its
//! keys, and joins their answers.
//!
//! The node that serves a call also counts, logs and audits it, as a [`CallRecord`].
//!
//! Invariants:
//!
//! * The gateway never goes back below the highest position that its clients have seen. This holds for reads, for the
//!   header of a watch's create response, and for watches that have no start revision.
//! * No request is read from a stream until there is room for its response.

mod access;
mod admin;
mod auth;
mod batch;
mod body;
mod caller;
mod cell;
mod checks;
mod clean_path;
mod compactor;
mod config;
mod deprecated;
mod election;
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod headers;
mod http;
mod inflate;
mod json;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod members;
mod methods;
mod metrics;
mod range;
mod route;
mod rpc;
mod snapshot;
mod status;
mod tenants;
mod txn;
mod watch;
mod write_lists;

pub use access::{AccessControl, OverTls};
pub use auth::{
    AuthConfig, AuthConfigError, AuthTeller, JwtConfig, PeerIdentity, TokenConfig, VouchForwarder, Voucher,
};
pub use batch::{PATH as BATCH_PATH, serve_batch};
pub use compactor::auto_compact;
pub use config::{AutoCompaction, GatewayConfig};
#[expect(deprecated, reason = "it was released")]
pub use deprecated::run_auto_compaction;
pub use gateway::{Gateway, HashForwarder, SnapshotForwarder};
pub use metrics::tell_whether_ready;
pub use route::headers::{HEADERS_BYTES_MAX, is_forwarded};
pub use route::{Cells, Forwarder, ReplicaInfo};
pub use snapshot::{Restoration, RestoreError, Restored, Restoring, SnapshotPieces, Snapshots, WITHOUT_CELL, restore};
pub use status::{Code, Fault};
pub use tenants::{AuditLevel, Auditor, CallRecord, Traced};
