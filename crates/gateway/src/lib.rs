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
//! Open the file, which is below `crates/`, and search for the text in the last column: that is where the put goes
//! next. The code around it handles other calls, and failures. A test checks these tables against the code.
//!
//! **The node that has the client's connection** turns the request into a command:
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `node/src/clients/connection.rs` | `dispatch` | gets each HTTP request | `front.serve(` |
//! | `node/src/clients/front.rs` | `answer` | keeps `/status` and `/ui` | `api_server.serve_from(` |
//! | `gateway/src/entry.rs` | `serve_from` | decides that this node serves the call | `self.call_here(` |
//! | `gateway/src/service/rpc.rs` | `call_here` | applies the deadline | `self.answer(` |
//! | `gateway/src/service/rpc.rs` | `answer` | decodes the request | `self.put(` |
//! | `gateway/src/service/kv.rs` | `put` | makes the command | `self.propose(` |
//! | `gateway/src/service/api_server.rs` | `propose` | checks the user's rights | `self.propose_for(` |
//! | `gateway/src/service/api_server.rs` | `propose_for` | calls the `Router`, as a `Plane` | `write_plane.propose(` |
//!
//! **The router** brings the command to the leader. Any other node sends it there with `ask_member`, and the leader's
//! `ask` in `transport/src/write/service.rs` calls the same `take_at`. A put normally gets a request ID here.
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `transport/src/write/router.rs` | `propose` | checks this member's quota | `self.ask(&proposal)` |
//! | `transport/src/write/router/attempts.rs` | `ask` | finds the leader, and retries | `question.ask_here(` |
//! | `transport/src/write/router/questions.rs` | `ask_here` | borrows the command | `step.take_at(` |
//! | `plane/src/route.rs` | `take_at` | calls `Consensus`, as a `Settler` | `settler.propose_with_id(` |
//!
//! **The leader** puts the command into its driver's inbox:
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `consensus/src/handle/settling.rs` | `propose_with_id` | checks the request ID | `self.submit_confirmed(` |
//! | `consensus/src/handle/propose.rs` | `submit_confirmed` | waits if the cell may be detached | `self.submit(` |
//! | `consensus/src/handle/propose.rs` | `submit` | awaits the answer | `self.check_and_enqueue(` |
//! | `consensus/src/handle/propose.rs` | `check_and_enqueue` | checks the quota | `enqueue(shared` |
//! | `consensus/src/replica/enqueue.rs` | `enqueue` | encodes it, and starts the driver | `inbox.proposals.push(` |
//!
//! **The driver's** `step` calls `take_inputs` and then `perform`. Those make a raft entry for the log thread:
//!
//! | file | function | does | goes on with |
//! |---|---|---|---|
//! | `consensus/src/replica/driver.rs` | `take_inputs` | empties the inbox | `self.take_proposals(` |
//! | `consensus/src/replica/driver.rs` | `take_proposals` | fills the core's queue | `self.core.propose_in(` |
//! | `consensus/src/replica/driver.rs` | `perform` | passes the core's outputs to `carry_out` | `self.core.take_ready()` |
//! | `consensus/src/replica/core.rs` | `take_ready` | proposes, then calls `add_rafts_ready` | `self.propose_queued()` |
//! | `consensus/src/replica/core/proposals.rs` | `propose_queued` | waits for the previous sync | `self.propose_batch()` |
//! | `consensus/src/replica/core/proposals.rs` | `propose_batch` | makes one entry of the queue | `self.node.propose(` |
//! | `consensus/src/replica/core.rs` | `add_rafts_ready` | takes the entry from raft | `Some(Append {` |
//! | `consensus/src/replica/driver.rs` | `carry_out` | sends it to the log thread | `self.log.send(LogJob::Append` |
//! | `consensus/src/replica/log.rs` | `round` | appends it to the raft log, and syncs | `self.log.append(` |
//!
//! # Invariants
//! * A node never serves a state older than the highest position that its clients have seen. This holds for reads,
//!   for the header of a watch's create response, and for watches that have no start revision.
//! * A write is only resent to a replica if the earlier attempt is known to have had no effect.
//! * A call is forwarded at most once, and only on a connection that is known to end at a replica of its cell.
//! * The term in an endpoint's response headers never decreases.
//! * No request is read from a stream until there is room for its response.

mod config;
mod entry;
pub mod fuzzing;
mod metrics;
mod route;
mod service;
mod wire;

pub use config::MessageLimit;
pub use config::{ApiServerConfig, AutoCompaction};
pub use metrics::tell_whether_ready;
pub use route::ExpectedCell;
pub use route::headers::HEADERS_BYTES_MAX;
pub use route::{Cells, Forwarder, ReplicaInfo};
pub use service::api_server::{ApiServer, Asking, ListedTier, ListedUrls, Members, NoMembers};
pub use service::auth::DelegatedJwts;
pub use service::auth::{
    AuthConfig, AuthConfigError, AuthDelegate, AuthTeller, JwtConfig, LoginForwarder, TokenClock, TokenConfig,
};
pub use service::compactor::auto_compact;
pub use service::current_config::CurrentConfig;
pub use service::http::refuse_page;
pub use service::http::version_without_store;
pub use service::member_tasks::maintain;
pub use service::probe::{ProbeFailure, answer_probe};
pub use service::snapshot::{
    Restoration, RestoreError, Restored, Restoring, SnapshotPieces, Snapshots, WITHOUT_CELL, restore, unconfirmed,
};
pub use service::tenants::{AUDIT_LOG_TARGET, AuditLevel, Auditor, CallRecord, Effect, Operation, Traced};
pub use wire::batch::{PATH as BATCH_PATH, serve_batch};
pub use wire::cors::{AccessControl, OverTls};
pub use wire::identity::PeerIdentity;
pub use wire::lasting::is_lasting;
pub use wire::marks::{LAST_NOTIFY_REQUEST, LAST_PROGRESS_REQUEST, PROGRESS_ON_CLOSE};
pub use wire::open_watches::OpenWatches;
pub use wire::sender::{is_forwarded, is_forwarded_for_client};
pub use wire::status::{Code, Fault};
pub use wire::when_woken::when_woken;
