//! The leader's side of the write plane: handles requests from other nodes while this member is the leader.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use prost::Message as _;
use tailwater_api::write::write_plane_server::{WritePlane as WritePlaneRpc, WritePlaneServer};
use tailwater_api::write::{
    self as pb, WriteRequest, WriteRequests, WriteResponse, WriteResponses, write_request, write_response,
};
use tailwater_model::fair::Flow;
use tailwater_model::{MemberId, Revision, Stages};
use tailwater_plane::route::{Outcome, Step};
use tailwater_plane::{Plane, Proposal};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::{codec, requests};
use crate::{Greeter, Router};

/// How long to wait for a stream's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Per-stream limits of the write service.
#[derive(Clone, Debug)]
pub struct WriteServiceConfig {
    /// Maximum number of pending requests. Further requests wait at the sender. Default 65,536.
    pub requests_max: usize,
    /// Maximum total size of pending requests. Default 256 MiB.
    pub request_bytes_max: usize,
    /// Size limit for a batch of responses, in bytes. Default 1 MiB.
    pub batch_bytes_max: usize,
    /// Maximum size of an incoming message. Must exceed the largest batch or request. Default 256 MiB.
    pub message_bytes_max: usize,
}

impl Default for WriteServiceConfig {
    fn default() -> Self {
        Self {
            requests_max: 1 << 16,
            request_bytes_max: 256 << 20,
            batch_bytes_max: 1 << 20,
            message_bytes_max: 256 << 20,
        }
    }
}

/// Serves `tailwater.write.v1.WritePlane` on members and relays. A member that is not the leader rejects each request
/// with "not leader", except for the barriers that it can confirm. A relay forwards all requests.
#[derive(Clone)]
pub struct WriteService {
    shared: Arc<Shared>,
}

struct Shared {
    replica: Arc<dyn Plane>,
    greeter: Greeter,
    config: WriteServiceConfig,
    role: Role,
    stopping: watch::Sender<bool>,
}

enum Role {
    /// The router takes barriers to the leader.
    Member(Option<Router>),
    Relay,
}

impl WriteService {
    /// Creates a service backed by this member's replica. With the member's `router`, a follower confirms reads.
    #[must_use]
    pub fn new(replica: Arc<dyn Plane>, router: Option<Router>, greeter: Greeter, config: WriteServiceConfig) -> Self {
        Self::serving(replica, greeter, config, Role::Member(router))
    }

    /// Creates a service that forwards requests to the leader through `router`. Forwarding is transparent to callers.
    #[must_use]
    pub fn forwarding(router: Router, greeter: Greeter, config: WriteServiceConfig) -> Self {
        Self::serving(Arc::new(router), greeter, config, Role::Relay)
    }

    fn serving(replica: Arc<dyn Plane>, greeter: Greeter, config: WriteServiceConfig, role: Role) -> Self {
        Self { shared: Arc::new(Shared { replica, greeter, config, role, stopping: watch::channel(false).0 }) }
    }

    /// Returns the service for the peer port.
    #[must_use]
    pub fn into_server(self) -> WritePlaneServer<Self> {
        let bytes_max = self.shared.config.message_bytes_max;
        WritePlaneServer::new(self).max_decoding_message_size(bytes_max).max_encoding_message_size(usize::MAX)
    }

    /// Ends all streams.
    pub fn stop(&self) {
        self.shared.stopping.send_replace(true);
    }
}

#[tonic::async_trait]
impl WritePlaneRpc for WriteService {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<WriteResponses, Status>> + Send>>;

    async fn exchange(
        &self,
        request: Request<Streaming<WriteRequests>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let mut requests = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, requests.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no hello"))??;
        let from = self.shared.greeter.check(first.as_ref().and_then(|batch| batch.hello.as_ref()))?;
        tracing::debug!(from = format!("{:x}", from.0), "a node opened a write stream");
        let mut exchange = Exchange {
            shared: self.shared.clone(),
            from,
            requests,
            is_closed: false,
            answers: FuturesUnordered::new(),
            bytes: 0,
        };
        exchange.begin(first.map(|batch| batch.requests).unwrap_or_default());
        let mut stopping = self.shared.stopping.subscribe();
        let stopped = async move { drop(stopping.wait_for(|stopping| *stopping).await) };
        Ok(Response::new(Box::pin(exchange.take_until(stopped))))
    }
}

/// A pending response, together with the size of its request.
type Answering = Pin<Box<dyn Future<Output = (usize, WriteResponse)> + Send>>;

