//! Fetches the description of a node and its readers.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_api::tail as wire;
use tokio::time::Instant;
use tonic::Code;

use super::codec::PROTOCOL_VERSION;
use super::description::{ClusterReport, NodeReport};
use super::level::announcing_level;
use super::neighbors::{NeighborOffers, Neighbors, put_offer};
use super::uplink;
use crate::endpoint::{CONNECTION_AGE_MAX, Received, connect_counting};
use crate::{Channel, ConnectError, LinkConfig};

/// gRPC metadata that asks for [an outline](fetch_outline). 0.6.0 sends the whole description.
pub(crate) const OUTLINE: &str = "tailwater-outline";

/// Why a node's description could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum DescribeFailed {
    /// The node is unreachable.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The node belongs to a different cluster, uses a different protocol version, or needs a newer caller.
    #[error("{0}")]
    Refused(String),
    /// The URL doesn't offer this service, so it is presumably a client URL.
    #[error("{0} appears to be a client URL; use a peer URL (see --listen-peer-urls)")]
    ClientUrl(String),
    /// The request failed.
    #[error("{}", .0.message())]
    Failed(tonic::Status),
    /// The request timed out.
    #[error("timed out waiting for a response")]
    Silent,
}

/// Fetches the description of the node at a peer URL. A `cluster_id` of 0 accepts any cluster. `timeout` limits how long
/// the node may be silent, not the total time.
///
/// # Errors
/// See [`DescribeFailed`].
pub async fn fetch_report(
    url: &str,
    cluster_id: u64,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<ClusterReport, DescribeFailed> {
    DescribeClient::with_link(link.clone()).report(url, cluster_id, timeout).await
}

/// Like [`fetch_report`], but needs no credential. It returns only who the node is and how far it has come, the members,
/// and their leader.
///
/// # Errors
/// See [`DescribeFailed`].
pub async fn fetch_outline(
    url: &str,
    cluster_id: u64,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<ClusterReport, DescribeFailed> {
    DescribeClient::with_link(link.clone()).for_outlines().report(url, cluster_id, timeout).await
}

/// Returns how the node at the other end of an open connection describes itself in an outline, if it does.
pub(crate) async fn outline_over(channel: Channel, cluster_id: u64) -> Option<NodeReport> {
    let request = wire::DescribeRequest { protocol_version: PROTOCOL_VERSION, cluster_id, ..Default::default() };
    let mut request = announcing_level(request);
    request.metadata_mut().insert(OUTLINE, 1.into());
    uplink::client(channel).describe(request).await.ok()?.into_inner().self_.map(NodeReport::from_wire)
}

/// If a request failed because the node at `url` rejected our certificate, returns an error that explains this.
pub(crate) async fn explain<T>(
    answer: Result<T, DescribeFailed>,
    url: &str,
    link: &LinkConfig,
) -> Result<T, DescribeFailed> {
    let refusal = match &answer {
        // A status has an underlying error (`source`) only if the connection broke.
        Err(DescribeFailed::Failed(status)) if status.source().is_some() => link.refusal_by(url).await,
        // This error already includes a reason, so limit the wait for a more precise one, which could involve a second
        // slow name lookup.
        Err(DescribeFailed::Connect(ConnectError::Unreachable { .. })) => {
            tokio::time::timeout(link.connect_timeout, link.refusal_by(url)).await.unwrap_or_default()
        }
        _ => None,
    };
    refusal.map_or(answer, |reason| Err(DescribeFailed::Failed(tonic::Status::unavailable(format!("{url}: {reason}")))))
}

/// A client that reuses connections to fetch descriptions repeatedly. Clones share the connections.
#[derive(Clone, Debug)]
pub struct DescribeClient {
    link: LinkConfig,
    /// For each URL, either the last connection that worked and when it was opened, or the time of the last failure.
    last: Arc<Mutex<HashMap<String, (Last, Instant)>>>,
    /// Set if the client asks for the members' settings in place of the description.
    neighbors: Option<Arc<NeighborOffers>>,
    /// The IDs of the revocation lists that an answer with settings may omit.
    pub(super) known_revocations: Vec<u64>,
    wants_outlines: bool,
}

type Fetched = Result<wire::DescribeResponse, DescribeFailed>;

#[derive(Debug)]
enum Last {
    Answered((Channel, Received)),
    Failed,
}

impl DescribeClient {
    /// Creates a client with no open connections.
    #[must_use]
    pub fn new(link: &LinkConfig) -> Self {
        // Each request has a timeout, so pings would only add work.
        Self::with_link(LinkConfig { keepalive_interval: CONNECTION_AGE_MAX, ..link.clone() })
    }

    fn with_link(link: LinkConfig) -> Self {
        Self { link, last: Arc::default(), neighbors: None, wants_outlines: false, known_revocations: Vec::new() }
    }

    /// Makes the client fetch only what [`fetch_outline`] returns.
    #[must_use]
    pub fn for_outlines(self) -> Self {
        Self { wants_outlines: true, ..self }
    }

    pub(super) fn for_settings(link: &LinkConfig, neighbors: Neighbors) -> Self {
        Self { neighbors: Some(Arc::new(NeighborOffers::new(neighbors))), ..Self::new(link) }
    }

    /// Like [`fetch_report`]. After a failure, the next request opens a new connection and returns within `timeout`, so
    /// that an unreachable node whose name resolves slowly doesn't delay every round. If that connection is established
    /// later, the following request uses it.
    ///
    /// # Errors
    /// See [`DescribeFailed`].
    pub async fn report(&self, url: &str, cluster_id: u64, timeout: Duration) -> Result<ClusterReport, DescribeFailed> {
        self.fetch(url, cluster_id, timeout).await.map(ClusterReport::from_wire)
    }

    /// Like [`DescribeClient::report`], for a node of any cluster. Also returns the load on a member's store, and how many
    /// seconds the node's window reaches back.
    ///
    /// # Errors
    /// See [`DescribeFailed`].
    pub async fn report_in_full(
        &self,
        url: &str,
        timeout: Duration,
    ) -> Result<(ClusterReport, Option<wire::StoreLoad>, Option<u64>), DescribeFailed> {
        let answer = self.fetch(url, 0, timeout).await?;
        let (store, window_seconds) = (answer.store, answer.window_seconds);
        Ok((ClusterReport::from_wire(answer), store, window_seconds))
    }

    pub(super) async fn fetch(&self, url: &str, cluster_id: u64, timeout: Duration) -> Fetched {
        match self.last(url) {
            Some((Last::Answered(kept), opened)) => match self.ask(url, cluster_id, timeout, kept, opened).await {
                Ok(description) => return Ok(description),
                Err(DescribeFailed::Silent) => {
                    self.note_failure(url);
                    return Err(DescribeFailed::Silent);
                }
                Err(_) => {}
            },
            Some((Last::Failed, _)) => {
                let client = self.clone();
                let url = url.to_owned();
                let asking = tokio::spawn(async move { client.ask_anew(&url, cluster_id, timeout).await });
                let answer = tokio::time::timeout(timeout, asking).await;
                return answer.ok().and_then(Result::ok).unwrap_or(Err(DescribeFailed::Silent));
            }
            None => {}
        }
        self.ask_anew(url, cluster_id, timeout).await
    }

    /// Removes and returns the cached connection to `url`, and drops expired entries. A failure is remembered until a
    /// request succeeds.
    fn last(&self, url: &str) -> Option<(Last, Instant)> {
        let mut last = self.last.lock();
        let now = Instant::now();
        last.retain(|_, (_, since)| now - *since < CONNECTION_AGE_MAX);
        match last.get_mut(url)? {
            (Last::Failed, since) => Some((Last::Failed, std::mem::replace(since, now))),
            (Last::Answered(_), _) => last.remove(url),
        }
    }

    /// Attempts may overlap, so a failure must not replace a connection that has succeeded in the meantime.
    fn note_failure(&self, url: &str) {
        self.last.lock().entry(url.to_owned()).or_insert((Last::Failed, Instant::now()));
    }

    async fn ask_anew(&self, url: &str, cluster_id: u64, timeout: Duration) -> Fetched {
        let link = self.link.within(timeout);
        let asking =
            async { self.ask(url, cluster_id, timeout, connect_counting(url, &link).await?, Instant::now()).await };
        explain(Box::pin(asking).await, url, &link).await.inspect_err(|_| self.note_failure(url))
    }

    async fn ask(
        &self,
        url: &str,
        cluster_id: u64,
        timeout: Duration,
        (channel, received): (Channel, Received),
        opened: Instant,
    ) -> Fetched {
        let asked = Instant::now().into_std();
        let neighbors = self.neighbors.as_ref().map(|offers| offers.offer(url, opened.into_std(), asked));
        let has_offered = neighbors.as_ref().is_some_and(|neighbors| !neighbors.is_empty());
        let mut request = announcing_level(wire::DescribeRequest {
            protocol_version: PROTOCOL_VERSION,
            cluster_id,
            settings_only: self.neighbors.is_some(),
            count_readers: false,
            known_revocations: self.known_revocations.clone(),
        });
        put_offer(request.metadata_mut(), neighbors.unwrap_or_default());
        if self.wants_outlines {
            request.metadata_mut().insert(OUTLINE, 1.into());
        }
        let answer = received.wait(timeout, uplink::client(channel.clone()).describe(request)).await;
        let answer = answer.ok_or(DescribeFailed::Silent)?.map_err(|status| match status.code() {
            Code::FailedPrecondition => DescribeFailed::Refused(status.message().to_owned()),
            Code::Unimplemented => DescribeFailed::ClientUrl(url.to_owned()),
            _ => DescribeFailed::Failed(status),
        })?;
        self.last.lock().insert(url.to_owned(), (Last::Answered((channel, received)), opened));
        let answer = answer.into_inner();
        if let Some(offers) = &self.neighbors {
            offers.on_answer(has_offered.then_some(url), &answer.neighbors, asked);
        }
        Ok(answer)
    }
}
