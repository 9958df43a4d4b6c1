//! Fetches the description of a node and its readers.

use std::time::Duration;

use tailwater_api::tail as wire;
use tonic::Code;

use super::codec::PROTOCOL_VERSION;
use super::description::Description;
use super::uplink;
use crate::{ConnectError, LinkConfig, connect};

/// Why a node's description could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum DescribeFailed {
    /// The node is unreachable.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The node belongs to a different cluster or uses a different protocol version.
    #[error("{0}")]
    Refused(String),
    /// The URL doesn't offer this service, so it is presumably a client URL.
    #[error("{0} serves clients, not other nodes: name a URL of --listen-peer-urls")]
    ClientUrl(String),
    /// The request failed.
    #[error("{}", .0.message())]
    Failed(tonic::Status),
    /// The request timed out.
    #[error("no answer in time")]
    Silent,
}

/// Fetches the description of the node at a peer URL. A `cluster_id` of 0 accepts any cluster.
///
/// # Errors
/// See [`DescribeFailed`].
pub async fn describe(
    url: &str,
    cluster_id: u64,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<Description, DescribeFailed> {
    let asking = async {
        let mut client = uplink::client(connect(url, link).await?);
        let request = wire::DescribeRequest { protocol_version: PROTOCOL_VERSION, cluster_id };
        client.describe(request).await.map_err(|status| match status.code() {
            Code::FailedPrecondition => DescribeFailed::Refused(status.message().to_owned()),
            Code::Unimplemented => DescribeFailed::ClientUrl(url.to_owned()),
            _ => DescribeFailed::Failed(status),
        })
    };
    let answer = tokio::time::timeout(timeout, asking).await.map_err(|_| DescribeFailed::Silent)??;
    Ok(Description::from_wire(answer.into_inner()))
}
