//! [`NodeReport`] and [`ClusterReport`] as they were defined in earlier releases. Users construct these types with
//! struct literals, so no fields can be added.

use std::sync::Arc;
use std::time::Duration;

use tailwater_model::{CellTable, Cursor, KeyRange, Member, MemberId, NodeLoad, Term};

use super::{ClusterReport, DescribeClient, DescribeFailed, NodeReport, Reader, RejectedNode, Topology, fetch_report};
use crate::LinkConfig;

/// The subset of [`NodeReport`] fields that existed in earlier releases.
#[allow(missing_docs, reason = "the report documents the fields")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeDescription {
    pub id: MemberId,
    pub name: String,
    pub roles: Vec<String>,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub ranges: Vec<KeyRange>,
    pub reached: Cursor,
    pub path: Vec<u64>,
    pub core_age: Duration,
    pub version: String,
    pub cluster_id: u64,
    pub ready: bool,
    pub load: NodeLoad,
    pub format_level: u32,
    pub mirror: String,
}

impl From<NodeReport> for NodeDescription {
    fn from(from: NodeReport) -> Self {
        Self {
            id: from.id,
            name: from.name,
            roles: from.roles,
            client_urls: from.client_urls,
            peer_urls: from.peer_urls,
            ranges: from.ranges,
            reached: from.reached,
            path: from.path,
            core_age: from.core_age,
            version: from.version,
            cluster_id: from.cluster_id,
            ready: from.ready,
            load: from.load,
            format_level: from.format_level,
            mirror: from.mirror,
        }
    }
}

impl From<NodeDescription> for NodeReport {
    fn from(from: NodeDescription) -> Self {
        Self {
            id: from.id,
            name: from.name,
            roles: from.roles,
            client_urls: from.client_urls,
            peer_urls: from.peer_urls,
            ranges: from.ranges,
            reached: from.reached,
            path: from.path,
            core_age: from.core_age,
            version: from.version,
            cluster_id: from.cluster_id,
            ready: from.ready,
            load: from.load,
            format_level: from.format_level,
            mirror: from.mirror,
            ..Self::default()
        }
    }
}

/// The subset of [`ClusterReport`] fields that existed in earlier releases.
#[allow(missing_docs, reason = "the report documents the fields")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    pub node: NodeDescription,
    pub readers: Vec<NodeDescription>,
    pub members: Vec<Member>,
    pub leader: Option<MemberId>,
    pub term: Term,
    pub turned_away: Vec<RejectedNode>,
    pub first_peer_urls: Vec<String>,
    pub cells: Option<Arc<CellTable>>,
}

impl From<ClusterReport> for Description {
    fn from(from: ClusterReport) -> Self {
        Self {
            node: from.node.into(),
            readers: from.readers.into_iter().map(Into::into).collect(),
            members: from.members,
            leader: from.leader,
            term: from.term,
            turned_away: from.turned_away,
            first_peer_urls: from.first_peer_urls,
            cells: from.cells,
        }
    }
}

impl From<Description> for ClusterReport {
    fn from(from: Description) -> Self {
        Self {
            node: from.node.into(),
            readers: from.readers.into_iter().map(Into::into).collect(),
            members: from.members,
            leader: from.leader,
            term: from.term,
            turned_away: from.turned_away,
            first_peer_urls: from.first_peer_urls,
            cells: from.cells,
        }
    }
}

/// Returns this node's current description, without its readers.
pub type DescriptionTeller = Box<dyn Fn() -> Description + Send + Sync>;

/// Like [`fetch_report`].
///
/// # Errors
/// See [`DescribeFailed`].
pub async fn describe(
    url: &str,
    cluster_id: u64,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<Description, DescribeFailed> {
    fetch_report(url, cluster_id, timeout, link).await.map(Into::into)
}

impl DescribeClient {
    /// Like [`Self::report`].
    ///
    /// # Errors
    /// See [`DescribeFailed`].
    pub async fn describe(&self, url: &str, cluster_id: u64, timeout: Duration) -> Result<Description, DescribeFailed> {
        self.report(url, cluster_id, timeout).await.map(Into::into)
    }
}

impl Topology {
    /// Registers a reader until the returned guard is dropped.
    #[must_use]
    pub fn enter(&self, reader: NodeDescription) -> Reader {
        self.register(reader.into())
    }

    /// Like [`Self::reports`].
    #[must_use]
    pub fn readers(&self) -> Vec<NodeDescription> {
        self.reports().into_iter().map(Into::into).collect()
    }
}