/// One stream, polled by HTTP/2. If a node stops reading responses, the service stops reading its requests.
struct Exchange {
    shared: Arc<Shared>,
    from: MemberId,
    requests: Streaming<WriteRequests>,
    is_closed: bool,
    answers: FuturesUnordered<Answering>,
    /// Total size of pending requests.
    bytes: usize,
}

impl Exchange {
    fn begin(&mut self, requests: Vec<WriteRequest>) {
        for request in requests {
            let bytes = request.encoded_len();
            self.bytes += bytes;
            let (shared, from) = (self.shared.clone(), self.from);
            self.answers.push(Box::pin(async move { (bytes, answer(&shared, from, request).await) }));
        }
    }

    fn has_room(&self) -> bool {
        let config = &self.shared.config;
        // Allow an extra eighth, because the sender has the same limits plus a reserve of that size for its less busy
        // clients.
        let with_reserve = |limit: usize| limit.saturating_add(limit / 8);
        self.answers.len() < with_reserve(config.requests_max) && self.bytes < with_reserve(config.request_bytes_max)
    }

    /// Reads the available requests, up to the limits on pending requests.
    fn poll_requests(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        while !self.is_closed && self.has_room() {
            match self.requests.poll_next_unpin(context) {
                Poll::Ready(Some(batch)) => self.begin(batch?.requests),
                Poll::Ready(None) => self.is_closed = true,
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    /// Collects the responses that are ready, up to the batch size.
    fn poll_answers(&mut self, context: &mut Context<'_>) -> Vec<WriteResponse> {
        let mut responses = Vec::new();
        let mut bytes = 0;
        while bytes < self.shared.config.batch_bytes_max
            && let Poll::Ready(Some((request_bytes, response))) = self.answers.poll_next_unpin(context)
        {
            self.bytes -= request_bytes;
            bytes += response.encoded_len();
            responses.push(response);
        }
        responses
    }
}

impl Stream for Exchange {
    type Item = Result<WriteResponses, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Err(status) = self.poll_requests(context) {
            return Poll::Ready(Some(Err(status)));
        }
        let responses = self.poll_answers(context);
        if !responses.is_empty() {
            return Poll::Ready(Some(Ok(WriteResponses { responses })));
        }
        if self.is_closed && self.answers.is_empty() {
            Poll::Ready(None)
        } else {
            // No response completed, so no capacity was freed. The next response will wake this task.
            Poll::Pending
        }
    }
}

/// Handles one request of the node `from`.
async fn answer(shared: &Shared, from: MemberId, request: WriteRequest) -> WriteResponse {
    let WriteRequest { request_id, request, flow } = request;
    let may_pass_on = matches!(request, Some(write_request::Request::Barrier(pb::Barrier { may_pass_on: true, .. })));
    let plane: Result<&dyn Plane, MemberId> = match &shared.role {
        Role::Relay => Ok(&*shared.replica),
        Role::Member(Some(router)) if may_pass_on && router.confirms_reads() => Ok(router),
        Role::Member(_) => match shared.replica.status().leader {
            leader if leader == shared.greeter.member_id() => Ok(&*shared.replica),
            leader => Err(leader),
        },
    };
    let response = match plane {
        Ok(plane) => ask(plane, from, Flow(flow), request).await,
        Err(leader) => codec::not_leader(leader),
    };
    WriteResponse { request_id, response: Some(response) }
}

async fn ask(
    replica: &dyn Plane,
    from: MemberId,
    flow: Flow,
    request: Option<write_request::Request>,
) -> write_response::Response {
    use write_request::Request;
    let (step, command) = match request {
        Some(Request::Propose(command)) => (Step::Send, command),
        Some(Request::ProposeWithId(command @ pb::Command { request_id: Some(id), .. })) => {
            (Step::SendWithId(id), command)
        }
        Some(Request::Settle(_)) if !replica.handles_ids() => return codec::unknown_request(),
        Some(Request::Settle(id)) => {
            let outcome = replica.settle(id).await.map_or_else(Outcome::Failed, Outcome::from);
            return codec::encode_outcome(outcome, &Stages::default());
        }
        request => {
            let Some(request) = request.and_then(|it| requests::decode_request(it, from)) else {
                return codec::unknown_request();
            };
            let answered = replica.ask_leader(request).await;
            return answered.map_or_else(|error| codec::failure(&error), requests::encode_response);
        }
    };
    let pb::Command { command: Some(command), caller, floor, .. } = command else { return codec::unknown_request() };
    let stages = Stages::default();
    let proposal = Proposal {
        command: Cow::Owned(command),
        caller,
        floor: Revision(floor),
        flow,
        stages: Some(&stages),
        id: None,
    };
    codec::encode_outcome(step.take_at(replica, proposal).await, &stages)
}
