//! Fetches the description of a node and its readers.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::tail as wire;
use tokio::time::{Instant, timeout_at};
use tonic::Code;
use tonic::transport::Channel;

use super::codec::PROTOCOL_VERSION;
use super::description::Description;
use super::uplink;
use crate::{ConnectError, LinkConfig, connect};

/// How long a connection is reused. A name may have come to stand for another node, or a certificate may have changed.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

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
    DescribeClient { link: link.clone(), idle: Arc::default() }.describe(url, cluster_id, timeout).await
}

/// Waits for an answer of the node at `url`. If the connection breaks because that node refuses our certificate, the
/// error says so.
pub(crate) async fn ask_within<T>(
    timeout: Duration,
    url: &str,
    link: &LinkConfig,
    asking: impl Future<Output = Result<T, DescribeFailed>>,
) -> Result<T, DescribeFailed> {
    let deadline = Instant::now() + timeout;
    let answer = timeout_at(deadline, asking).await.map_err(|_| DescribeFailed::Silent)?;
    // Only the status of a broken connection has a source.
    let is_broken = matches!(&answer, Err(DescribeFailed::Failed(status)) if status.source().is_some());
    if (is_broken || matches!(answer, Err(DescribeFailed::Connect(_))))
        && let Ok(Some(reason)) = timeout_at(deadline, link.refusal_by(url)).await
    {
        return Err(DescribeFailed::Failed(tonic::Status::unavailable(format!("{url}: {reason}"))));
    }
    answer
}

/// Fetches descriptions again and again, and keeps its connections in between. Clones share them.
#[derive(Clone, Debug)]
pub struct DescribeClient {
    link: LinkConfig,
    /// The connection that last answered for each URL, and when it was opened.
    idle: Arc<Mutex<HashMap<String, (Channel, Instant)>>>,
}

impl DescribeClient {
    /// Creates a client without connections.
    #[must_use]
    pub fn new(link: &LinkConfig) -> Self {
        // Each question has a timeout, so pings would only add work.
        Self { link: LinkConfig { keepalive_interval: CONNECTION_AGE_MAX, ..link.clone() }, idle: Arc::default() }
    }

    /// Like [`describe`]. After a failure, the next question opens a new connection.
    ///
    /// # Errors
    /// See [`DescribeFailed`].
    pub async fn describe(&self, url: &str, cluster_id: u64, timeout: Duration) -> Result<Description, DescribeFailed> {
        let asking = async {
            if let Some(kept) = self.take(url)
                && let Ok(description) = self.ask(url, cluster_id, kept).await
            {
                return Ok(description);
            }
            self.ask(url, cluster_id, (connect(url, &self.link).await?, Instant::now())).await
        };
        ask_within(timeout, url, &self.link, asking).await
    }

    /// Takes the connection to `url`, and closes all that are too old.
    fn take(&self, url: &str) -> Option<(Channel, Instant)> {
        let (mut idle, now) = (self.idle.lock(), Instant::now());
        idle.retain(|_, (_, opened)| now - *opened < CONNECTION_AGE_MAX);
        idle.remove(url)
    }

    async fn ask(
        &self,
        url: &str,
        cluster_id: u64,
        (channel, opened): (Channel, Instant),
    ) -> Result<Description, DescribeFailed> {
        let request = wire::DescribeRequest { protocol_version: PROTOCOL_VERSION, cluster_id };
        let answer = uplink::client(channel.clone()).describe(request).await.map_err(|status| match status.code() {
            Code::FailedPrecondition => DescribeFailed::Refused(status.message().to_owned()),
            Code::Unimplemented => DescribeFailed::ClientUrl(url.to_owned()),
            _ => DescribeFailed::Failed(status),
        })?;
        self.idle.lock().insert(url.to_owned(), (channel, opened));
        Ok(Description::from_wire(answer.into_inner()))
    }
}
