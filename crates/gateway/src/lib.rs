//! Serves the etcd v3 API on top of the write plane (the path to the leader) and the read plane (a fanout).
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client` or `tailwater-api`.
//!
//! A member or fanout has an [`ApiServer`], which runs the calls. A *gateway* is a node without a store. It has only a
//! [`Forwarder`], which passes each call on to the API server of another node.
//!
//! [`ApiServer::serve`] handles one HTTP request: a gRPC call, or a health, version or metrics request on the same
//! port. Writes and barriers go to the consensus crate, and lists and watches go to the fanout crate. One table
//! ([`Fault`]) maps every failure to etcd's code and message. Nothing here has state that must survive a restart.
//!
//! Calls are read directly from gRPC's framing, without a codec, so that limits and error messages match etcd's. Lists
//! and watches are served from pre-encoded bytes, without building `mvccpb` messages.
//!
//! In a multi-cell cluster, [`Cells`] sits in front of both. It sends each call to the cells that hold its keys, and
//! merges their responses.
//!
//! The node that serves a call also counts, logs and audits it, as a [`CallRecord`].
//!
//! The code has four layers, each of which uses only the layers below it:
//!
//! | layer | what it does |
//! |---|---|
//! | `entry` | reads a call's sender once, and chooses who serves it |
//! | `route` | sends it to a replica, or to several cells |
//! | `service` | serves it on this node |
//! | `wire` | methods, errors and formats; `sender` lists the headers, and which ones a node believes |
//!
//! # From a put to the raft log
//! Files are below `crates/`, without `src/`. The calls that lead to steps 5 and 7 go through the traits `Plane` and
//! `Settler`. Their implementations only pass the command on, unless the cell is a mirror.
//!
//! | step | function | file | what it does |
//! |---|---|---|---|
//! | 1 | `serve_from` | `gateway/entry.rs` | decides that this node serves the call |
//! | 2 | `answer` | `gateway/service/rpc.rs` | decodes the request |
//! | 3 | `put` | `gateway/service/kv.rs` | checks it, and makes a command of it |
//! | 4 | `propose` | `gateway/service/api_server.rs` | checks the user's rights, and calls the write plane |
//! | 5 | `ask` | `transport/write/router/attempts.rs` | finds the leader, and sends the command there if it is another node |
//! | 6 | `take_at` | `plane/route.rs` | on the leader, hands it to the replica, usually with a request ID |
//! | 7 | `submit` | `consensus/handle/propose.rs` | checks the quota, and waits for the answer |
//! | 8 | `enqueue` | `consensus/replica/enqueue.rs` | encodes it into the driver's inbox |
//! | 9 | `take_proposals` | `consensus/replica/driver.rs` | in the driver's next turn, moves the inbox into the raft core's queue |
//! | 10 | `propose_batch` | `consensus/replica/core/proposals.rs` | when the driver calls `take_ready`, makes one raft entry of all that waits |
//! | 11 | `carry_out` | `consensus/replica/driver.rs` | sends the entry to the followers and to the log thread |
//! | 12 | `round` | `consensus/replica/log.rs` | appends it to the raft log, and syncs |
//!
//! # Invariants
//! * A node never serves a state older than the highest position that its clients have seen. This holds for reads,
//!   for the header of a watch's create response, and for watches that have no start revision.
//! * A write is only resent to a replica if the earlier attempt is known to have had no effect.
//! * A call is forwarded at most once, and only on a connection that is known to end at a replica of its cell.
//! * The term in an endpoint's response headers never decreases.
//! * No request is read from a stream until there is room for its response.

mod config;
mod deprecated;
mod entry;
#[doc(hidden)]
pub mod fuzzing;
mod metrics;
mod route;
mod service;
mod wire;

#[doc(hidden)]
pub use config::MessageLimit;
pub use config::{ApiServerConfig, AutoCompaction};
#[expect(deprecated, reason = "it was released")]
pub use deprecated::run_auto_compaction;
#[expect(deprecated, reason = "these names were released")]
pub use deprecated::{Gateway, GatewayConfig, VouchForwarder, Voucher};
pub use deprecated::{HashForwarder, MemberAsker, SnapshotForwarder};
pub use metrics::tell_whether_ready;
#[doc(hidden)]
pub use route::ExpectedCell;
pub use route::headers::HEADERS_BYTES_MAX;
pub use route::{Cells, Forwarder, ReplicaInfo};
pub use service::api_server::{ApiServer, Asking, ChooseUrls, ListedUrls, Members};
#[doc(hidden)]
pub use service::auth::DelegatedJwts;
pub use service::auth::{
    AuthConfig, AuthConfigError, AuthDelegate, AuthTeller, JwtConfig, LoginForwarder, TokenConfig,
};
pub use service::compactor::auto_compact;
#[doc(hidden)]
pub use service::current_config::CurrentConfig;
#[doc(hidden)]
pub use service::http::version_without_store;
pub use service::member_tasks::maintain;
#[doc(hidden)]
pub use service::probe::{ProbeFailure, answer_probe, probe_without_store};
pub use service::snapshot::{
    Restoration, RestoreError, Restored, Restoring, SnapshotPieces, Snapshots, WITHOUT_CELL, restore, unconfirmed,
};
pub use service::tenants::{AuditLevel, Auditor, CallRecord, Effect, Operation, Traced};
pub use wire::batch::{PATH as BATCH_PATH, serve_batch};
pub use wire::cors::{AccessControl, OverTls};
pub use wire::identity::PeerIdentity;
pub use wire::marks::{LAST_NOTIFY_REQUEST, LAST_PROGRESS_REQUEST, PROGRESS_ON_CLOSE};
pub use wire::open_watches::OpenWatches;
pub use wire::sender::{is_forwarded, is_forwarded_for_client};
pub use wire::status::{Code, Fault};
#[doc(hidden)]
pub use wire::when_woken::when_woken;
