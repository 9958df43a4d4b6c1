//! Client and service for claims. A claim is a request from a member with an empty data directory to replace a lost
//! member of its cell.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tailwater_api::peer::healing_client::HealingClient;
use tailwater_api::peer::healing_server::{Healing, HealingServer};
use tailwater_api::peer::{ClaimRequest, ClaimResponse};
use tonic::{Request, Response, Status};

use crate::{DescribeFailed, LinkConfig, connect};

/// Maximum request size. A request holds a name and a few URLs.
const QUESTION_BYTES_MAX: usize = 64 << 10;

/// Serves `tailwater.peer.v1.Healing`.
#[derive(Clone)]
pub struct HealingService {
    answer: Arc<dyn Fn(ClaimRequest) -> BoxFuture<'static, ClaimResponse> + Send + Sync>,
}

impl HealingService {
    /// Creates a service that calls `answer` for each claim.
    #[must_use]
    pub fn new(answer: impl Fn(ClaimRequest) -> BoxFuture<'static, ClaimResponse> + Send + Sync + 'static) -> Self {
        Self { answer: Arc::new(answer) }
    }

    /// Returns the service for the peer port.
    #[must_use]
    pub fn into_server(self) -> HealingServer<Self> {
        HealingServer::new(self).max_decoding_message_size(QUESTION_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Healing for HealingService {
    async fn claim(&self, request: Request<ClaimRequest>) -> Result<Response<ClaimResponse>, Status> {
        Ok(Response::new((self.answer)(request.into_inner()).await))
    }
}

/// Sends a claim to the leader at a peer URL.
///
/// # Errors
/// See [`DescribeFailed`].
pub async fn send_claim(
    claim: ClaimRequest,
    url: &str,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<ClaimResponse, DescribeFailed> {
    let channel = connect(url, &link.within(timeout)).await?;
    let asking = async { HealingClient::new(channel).claim(claim).await.map_err(DescribeFailed::Failed) };
    tokio::time::timeout(timeout, asking).await.map_err(|_| DescribeFailed::Silent)?.map(Response::into_inner)
}
