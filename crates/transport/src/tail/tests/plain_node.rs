//! A node that serves a source, and little else. The system tests include this file too.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tailwater_api::tail as wire;
use tailwater_eventlog::StoreHash;
use tailwater_model::{FreshnessReport, Position, Revision, Source};
use tailwater_plane::ProposeError;
use tailwater_plane::route_health::RouteVerdict;
use tailwater_state::{Authenticated, Shown};

use super::{Answering, ClusterReport, HashFailed, Neighbors, OldPeers, OwnNode, SnapshotMessages, SourceView};

type Getter<T> = Box<dyn Fn() -> T + Send + Sync>;

pub(super) struct PlainNode {
    source: Getter<Arc<dyn Source>>,
    view: Getter<SourceView>,
    description: OnceLock<Getter<ClusterReport>>,
    /// What the leader confirms. There is no leader until it is set.
    pub(super) committed: OnceLock<Position>,
}

impl PlainNode {
    pub(super) fn new(
        source: impl Fn() -> Arc<dyn Source> + Send + Sync + 'static,
        view: impl Fn() -> SourceView + Send + Sync + 'static,
    ) -> Self {
        Self {
            source: Box::new(source),
            view: Box::new(view),
            description: OnceLock::new(),
            committed: OnceLock::new(),
        }
    }

    /// Sets the answer to Describe requests, which fail until then.
    pub(super) fn describe_with(&self, report: impl Fn() -> ClusterReport + Send + Sync + 'static) {
        assert!(self.description.set(Box::new(report)).is_ok(), "the description is already set");
    }
}

impl OwnNode for PlainNode {
    fn source(&self) -> Arc<dyn Source> {
        (self.source)()
    }

    fn source_view(&self) -> SourceView {
        (self.view)()
    }

    fn description(&self) -> Option<ClusterReport> {
        self.description.get().map(|report| report())
    }

    fn old_peers(&self) -> Option<&OldPeers> {
        None
    }

    fn freshness(&self) -> Option<FreshnessReport> {
        None
    }

    fn quota_bytes(&self) -> Option<u64> {
        None
    }

    fn settings(&self, _: &[u64]) -> Option<wire::CellSettings> {
        None
    }

    fn neighbors(&self) -> Option<&Neighbors> {
        None
    }

    fn store(&self) -> Option<wire::StoreLoad> {
        None
    }

    fn window(&self) -> Option<Duration> {
        None
    }

    fn route(&self) -> Option<RouteVerdict> {
        None
    }

    fn barrier(&self) -> Answering<Position, ProposeError> {
        Some(Box::pin(std::future::ready(self.committed.get().copied().ok_or(ProposeError::NoLeader))))
    }

    fn hash(&self, _: Revision) -> Answering<StoreHash, HashFailed> {
        None
    }

    fn snapshot(&self) -> Answering<SnapshotMessages> {
        None
    }

    fn maintain(&self, _: wire::MaintainRequest) -> Answering<wire::MaintainResponse> {
        None
    }

    fn check_login(&self, _: Position, _: Shown) -> Answering<Option<Authenticated>> {
        None
    }

    fn check_jwt(&self, _: Position, _: Shown) -> Answering<Option<Authenticated>> {
        None
    }
}
