//! Fetches another member's hash or snapshot, or asks that member to run a maintenance task.

use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::origin::accepted;
use tailwater_api::tail as wire;
use tailwater_eventlog::StoreHash;
use tailwater_model::Revision;
use tonic::{Code, Status};

use super::codec::PROTOCOL_VERSION;
use super::uplink;
use crate::{ConnectError, LinkConfig, connect};

/// Why another member's hash could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum HashFailed {
    /// The member is unreachable.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The member has compacted the revision, so there is nothing to compare.
    #[error("the member has no hash for the requested revision: {0}")]
    Compacted(String),
    /// The member has not reached the revision.
    #[error("the member has no hash for the requested revision: {0}")]
    NotReached(String),
    /// The request was rejected or failed.
    #[error("{0}")]
    Failed(Status),
    /// The request timed out.
    #[error("timed out waiting for a response")]
    Silent,
}

/// Fetches a hash from the member at a peer URL, for comparing data between members. The hash covers the data up to
/// `revision`, where 0 means the latest revision.
///
/// # Errors
/// See [`HashFailed`].
pub async fn fetch_hash(
    url: &str,
    cluster_id: u64,
    revision: Revision,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<StoreHash, HashFailed> {
    fetch(url, (cluster_id, revision, false), timeout, link).await
}

/// Like `fetch_hash`, but fetches the client-facing hash, which matches what etcd returns for the same history.
///
/// # Errors
/// See [`HashFailed`].
pub async fn fetch_hash_kv(
    url: &str,
    cluster_id: u64,
    revision: Revision,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<StoreHash, HashFailed> {
    fetch(url, (cluster_id, revision, true), timeout, link).await
}

async fn fetch(
    url: &str,
    (cluster_id, revision, as_etcd): (u64, Revision, bool),
    timeout: Duration,
    link: &LinkConfig,
) -> Result<StoreHash, HashFailed> {
    let channel = connect(url, link).await?;
    let request = wire::HashRequest { protocol_version: PROTOCOL_VERSION, cluster_id, revision: revision.0, as_etcd };
    let mut client = uplink::client(channel);
    let answer = tokio::time::timeout(timeout, client.hash(request)).await.map_err(|_| HashFailed::Silent)?;
    let answer = answer.map_err(|status| match status.code() {
        Code::OutOfRange => HashFailed::Compacted(status.message().to_owned()),
        Code::NotFound => HashFailed::NotReached(status.message().to_owned()),
        _ => HashFailed::Failed(status),
    })?;
    let answer = answer.into_inner();
    let compacted = Revision(answer.compacted_revision);
    let revision = Revision(answer.revision);
    Ok(StoreHash { hash: answer.hash, compacted, revision })
}

/// Starts streaming a snapshot from the node at a peer URL. That node may be forwarding the snapshot from another node.
///
/// # Errors
/// Fails if the node is unreachable or rejects the request.
pub async fn fetch_snapshot(
    url: &str,
    cluster_id: u64,
    link: &LinkConfig,
) -> Result<tonic::Streaming<pb::SnapshotResponse>, HashFailed> {
    let channel = connect(url, link).await?;
    let request = wire::SnapshotRequest { protocol_version: PROTOCOL_VERSION, cluster_id };
    let begun = uplink::client(channel).snapshot(request).await;
    begun.and_then(accepted).map_err(HashFailed::Failed)
}

/// Sends a maintenance task to the node at a peer URL, and waits for the result for as long as that node is alive.
///
/// # Errors
/// Fails if the node is unreachable or rejects the request.
pub async fn ask_maintenance(
    url: &str,
    request: wire::MaintainRequest,
    link: &LinkConfig,
) -> Result<wire::MaintainResponse, HashFailed> {
    let channel = connect(url, link).await?;
    let request = wire::MaintainRequest { protocol_version: PROTOCOL_VERSION, ..request };
    Ok(uplink::client(channel).maintain(request).await.map_err(HashFailed::Failed)?.into_inner())
}
