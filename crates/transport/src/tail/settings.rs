//! Fetches what a node knows about the settings of its cell's members.

use std::time::Duration;

use tailwater_api::tail as wire;

use super::describe::{DescribeClient, DescribeFailed};
use super::neighbors::Neighbors;
use crate::LinkConfig;

/// A client that reuses its connections.
#[derive(Debug)]
pub struct SettingsClient(DescribeClient);

impl SettingsClient {
    /// Creates a client with no open connections. Its questions also exchange `neighbors` with the other nodes.
    #[must_use]
    pub fn new(link: &LinkConfig, neighbors: Neighbors) -> Self {
        Self(DescribeClient::for_settings(link, neighbors))
    }

    /// Asks the node at a peer URL. `timeout` limits how long the node may be silent. The answer omits the revocation
    /// lists whose IDs are in `known_revocations`.
    ///
    /// # Errors
    /// See [`DescribeFailed`].
    pub async fn fetch(
        &self,
        url: &str,
        cluster_id: u64,
        timeout: Duration,
        known_revocations: Vec<u64>,
    ) -> Result<wire::CellSettings, DescribeFailed> {
        let mut client = self.0.clone();
        client.known_revocations = known_revocations;
        client.fetch(url, cluster_id, timeout).await.map(|answer| answer.settings.unwrap_or_default())
    }
}
