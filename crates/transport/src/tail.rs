//! Carries the tail (the stream of changes) between processes. Provides a gRPC service for any
//! [`Source`](tailwater_model::Source), and a client that is itself a source.
//!
//! [`TailService`] serves followers, transfers, history reads and member copies. [`RemoteSource`] is the client for the
//! first three, and [`copy_member_state`] for the last. `proto/tailwater/tail.proto` describes the messages. Rows are
//! sent as stored, each with its checksum, which the receiver verifies.
//!
//! Each reader costs its source a cursor, a waiting thread and one buffered message. A stalled reader costs no more
//! than that, because the source reads nothing for it until the buffer has room.

mod codec;
mod copy;
mod delegated_auth;
mod describe;
mod description;
pub(crate) mod fuzzing;
mod hash;
mod held_copy;
mod level;
pub mod metrics;
mod neighbors;
mod own_node;
mod pieces;
mod ranking;
mod rate;
mod remote;
mod server;
mod serving;
mod settings;
mod topology;
mod uplink;

pub use codec::CodecError;
pub(crate) use copy::copy_counting;
pub use copy::{CopyConfig, CopyFailed, copy_member_state};
pub use delegated_auth::LoginLink;
pub use describe::{DescribeClient, DescribeFailed, fetch_outline, fetch_report};
pub(crate) use describe::{OUTLINE, explain, outline_over};
pub use description::{ClusterReport, NodeReport, RejectedNode};
pub use hash::{HashFailed, ask_maintenance, fetch_hash, fetch_hash_kv, fetch_snapshot};
pub use held_copy::HeldCopy;
pub use neighbors::Neighbors;
pub use own_node::{Answering, OwnNode};
pub use ranking::UpstreamPolicy;
pub use remote::{Followed, RemoteSource, RemoteSourceConfig};
pub use server::{LoginChecker, Maintainer, SnapshotMessages, SourceView, TailService, TailServiceConfig};
pub use settings::SettingsClient;
pub use topology::{Reader, Topology};
pub use uplink::Sources;

#[cfg(test)]
mod tests;
