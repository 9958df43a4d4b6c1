//! The API server's settings.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tailwater_rpc::cors::AccessControl;

use crate::auth::AuthConfig;

mod current;

pub use current::CurrentConfig;

/// The API server's configuration.
#[derive(Clone, Debug)]
pub struct ApiServerConfig {
    /// Cluster ID in response headers.
    pub cluster_id: u64,
    /// Member ID in response headers.
    pub member_id: u64,
    /// Maximum request size, measured as the size of the raft request that etcd would build. Default 1.5 MiB.
    pub request_bytes_max: usize,
    /// Maximum number of operations in a txn, counted as in etcd. Default 128.
    pub txn_ops_max: usize,
    /// How long a read may wait for this node to catch up before it fails. Default 5 s + 2 × election timeout.
    pub request_timeout: Duration,
    /// The raft election timeout. Streams that require a leader end after three such timeouts without a leader.
    pub election_timeout: Duration,
    /// Unary calls that take longer than this are logged. Default 300 ms.
    pub slow_request: Duration,
    /// The etcd version to report. Its major and minor numbers determine what clients expect.
    pub reported_version: String,
    /// The quota that Status reports, in bytes.
    pub quota_bytes: u64,
    /// The allowed host names and origins for HTTP requests.
    pub access: AccessControl,
    /// Whether to also serve the API as JSON.
    pub json_gateway: bool,
    /// Whether to record the duration of every call.
    pub extensive_metrics: bool,
    /// When to compact old history automatically.
    pub auto_compaction: AutoCompaction,
    /// How clients authenticate.
    pub auth: AuthConfig,
}

impl ApiServerConfig {
    /// Maximum size of a received message. The transport rejects larger messages, as in etcd.
    #[must_use]
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + 512 * 1024
    }

    /// Returns the reported version in the form "major.minor.0".
    #[must_use]
    pub fn storage_version(&self) -> String {
        storage_version(&self.reported_version)
    }
}

pub(crate) fn storage_version(reported_version: &str) -> String {
    let mut parts = reported_version.split('.');
    match (parts.next(), parts.next()) {
        (Some(major), Some(minor)) => format!("{major}.{minor}.0"),
        _ => reported_version.to_owned(),
    }
}

/// The maximum size of a message from a client. Clones share it, so a change reaches the forwarders of all cells.
#[derive(Clone, Debug)]
pub struct MessageLimit(Arc<AtomicUsize>);

impl MessageLimit {
    /// Creates a limit that isn't shared yet.
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(bytes.into()))
    }

    /// Returns the current limit, in bytes.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Changes the limit for later calls.
    pub fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

/// The members' election timeout. Clones share it, as those of [`MessageLimit`] do.
#[derive(Clone, Debug)]
pub struct ElectionTimeout(Arc<AtomicU64>);

impl ElectionTimeout {
    /// Creates a timeout that isn't shared yet.
    pub fn new(timeout: Duration) -> Self {
        let shared = Self(Arc::default());
        shared.set(timeout);
        shared
    }

    /// Returns the current timeout.
    pub fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    /// Changes the timeout for all clones.
    pub fn set(&self, timeout: Duration) {
        self.0.store(timeout.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// etcd's two auto-compaction modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Keeps history for this long.
    Periodic(Duration),
    /// Keeps this many revisions.
    Revisions(i64),
}
