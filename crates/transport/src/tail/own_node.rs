//! What a node tells the readers of its tail, and does for them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tailwater_api::tail as wire;
use tailwater_eventlog::StoreHash;
use tailwater_model::{FreshnessReport, Position, Revision, Source};
use tailwater_plane::ProposeError;
use tailwater_plane::route_health::RouteVerdict;
use tailwater_state::{Authenticated, Shown};
use tonic::Status;

use super::description::ClusterReport;
use super::hash::HashFailed;
use super::neighbors::Neighbors;
use super::server::{SnapshotMessages, SourceView};
use crate::OldPeers;

/// The future answer to another node's request. `None` if this node doesn't serve such requests, or not yet.
pub type Answering<T, E = Status> = Option<BoxFuture<'static, Result<T, E>>>;

/// The member or relay that runs a [`TailService`](super::TailService).
pub trait OwnNode: Send + Sync {
    /// Creates an independent source for one reader.
    fn source(&self) -> Arc<dyn Source>;

    /// Returns this node's current view of the cell's status.
    fn source_view(&self) -> SourceView;

    /// Without a report, readers assume that this node is up to date.
    fn freshness(&self) -> Option<FreshnessReport>;

    /// Returns the quota of the member that [`SourceView::store_bytes`] is from.
    fn quota_bytes(&self) -> Option<u64>;

    /// Describes this node and its cell. The service adds the list of readers.
    fn description(&self) -> Option<ClusterReport>;

    /// Returns the members' settings, without the revocation lists whose IDs are `known`. Without settings, this node
    /// answers with its description.
    fn settings(&self, known: &[u64]) -> Option<wire::CellSettings>;

    /// Returns the neighbors that the service exchanges with nodes that ask for settings, and tells its readers of.
    fn neighbors(&self) -> Option<&Neighbors>;

    /// Returns the load on a member's store.
    fn store(&self) -> Option<wire::StoreLoad>;

    /// Returns how far back this node's window reaches.
    fn window(&self) -> Option<Duration>;

    /// Returns whether a relay's calls reach the leader.
    fn route(&self) -> Option<RouteVerdict>;

    /// Returns where to record the callers that are refused as too old.
    fn old_peers(&self) -> Option<&OldPeers>;

    /// Asks a member's leader for a position that includes all that was committed before the call.
    fn barrier(&self) -> Answering<Position, ProposeError>;

    /// Asks a member for the client-facing hash of the data up to a revision, or the latest for 0. It is only called if
    /// the service has no log.
    fn hash(&self, at: Revision) -> Answering<StoreHash, HashFailed>;

    /// Starts a snapshot, either from this node's log or from another node.
    fn snapshot(&self) -> Answering<SnapshotMessages>;

    /// Runs a maintenance task on this member, or forwards it.
    fn maintain(&self, request: wire::MaintainRequest) -> Answering<wire::MaintainResponse>;

    /// Checks a password or a simple token against the state at `at` or later. The answer is `None` if it is invalid.
    fn check_login(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>>;

    /// Like [`OwnNode::check_login`], but issues or verifies a JWT.
    fn check_jwt(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>>;
}
