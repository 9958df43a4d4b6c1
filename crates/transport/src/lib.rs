//! Node-to-node communication over the peer URLs: raft messages (*peer*), proposals and barriers (*write plane*), and
//! the log itself (*tail*).
//!
//! This crate is part of the Tailwater server. Other programs should use `tailwater-client`.
//!
//! This crate only delivers messages: raft messages to the local replica, proposals to the leader, and frames to
//! readers of the tail.
//!
//! Start with [`Peers`] (how a replica reaches the other members), [`Router`] (how a node reaches the leader) and
//! [`PeerPort`] (what is served on the peer URLs). A [`Guard`] decides who may use that port.

mod acceptor;
mod backoff;
mod directory;
mod endpoint;
pub mod fuzzing;
mod guard;
mod healing;
mod hello;
mod http_client;
mod led;
mod listener;
pub mod metrics;
mod pass;
mod peer;
mod port;
#[cfg(test)]
mod proxy_tests;
mod release;
#[cfg(test)]
mod slow_link;
mod standing;
mod tail;
mod watched;
mod workers;
mod write;

pub use acceptor::{Acceptor, Caller, Permit};
pub use backoff::Backoff;
pub use directory::Directory;
pub use endpoint::{Channel, ConnectError, LinkConfig, connect};
pub use guard::{ClientsNeed, Guard, GuardedNode, Holders, Lack, NO_CREDENTIAL, Registered, Strangers};
pub use healing::{HealingService, send_claim};
pub use hello::{Greeter, PROTOCOL_VERSION, RefusalReason};
pub use http_client::TextClient;
pub use http_client::{FetchError, MemberList, fetch_members, fetch_text};
pub use listener::{Listener, Listening};
pub use pass::PassKey;
pub use peer::{ComparisonService, PeerService, PeerSink, Peers, PeersConfig};
pub use port::{PeerPort, PortInfo, PortServer};
pub use release::{OldPeers, TooOld, check_release};
pub use standing::{Asker, StandingService, Start, ask_standing};
pub use tail::metrics as tail_metrics;
pub use tail::{
    Answering, Followed, LoginLink, Maintainer, Neighbors, OwnNode, SettingsClient, Sources, UpstreamPolicy,
    ask_maintenance,
};
pub use tail::{
    ClusterReport, CodecError, CopyConfig, CopyFailed, DescribeClient, DescribeFailed, HashFailed, HeldCopy,
    LoginChecker, NodeReport, Reader, RejectedNode, RemoteSource, RemoteSourceConfig, SnapshotMessages, SourceView,
    TailService, TailServiceConfig, Topology, copy_member_state, fetch_hash, fetch_hash_kv, fetch_outline,
    fetch_report, fetch_snapshot,
};
pub use workers::LinkWorkers;
pub use write::Reach;
pub use write::{Router, RouterConfig, WriteService, WriteServiceConfig};
